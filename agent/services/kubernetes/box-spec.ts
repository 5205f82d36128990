import { isIPv4 } from "node:net";
import { isOverlapping, isPodRange, isServiceRange } from "../../core/config/address-range.ts";
import { isAddress, isHostEntry, isHostName } from "../../core/config/setting-kind.ts";
import {
  bool,
  type Codec,
  checked,
  list,
  literal,
  nullable,
  object,
  text,
  uint,
  where,
} from "../../platform/codec.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { STATE_DIRECTORY } from "./installation.ts";

/**
 * Kubernetes on a box has two halves. The unprivileged agent (`node/`) decides what should run. A root program (`host/`) applies that, and
 * exits when it is idle. This file defines the interface between them.
 *
 * The agent sends plain facts, never a flag, a command or a file. The root program checks each fact and writes the configuration itself.
 */

/** Holds one folder of keys and settings per program. It is in memory, so it is empty after a reboot. Only root can enter it. */
export const RUN_DIRECTORY = "/run/trivet-kubernetes";
export const VOLUMES_DIRECTORY = `${STATE_DIRECTORY}/volumes`;
/** Holds the image archives. The agent only lists them. Only root reads and writes them, so the agent cannot plant a symbolic link here. */
export const IMAGES_DIRECTORY = "/var/lib/trivet-images";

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
} as const;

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
  ...CONTROLLERS,
] as const;
export type ProgramName = (typeof PROGRAMS)[number];

/** The add-ons that the program `addons` implements. The others run as pods. */
export const PROGRAM_ADDONS = ["network-policy", "metrics", "load-balancer", "devices"] as const;
export type ProgramAddon = (typeof PROGRAM_ADDONS)[number];

/** A box's name and addresses. */
export interface BoxPlace {
  /** The name of the box's Kubernetes Node. */
  readonly name: string;
  /** IPv4. */
  readonly address: string;
  /** The third byte of the box's pod addresses, from 1 to `SUBNET_MAX`. */
  readonly subnet: number;
}

/** The public part of the certificate authority, the same on all boxes. PEM. */
export interface AuthorityCertificates {
  readonly root: string;
  readonly frontProxy: string;
  /** One certificate per CA rotation, in which the old CA signs the new one. Newest first. */
  readonly crossSigned: readonly string[];
}

/** The desired state of Kubernetes on one box. */
export interface BoxSpec extends BoxPlace {
  /** A new cluster id means a different datastore, so changing it restarts the API server and its clients. */
  readonly clusterId: string;
  readonly ranges: Ranges;
  /** The secret from which `KubernetesAuthority` derives its keys, as 64 hex digits. */
  readonly secret: string;
  readonly certificates: AuthorityCertificates;
  /** The keys for Secrets, each as 64 hex digits. The first one encrypts. */
  readonly secretKeys: readonly string[];
  readonly hasAuditLog: boolean;
  /** The API server's `--etcd-servers`. */
  readonly datastore: readonly string[];
  /** The IP addresses of the network's DNS servers. There may be none. */
  readonly nameservers: readonly string[];
  /** Extra DNS entries for pods, as `NAME=ADDRESS`. */
  readonly hosts: readonly string[];
  /** Extra names for the API server's certificate. */
  readonly apiNames: readonly string[];
  readonly addons: readonly ProgramAddon[];
  /** True once the API server has been ready. Its clients start only then, or they would back off. They keep running if it turns false. */
  readonly hasApiServed: boolean;
  readonly runsControllers: boolean;
  /** IPv4; null if there is none. */
  readonly siteAddress: string | null;
  /** The TCP ports that no pod or Service may take over; see `reservedPorts`. */
  readonly reservedPorts: readonly number[];
  /** The other boxes on this box's network. Each gets a route. */
  readonly others: readonly BoxPlace[];
}

/** Returns the API server URLs by box name. This box comes first, and all IP addresses come before the multicast DNS names. */
export function apiServerUrls(spec: BoxSpec): ReadonlyMap<string, string> {
  const boxes = [spec, ...spec.others];
  return new Map([
    ...boxes.map(({ name, address }) => [name, `https://${address}:${PORTS.api}`] as const),
    ...boxes.map(({ name }) => [`${name}.local`, `https://${name}.local:${PORTS.api}`] as const),
  ]);
}

/** One label of a DNS name (RFC 1123 2.1), in lower case. */
export const NODE_NAME = /^[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?$/;
const CERTIFICATE = /^-----BEGIN CERTIFICATE-----\n[A-Za-z0-9+/=\n]+-----END CERTIFICATE-----\n$/;
const ENDPOINT = /^(?:https?:\/\/[\w.:[\]-]+|unix:\/\/\/[\w./-]+)$/;

const PLACE = {
  name: matching("name", NODE_NAME),
  address: matching("address", { test: isIPv4 }),
  subnet: checked<number>(
    "a valid subnet",
    (n) => Number.isInteger(n) && Number(n) >= 1 && Number(n) <= SUBNET_MAX,
  ),
};

const BOX_SPEC = object<BoxSpec>({
  ...PLACE,
  // The id gets longer with each `trivet recover`.
  clusterId: matching("clusterId", /^[0-9a-f]{32,}$/),
  ranges: where(
    object({
      pods: matching("pod range", { test: isPodRange }),
      services: matching("Service range", { test: isServiceRange }),
    }),
    "ranges that do not overlap",
    ({ pods, services }) => !isOverlapping(pods, services),
  ),
  secret: matching("secret", /^[0-9a-f]{64}$/),
  certificates: object({
    root: matching("root", CERTIFICATE),
    frontProxy: matching("frontProxy", CERTIFICATE),
    crossSigned: shortList(matching("crossSigned", CERTIFICATE)),
  }),
  secretKeys: shortList(matching("secretKey", /^[0-9a-f]{64}$/)),
  hasAuditLog: bool,
  datastore: shortList(matching("datastore", ENDPOINT)),
  nameservers: shortList(matching("nameserver", { test: isAddress })),
  hosts: shortList(matching("host", { test: isHostEntry })),
  apiNames: shortList(matching("apiName", { test: isHostName })),
  addons: shortList(literal(PROGRAM_ADDONS)),
  hasApiServed: bool,
  runsControllers: bool,
  siteAddress: nullable(matching("siteAddress", { test: isIPv4 })),
  reservedPorts: shortList(where(uint, "a valid port", (port) => port > 0 && port < 65_536)),
  others: shortList(object(PLACE)),
});

/** These parsers throw `bad-request`. A volume name is `pvc-` followed by the UID of its claim. */
export const parseBoxSpec = parser(BOX_SPEC);
export const parseVolumeName = parser(matching("volume", /^pvc-[0-9a-f-]{36}$/));
export const parseExportRequest = parser(object({ name: text, omitted: list(text) }));

function matching(field: string, form: Pick<RegExp, "test">): Codec<string> {
  return checked(`a valid ${field}`, (value) => typeof value === "string" && form.test(value));
}

function shortList<T>(item: Codec<T>): Codec<readonly T[]> {
  return where(list(item), `at most ${SUBNET_MAX} items`, ({ length }) => length <= SUBNET_MAX);
}

function parser<T>(codec: Codec<T>): (value: unknown) => T {
  return (value) => {
    try {
      return codec.read(value);
    } catch (cause) {
      throw new TrivetError("bad-request", `${messageOf(cause)} Nothing was changed.`, { cause });
    }
  };
}
