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
import {
  NODE_NAME,
  PORTS,
  PROGRAM_ADDONS,
  type ProgramAddon,
  type Ranges,
  SUBNET_MAX,
} from "./box-layout.ts";

/**
 * Kubernetes on a box has two halves. The unprivileged agent (`node/`) decides what should run. A root program (`host/`) applies that, and
 * exits when it is idle. This file defines the interface between them.
 *
 * The agent sends plain facts, never a flag, a command or a file. The root program checks each fact and writes the configuration itself.
 */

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
