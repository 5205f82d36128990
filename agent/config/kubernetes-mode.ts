/**
 * The `kubernetes` setting, with `auto` resolved for this box.
 *
 * - `on`, `vote`, `off`: as configured. With `vote` and `off`, programs from an earlier `on` may still need to be stopped.
 * - `small`: the box was meant to run Kubernetes, but has too little memory and only votes.
 * - `absent`: Kubernetes was not requested.
 */
export type KubernetesMode = "on" | "vote" | "small" | "off" | "absent";
