/**
 * The setting `kubernetes`, with `auto` resolved for this box.
 *
 * - `on`, `vote`, `off`: as the setting says. With `vote` and `off`, programs from an earlier `on` may be left to stop.
 * - `small`: the box was meant to run Kubernetes, but has too little memory and only votes.
 * - `absent`: nobody has asked for Kubernetes.
 */
export type KubernetesMode = "on" | "vote" | "small" | "off" | "absent";
