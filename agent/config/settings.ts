import {
  type BrokerPeer,
  brokerPeers,
  choice,
  directory,
  duration,
  type HostPort,
  httpUrls,
  integer,
  labels,
  listenAddress,
  type NetworkAddress,
  optionalDirectory,
  optionalFile,
  optionalListenAddress,
  optionalNetworkAddress,
  optionalPath,
  optionalTimeZone,
  optionalWord,
  plainName,
  type SettingKind,
  webOrigins,
} from "./setting-kind.ts";

/**
 * Every setting of the agent, once: its name, range, unit, default and documentation. The flag `--NAME`, the
 * variable `TRIVET_NAME` (upper case, `_` for `-`) and the key in the YAML file follow from the name.
 */
export interface Setting<T> {
  readonly name: string;
  /** The key in the YAML file, where that reads better than the name. */
  readonly fileKey?: string;
  readonly kind: SettingKind<T>;
  readonly defaultOf: (machine: Machine) => T;
  /** One line of help, without the range and the default. */
  readonly doc: string;
  /**
   * Whether the operator of a fleet can set it from afar, and if that holds at once or from the next start on. Left out: only on the box. That
   * is for all that could cut it off, or keep the next document out.
   */
  readonly remote?: "live" | "restart";
}

/** Each ping is some 100 bytes on a metered link. AWS IoT Core allows 1,200 seconds at most. */
export const FLEET_KEEPALIVE_S = { min: 5, default: 300, max: 1_200 } as const;

/** What a default may depend on. */
export interface Machine {
  readonly hostname: string;
  /** Path of the cluster key that the service manager has passed to this process; left out if it has not. */
  readonly keyCredential?: string;
  /** The same of a join token. */
  readonly tokenCredential?: string;
  readonly siteCredential?: string;
  /** A service of this machine that has the cluster key, or is to get it: then it is there to meet the others. */
  readonly isNetworked?: boolean;
  /** Where the service manager wants sockets; left out if it has not said. */
  readonly runtimeDirectory?: string;
  /** What the data of this node, or its join token, says. */
  readonly cluster?: string;
  readonly brokers?: readonly string[];
  /** True if there are cluster keys in this data directory already. */
  readonly hasKeys?: (dataPath: string) => boolean;
}

const MIB = 1024 * 1024;
const DAY_S = 86_400;

