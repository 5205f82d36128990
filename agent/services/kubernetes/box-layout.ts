import { STATE_DIRECTORY } from "./installation.ts";

/** The directories, addresses, ports and programs of Kubernetes on a box. The agent and the root program both rely on them. */

/** Holds one folder of keys and settings per program. It is in memory, so it is empty after a reboot. Only root can enter it. */
export const RUN_DIRECTORY = "/run/trivet-kubernetes";
export const KUBELET_DIRECTORY = "/var/lib/kubelet";
export const VOLUMES_DIRECTORY = `${STATE_DIRECTORY}/volumes`;
/**
 * A volume is named after its claim's UID. Its data is one directory in `VOLUMES_DIRECTORY`, called a copy. The first copy has the volume's
 * name. A restore never overwrites a copy: it makes a new one, whose name has a random suffix.
 */
export const COPY_NAME = /^(pvc-[0-9a-f-]{36})(?:-[0-9a-f]{8})?$/;
/** The annotation with which a claim allows a longer pause for its backups. */
export const PAUSE_ANNOTATION = "trivet/backup-pause";
export const PAUSE_MS_MAX = 600_000;

export function volumeOf(copy: string): string {
  return copy.replace(COPY_NAME, "$1");
}

/** Holds the image archives. The agent only lists them. Only root reads and writes them, so the agent cannot plant a symbolic link here. */
export const IMAGES_DIRECTORY = "/var/lib/trivet-images";
/** The image of the pause container, which holds a pod's namespaces. Each box builds it from catatonit, so no registry is needed. */
export const PAUSE_IMAGE = "trivet.local/pause:1";

/** The address ranges of a cluster, such as `10.42.0.0/16`. They satisfy `isPodRange` and `isServiceRange`, and do not overlap. */
export interface Ranges {
  readonly pods: string;
  readonly services: string;
}

export const SUBNET_MAX = 254;

/** Returns the /24 of a box's pods. */
export function podNetworkOf({ pods }: Ranges, subnet: number): string {
  return pods.replace(/0\.0\/16$/, `${subnet}.0/24`);
}

/** Returns the box's address on its pod bridge, where the pods reach DNS and SQL. Unlike the LAN address, it does not depend on DHCP. */
export function bridgeAddressOf(ranges: Ranges, subnet: number): string {
  return addressIn(podNetworkOf(ranges, subnet), 1);
}

/** Kubernetes gives its own Service the first address. */
export function apiServiceAddressOf({ services }: Ranges): string {
  return addressIn(services, 1);
}

/** By convention, DNS has the tenth address. */
export function dnsServiceAddressOf({ services }: Ranges): string {
  return addressIn(services, 10);
}

/** `range` is a /24 or larger. */
function addressIn(range: string, lastByte: number): string {
  return range.replace(/0\/\d+$/, `${lastByte}`);
}

export const PORTS = {
  api: 6443,
  sql: 6444,
  kubeletHealth: 10248,
  proxyMetrics: 10249,
  kubelet: 10250,
  dnsHealth: 10254,
  proxyHealth: 10256,
  controllerManager: 10257,
  scheduler: 10259,
  /** This port is repeated in `configs/addons/metrics.yaml`. */
  addons: 10260,
  /** Both are open only while the box sends metrics. */
  agentMetrics: 10261,
  vmagent: 10262,
  kubeconfigCheck: 10263,
} as const;

/** A UDP port. It is not WireGuard's usual one, which an operator's VPN may need. */
export const WIREGUARD_PORT = 6445;

const SSH_PORT = 22;

/**
 * Returns the TCP ports of SSH, of Kubernetes and of the agents on `boxes`. A port that one agent listens on is reserved on all boxes, since
 * its clients may use the site address, which any box may hold.
 */
export function reservedPorts(boxes: readonly { readonly ports: readonly number[] }[]): readonly number[] {
  const listeners = boxes.flatMap(({ ports }) => ports);
  return [...new Set([SSH_PORT, ...listeners, ...Object.values(PORTS)])].sort((a, b) => a - b);
}

/** The programs that run on only one box of the cluster. */
export const CONTROLLERS = ["kube-controller-manager", "kube-scheduler"] as const;
/** All programs, in the order in which the status lists them. */
export const PROGRAMS = [
  "kube-apiserver",
  "containerd",
  "kubelet",
  "kube-proxy",
  "coredns",
  "addons",
  "vmagent",
  ...CONTROLLERS,
] as const;
export type ProgramName = (typeof PROGRAMS)[number];

/** The add-ons that the program `addons` implements. The others run as pods. */
export const PROGRAM_ADDONS = ["network-policy", "metrics", "load-balancer", "devices"] as const;
export type ProgramAddon = (typeof PROGRAM_ADDONS)[number];