export const SETTINGS = {
  data: {
    name: "data",
    kind: directory,
    defaultOf: () => "/var/lib/trivet",
    doc: "where identity, log and databases are kept",
  },
  name: {
    name: "name",
    kind: plainName,
    defaultOf: ({ hostname }) => nameFrom(hostname),
    doc: "what people call this node (the host's name unless given)",
  },
  cluster: {
    name: "cluster",
    kind: plainName,
    defaultOf: ({ cluster = "trivet" }) => cluster,
    doc: "which cluster to belong to: nodes of one name find one another; left out, the one that the data or the join token is of",
  },
  timeZone: {
    name: "time-zone",
    remote: "live",
    kind: optionalTimeZone,
    defaultOf: (): string | null => null,
    doc: "changes the time zone of the whole cluster, which 'localtime' uses in SQL; a new cluster takes the zone of its first box. The same on every box that sets it",
  },
  key: {
    name: "key",
    kind: optionalFile,
    defaultOf: ({ keyCredential }) => keyCredential ?? null,
    doc: "file with the cluster key, which seals what the nodes say to each other: it counts at the first start, and again when it has changed; without a key the agent stays on this machine (systemd: the credential trivet-key is taken if there is one)",
  },
  token: {
    name: "token",
    kind: optionalWord,
    defaultOf: () => null,
    doc: "a join token (trivet token create), with which a new node gets the cluster key from the others; others of this machine can see it here: better name a file",
  },
  tokenFile: {
    name: "token-file",
    kind: optionalFile,
    defaultOf: ({ tokenCredential }) => tokenCredential ?? null,
    doc: "file with the join token; it is needed no more once the node has the key (systemd: the credential trivet-token is taken if there is one)",
  },
  http: {
    name: "http",
    kind: listenAddress,
    defaultOf: (): HostPort => ({ host: "127.0.0.1", port: 4001 }),
    doc: "where the API listens on this machine",
  },
  httpTokens: {
    name: "http-tokens",
    kind: choice(["on", "off"]),
    defaultOf: (): "on" | "off" => "off",
    doc: "on: programs on this machine need an access token there, too (trivet access)",
  },
  httpAdmin: {
    name: "http-admin",
    kind: choice(["on", "off"]),
    defaultOf: (): "on" | "off" => "off",
    doc: "on: every user of this machine may restore, remove boxes and read sealed values there without a token, as in trivet dev",
  },
  httpOrigins: {
    name: "http-origin",
    kind: webOrigins(32),
    defaultOf: (): readonly string[] => [],
    doc: "origin of a web page that may use the API from a browser (CORS), such as http://localhost:8000; repeatable (comma-separated in the variable)",
  },
  socket: {
    name: "socket",
    kind: optionalPath,
    defaultOf: ({ runtimeDirectory }): string | null =>
      runtimeDirectory ? `${runtimeDirectory}/api.sock` : null,
    doc: "unix socket where the agent's user and root may do everything (under systemd: api.sock in the RuntimeDirectory)",
  },
  siteFile: {
    name: "site-file",
    kind: optionalFile,
    defaultOf: ({ siteCredential }) => siteCredential ?? null,
    doc: "file that makes this cluster a site of a fleet, as `trivet fleet enrol` writes it; it counts as long as the cluster belongs to none (systemd: the credential trivet-site is taken if there is one)",
  },
  fleetKeepaliveS: {
    name: "fleet-keepalive",
    remote: "live",
    kind: duration({ ...FLEET_KEEPALIVE_S, unit: "seconds" }),
    defaultOf: (): number => FLEET_KEEPALIVE_S.default,
    doc: "how long the link to the fleet's broker may be idle before a ping; the agent shortens it if idle links are cut",
  },
  appDirectory: {
    name: "app-dir",
    kind: optionalPath,
    defaultOf: ({ runtimeDirectory }): string | null =>
      runtimeDirectory ? `${runtimeDirectory}/apps` : null,
    doc: "where this node keeps what the fleet configures for programs, a file NAME.json each; other .json files there are removed, and only the agent's group can read a file with sealed values (under systemd: apps in the RuntimeDirectory)",
  },
  https: {
    name: "https",
    kind: optionalListenAddress,
    defaultOf: (): HostPort | null => null,
    doc: "where the API listens for the network, with TLS, for who has an access token (trivet access)",
  },
  httpsCert: {
    name: "https-cert",
    kind: optionalFile,
    defaultOf: (): string | null => null,
    doc: "file with its certificate (PEM; a new one is taken); without it the cluster's authority signs one (trivet authority)",
  },
  httpsKey: {
    name: "https-key",
    kind: optionalFile,
    defaultOf: (): string | null => null,
    doc: "file with the key of that certificate (PEM)",
  },
  etcd: {
    name: "etcd",
    kind: optionalListenAddress,
    defaultOf: (): HostPort | null => null,
    doc: "where the etcd v3 API listens: on loopback (127.0.0.1:2379) for every user of this machine, on any other address with TLS and client certificates (trivet authority --client)",
  },
  etcdSocket: {
    name: "etcd-socket",
    kind: optionalPath,
    defaultOf: (): string | null => null,
    doc: "unix socket where the agent's user and root reach the etcd v3 API, such as /run/trivet/etcd.sock",
  },
  siteAddress: {
    name: "site-address",
    kind: optionalNetworkAddress,
    defaultOf: (): NetworkAddress | null => null,
    doc: "a free address on the boxes' network that always leads to a living box: for --https, kubectl and node ports. The same on every box",
  },
  kubernetes: {
    name: "kubernetes",
    kind: choice(["auto", "on", "vote", "off"]),
    defaultOf: (): "auto" | "on" | "vote" | "off" => "auto",
    doc: "auto: the service runs Kubernetes if the package trivet-kubernetes is installed and 1 GiB of memory is available; vote: this box runs none, but votes, and helps to move the pods of others; off: it only holds data and votes",
  },
  kubernetesDatastore: {
    name: "kubernetes-datastore",
    kind: httpUrls(9),
    defaultOf: (): readonly string[] => [],
    doc: "an etcd of your own, which the API server uses instead of Trivet; repeatable (comma-separated in the variable). The same on every box",
  },
  mqtt: {
    name: "mqtt",
    kind: optionalListenAddress,
    defaultOf: ({ isNetworked = false }): HostPort | null =>
      isNetworked ? { host: "0.0.0.0", port: 8883 } : { host: "127.0.0.1", port: 1883 },
    doc: "where the embedded broker listens (under systemd, with a cluster key: 0.0.0.0:8883)",
  },
  mqttTls: {
    name: "mqtt-tls",
    kind: choice(["on", "off"]),
    defaultOf: (): "on" | "off" => "on",
    doc: "on: with a cluster key, the embedded broker takes only nodes that have it, over TLS; off: it takes plain MQTT",
  },
  certificateLifeS: {
    name: "certificate-life",
    remote: "restart",
    kind: duration({ min: 10, max: 3_650 * DAY_S, unit: "seconds" }),
    defaultOf: () => 90 * DAY_S,
    doc: "how long the certificate of this node is valid; it is renewed after two thirds of that",
  },
  peers: {
    name: "peer",
    kind: brokerPeers(32),
    defaultOf: ({ brokers = [] }): readonly BrokerPeer[] => brokers.map((url) => ({ url, login: null })),
    doc: "a broker to meet other nodes on; repeatable (comma-separated in the variable). With a password in the variable or the file: everybody on this machine sees flags",
  },
  peerCa: {
    name: "peer-ca",
    kind: optionalFile,
    defaultOf: (): string | null => null,
    doc: "file with the authorities (PEM) of site brokers that take TLS; without one, Mozilla's are trusted",
  },
  discovery: {
    name: "discovery",
    // There may be many agents on one machine that are to know nothing of each other.
    kind: choice(["mdns", "off"]),
    defaultOf: ({ isNetworked = false }): "mdns" | "off" => (isNetworked ? "mdns" : "off"),
    doc: "mdns: find the other nodes of the cluster on the networks that the broker serves (under systemd, with a cluster key: mdns)",
  },
  bootstrapExpect: {
    name: "bootstrap-expect",
    kind: integer({ min: 1, max: 9, unit: "nodes" }),
    defaultOf: () => 1,
    doc: "how many nodes found a new cluster together; does nothing once there is data",
  },
  heartbeatMs: {
    name: "heartbeat-ms",
    kind: duration({ min: 20, max: 5_000, unit: "milliseconds" }),
    defaultOf: () => 150,
    doc: "how often a leader sends heartbeats",
  },
  idleHeartbeatMs: {
    name: "idle-heartbeat-ms",
    kind: duration({ min: 0, max: 60_000, unit: "milliseconds" }),
    defaultOf: () => 1_000,
    doc: "how often a leader sends heartbeats after 3 s without a write; a silent failure is noticed that much later then. 30s suits metered links, 0 never slows down",
  },
  electionTimeoutMs: {
    name: "election-timeout-ms",
    kind: duration({ min: 100, max: 60_000, unit: "milliseconds" }),
    defaultOf: () => 900,
    doc: "without a leader for this long (up to twice that), a voter campaigns; at least 3 heartbeats",
  },
  electionTimeoutMsMax: {
    name: "election-timeout-max-ms",
    kind: duration({ min: 100, max: 600_000, unit: "milliseconds" }),
    defaultOf: () => 10_000,
    doc: "slow links and disks, as measured, raise the election timeout up to this",
  },
  logRetainBytes: {
    name: "log-retain",
    kind: integer({ min: 64 * 1024, max: 1024 * MIB, unit: "bytes" }),
    defaultOf: () => 8 * MIB,
    doc: "log that is kept (in memory, too) for nodes that were away; who needs more gets a snapshot",
  },
  upgradeDelayS: {
    name: "upgrade-delay",
    remote: "restart",
    kind: duration({ min: 0, max: 365 * DAY_S, unit: "seconds" }),
    defaultOf: () => 3_600,
    doc: "how long a box can still go back to the release before, once all nodes run this one",
  },
  requestTimeoutMs: {
    name: "request-timeout-ms",
    remote: "live",
    kind: duration({ min: 100, max: 600_000, unit: "milliseconds" }),
    defaultOf: () => 10_000,
    doc: "deadline of a write that names none",
  },
  requestTimeoutMsMax: {
    name: "request-timeout-max-ms",
    kind: duration({ min: 100, max: 600_000, unit: "milliseconds" }),
    defaultOf: () => 60_000,
    doc: "longest deadline that a request may ask for",
  },
  queryTimeoutMs: {
    name: "query-timeout-ms",
    remote: "live",
    kind: duration({ min: 100, max: 600_000, unit: "milliseconds" }),
    defaultOf: () => 10_000,
    doc: "deadline of a query that names none",
  },
  bodyBytesMax: {
    name: "body-limit",
    remote: "live",
    // Below 10 MB at most: a body is one Raft entry, and an entry must stay small against the retained log.
    kind: integer({ min: 1024, max: 8 * MIB, unit: "bytes" }),
    defaultOf: () => 4 * MIB,
    doc: "largest request body",
  },
  diskWatermarkBytes: {
    name: "disk-watermark",
    kind: integer({ min: 0, max: 1024 * 1024 * MIB, unit: "bytes" }),
    defaultOf: () => 64 * MIB,
    doc: "with less free space for the data this node hands leadership over, and accepts only writes that free space; 0 never looks",
  },
  etcdQuotaBytes: {
    name: "etcd-quota",
    remote: "live",
    kind: integer({ min: MIB, max: 8 * 1024 * MIB, unit: "bytes" }),
    defaultOf: () => 2 * 1024 * MIB,
    doc: "while etcd's keys and their history take more, requests that add data are refused; the leader's setting counts",
  },
  backupDirectory: {
    name: "backup-dir",
    remote: "restart",
    kind: optionalDirectory,
    defaultOf: (): string | null => null,
    doc: "where this node writes a backup of the data now and then, best on another disk; without it, it writes none",
  },
  backupIntervalS: {
    name: "backup-interval",
    remote: "live",
    kind: duration({ min: 60, max: 365 * DAY_S, unit: "seconds" }),
    defaultOf: () => DAY_S,
    doc: "from one backup to the next",
  },
  backupKeep: {
    name: "backup-keep",
    remote: "live",
    kind: integer({ min: 1, max: 10_000, unit: "backups" }),
    defaultOf: () => 7,
    doc: "how many backups of this node are kept, the newest",
  },
  placement: {
    name: "placement",
    kind: choice(["manual", "auto"]),
    defaultOf: (): "manual" | "auto" => "auto",
    doc: "auto: new nodes may join, and the leader decides who votes; manual: the members stay as they were founded. The same on every node",
  },
  voter: {
    name: "voter",
    remote: "live",
    kind: choice(["auto", "never"]),
    defaultOf: (): "auto" | "never" => "auto",
    doc: "never: the others are told that this node is not to vote, however good it is",
  },
  labels: {
    name: "label",
    remote: "live",
    fileKey: "labels",
    kind: labels(16),
    defaultOf: (): Readonly<Record<string, string>> => ({}),
    doc: "what is to be known of this node, such as domain=rack-2; repeatable (comma-separated in the variable, a map `labels` in the file)",
  },
  logLevel: {
    name: "log-level",
    remote: "live",
    kind: choice(["error", "warn", "info", "debug"]),
    defaultOf: (): "error" | "warn" | "info" | "debug" => "info",
    doc: "least urgent message to log",
  },
} as const satisfies Readonly<Record<string, Setting<unknown>>>;

type SettingTable = typeof SETTINGS;

/** What the agent runs with: every setting, checked. */
export type Settings = {
  readonly [Key in keyof SettingTable]: SettingTable[Key] extends {
    readonly kind: SettingKind<infer T>;
  }
    ? T
    : never;
};

export function variableOf(name: string): string {
  return `TRIVET_${name.toUpperCase().replaceAll("-", "_")}`;
}

/** A host name may hold what a node name may not. */
function nameFrom(hostname: string): string {
  const plain = hostname.replace(/[^A-Za-z0-9._-]/g, "-").replace(/^[^A-Za-z0-9]+/, "");
  return plain.slice(0, 63) || "node";
}
