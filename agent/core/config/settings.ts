import { DEFAULT_RANGES } from "./address-range.ts";
import {
  type BrokerPeer,
  brokerPeers,
  choice,
  directory,
  duration,
  file,
  type HostPort,
  httpUrls,
  integer,
  isAddress,
  isHostEntry,
  isHostName,
  isWebUrl,
  labels,
  listenAddress,
  type NetworkAddress,
  optionalDirectory,
  optionalFile,
  optionalListenAddress,
  optionalNetworkAddress,
  optionalPath,
  optionalText,
  optionalTimeWindow,
  optionalTimeZone,
  optionalWebUrl,
  optionalWord,
  plainName,
  podRange,
  type SettingKind,
  serviceRange,
  stringList,
  webOrigins,
} from "./setting-kind.ts";

/**
 * Defines one agent setting: its name, range, unit, default and help text. The flag `--NAME`, the variable `TRIVET_NAME` (upper
 * case, `_` for `-`) and the YAML key are derived from the name.
 */
export interface Setting<T> {
  readonly name: string;
  /** The key in the YAML file, if it differs from the name. */
  readonly fileKey?: string;
  readonly kind: SettingKind<T>;
  readonly defaultOf: (machine: Machine) => T;
  /** One line of help, without the range and the default. */
  readonly doc: string;
  /**
   * If present, a fleet operator can change the setting remotely. A `live` change applies at once, and a `restart` change at a restart
   * (see `LiveSettings`). Omit this field for any setting that could disconnect the box or block the next fleet document.
   */
  readonly remote?: "live" | "restart";
  /** True if no output may show the value. A fleet's document can seal only such a setting. */
  readonly isSecret?: boolean;
}

/** Keepalive to the fleet's broker. A ping costs about 100 bytes, which matters on a metered link. */
export const FLEET_KEEPALIVE_S = { min: 5, default: 300, max: 1_200 } as const;

export type RemoteAccess = "on" | "reader" | "off";

/** The facts about this machine that defaults may depend on. */
export interface Machine {
  readonly hostname: string;
  /** The path of the cluster key, if the service manager passed one to this process. */
  readonly keyCredential?: string | undefined;
  /** The path of the join token, if the service manager passed one. */
  readonly tokenCredential?: string | undefined;
  readonly siteCredential?: string | undefined;
  /** True for a system service that has or will obtain a cluster key. Such an agent listens on the network by default. */
  readonly isNetworked?: boolean;
  /** The directory for sockets, if the service manager provides one. */
  readonly runtimeDirectory?: string | undefined;
  /** The cluster name from this node's existing data or its join token. */
  readonly cluster?: string;
  /** The broker URLs from the join token. */
  readonly brokers?: readonly string[];
  /** Whether the data directory already contains cluster keys. */
  readonly hasKeys?: (dataPath: string) => boolean;
}

/** Each add-on has a file in `configs/addons/`. */
export const ADDON_NAMES: readonly string[] = [
  "network-policy",
  "metrics",
  "load-balancer",
  "devices",
  "registry",
  "ingress",
];

const MIB = 1024 * 1024;
const DAY_S = 86_400;

export const SETTINGS = {
  data: {
    name: "data",
    kind: directory,
    defaultOf: () => "/var/lib/trivet",
    doc: "directory for the identity, log and databases",
  },
  name: {
    name: "name",
    kind: plainName,
    defaultOf: ({ hostname }) => nameFrom(hostname),
    doc: "name of this node (the host name if not set)",
  },
  cluster: {
    name: "cluster",
    kind: plainName,
    defaultOf: ({ cluster = "trivet" }) => cluster,
    doc: "cluster name; nodes with the same cluster name find each other. If not set, it is read from the existing data or the join token",
  },
  timeZone: {
    name: "time-zone",
    remote: "live",
    kind: optionalTimeZone,
    defaultOf: (): string | null => null,
    doc: "cluster-wide time zone for 'localtime' in SQL. Defaults to the zone of the cluster's first box. If you set it on several boxes, use the same value",
  },
  key: {
    name: "key",
    kind: optionalFile,
    defaultOf: ({ keyCredential }) => keyCredential ?? null,
    doc: "file with the cluster key, which encrypts traffic between nodes. Used on first start and when the file changes. Without a key, the agent runs alone on loopback (systemd default: the trivet-key credential)",
  },
  token: {
    name: "token",
    isSecret: true,
    kind: optionalWord,
    defaultOf: () => null,
    doc: "join token for a new node (see `trivet token create --join`). Prefer --token-file, because other users of this machine can see flags",
  },
  tokenFile: {
    name: "token-file",
    kind: optionalFile,
    defaultOf: ({ tokenCredential }) => tokenCredential ?? null,
    doc: "file with the join token, needed only until the node has the cluster key (systemd default: the trivet-token credential)",
  },
  http: {
    name: "http",
    kind: listenAddress,
    defaultOf: (): HostPort => ({ host: "127.0.0.1", port: 4001 }),
    doc: "loopback address for the HTTP API",
  },
  httpTokens: {
    name: "http-tokens",
    kind: choice(["on", "off"]),
    defaultOf: (): "on" | "off" => "off",
    doc: "require an access token on the --http address too (see `trivet token`)",
  },
  httpAdmin: {
    name: "http-admin",
    kind: choice(["on", "off"]),
    defaultOf: (): "on" | "off" => "off",
    doc: "let any local user restore backups, remove nodes and read fleet secrets on the --http address without a token, as `trivet dev` does",
  },
  httpOrigins: {
    name: "http-origin",
    remote: "restart",
    kind: webOrigins(32),
    defaultOf: (): readonly string[] => [],
    doc: "web origin allowed to call the API from a browser (CORS), such as http://localhost:8000. Repeatable, or comma-separated in the environment variable",
  },
  socket: {
    name: "socket",
    kind: optionalPath,
    defaultOf: ({ runtimeDirectory }): string | null =>
      runtimeDirectory ? `${runtimeDirectory}/api.sock` : null,
    doc: "Unix socket that gives root and the agent's user full API access (systemd default: api.sock in the RuntimeDirectory)",
  },
  siteFile: {
    name: "site-file",
    kind: optionalFile,
    defaultOf: ({ siteCredential }) => siteCredential ?? null,
    doc: "site credentials file from `trivet site create`. Ignored once the cluster belongs to a fleet (systemd default: the trivet-site credential)",
  },
  fleetKeepaliveS: {
    name: "fleet-keepalive",
    remote: "live",
    kind: duration({ ...FLEET_KEEPALIVE_S, unit: "seconds" }),
    defaultOf: (): number => FLEET_KEEPALIVE_S.default,
    doc: "keepalive interval for the connection to the fleet's broker. Shortened automatically if idle connections get dropped",
  },
  remoteAccess: {
    name: "remote-access",
    kind: choice(["on", "reader", "off"]),
    defaultOf: (): RemoteAccess => "on",
    doc: "what operators may do through the fleet's tunnel: what their grant allows, only read, or nothing. The strictest value among the running boxes applies",
  },
  tunnelBytesPerS: {
    name: "tunnel-rate",
    remote: "live",
    kind: integer({ min: 16 * 1024, max: 1024 * MIB, unit: "bytes" }),
    defaultOf: () => 256 * 1024,
    doc: "bandwidth limit, in bytes per second, for all remote-access tunnels that end at this box",
  },
  appDirectory: {
    name: "app-dir",
    kind: optionalPath,
    defaultOf: ({ runtimeDirectory }): string | null =>
      runtimeDirectory ? `${runtimeDirectory}/apps` : null,
    doc: "directory for app configuration from the fleet, one NAME.json per app. Other .json files in it are deleted. Files with secrets are readable only by the agent's group (systemd default: apps in the RuntimeDirectory)",
  },
  updateChannel: {
    name: "update-channel",
    isSecret: true,
    remote: "live",
    kind: optionalWebUrl,
    defaultOf: (): string | null => null,
    doc: "URL of a file from `trivet update publish`. The site checks it daily, and installs its releases, until a box sets this to `off`",
  },
  updateWindow: {
    name: "update-window",
    remote: "live",
    kind: optionalTimeWindow,
    defaultOf: (): string | null => null,
    doc: "daily time window in which an update may start. Without a zone, it uses --time-zone or the box's zone. If not set, updates start at any time",
  },
  restartAttempt: {
    name: "restart-attempt",
    remote: "live",
    kind: integer({ min: 1, max: 1_000_000, unit: "attempts" }),
    defaultOf: () => 1,
    doc: "if a box fails after a restart with new settings from its fleet, it reverts them. Raise this number in the fleet's document to make it try them again",
  },
  updateBytesPerS: {
    name: "update-rate",
    remote: "live",
    kind: integer({ min: 1024, max: 1024 * MIB, unit: "bytes" }),
    defaultOf: () => MIB,
    doc: "bandwidth limit, in bytes per second, for updates, apps and tables together, and for backups",
  },
  artifactKeys: {
    name: "artifact-keys",
    kind: directory,
    defaultOf: () => "/etc/trivet/artifact-keys",
    doc: "directory with the public keys (*.pem) that may sign updates and channels",
  },
  installerSocket: {
    name: "installer-socket",
    kind: file,
    defaultOf: () => "/run/trivet-update.sock",
    doc: "Unix socket through which the agent asks the installer to install updates",
  },
  https: {
    name: "https",
    remote: "restart",
    kind: optionalListenAddress,
    defaultOf: (): HostPort | null => null,
    doc: "network address for the HTTPS API. Clients need an access token (see `trivet token`)",
  },
  httpsCert: {
    name: "https-cert",
    kind: optionalFile,
    defaultOf: (): string | null => null,
    doc: "PEM certificate file for --https, reloaded when it changes. If not set, the cluster's CA issues one (see `trivet key show --ca`)",
  },
  httpsKey: {
    name: "https-key",
    kind: optionalFile,
    defaultOf: (): string | null => null,
    doc: "PEM private key file for --https-cert",
  },
  etcd: {
    name: "etcd",
    kind: optionalListenAddress,
    defaultOf: (): HostPort | null => null,
    doc: "address for the etcd v3 API. A loopback address (127.0.0.1:2379) is open to all local users. Any other address requires TLS client certificates (see `trivet key create --client`)",
  },
  etcdSocket: {
    name: "etcd-socket",
    kind: optionalPath,
    defaultOf: (): string | null => null,
    doc: "Unix socket for the etcd v3 API, such as /run/trivet/etcd.sock. Only root and the agent's user can connect",
  },
  siteAddress: {
    name: "site-address",
    remote: "restart",
    kind: optionalNetworkAddress,
    defaultOf: (): NetworkAddress | null => null,
    doc: "floating IP address of the site. It moves to a working box, and serves HTTPS, kubectl and node ports. Set the same unused LAN address on every box",
  },
  kubernetes: {
    name: "kubernetes",
    kind: choice(["auto", "on", "vote", "off"]),
    defaultOf: (): "auto" | "on" | "vote" | "off" => "auto",
    doc: "Kubernetes mode. `auto`: trivet.service runs it if trivet-kubernetes is installed and 1 GiB of memory is available. `vote`: run no pods, but help with pod failover. `off`: only store data and vote",
  },
  kubernetesDatastore: {
    name: "kubernetes-datastore",
    kind: httpUrls(9),
    defaultOf: (): readonly string[] => [],
    doc: "external etcd endpoint for the Kubernetes API server to use instead of Trivet. Set the same on every box. Repeatable, or comma-separated in the environment variable",
  },
  kubernetesClusterCidr: {
    name: "kubernetes-cluster-cidr",
    kind: podRange,
    defaultOf: (): string => DEFAULT_RANGES.pods,
    doc: "address range of the pods. Set the same on every box. It cannot change once Kubernetes has started",
  },
  kubernetesServiceCidr: {
    name: "kubernetes-service-cidr",
    kind: serviceRange,
    defaultOf: (): string => DEFAULT_RANGES.services,
    doc: "address range of the Services. Set the same on every box. It cannot change once Kubernetes has started",
  },
  kubernetesNames: {
    name: "kubernetes-name",
    kind: stringList("NAME", "a DNS name or an IPv4 address", isHostName),
    defaultOf: (): readonly string[] => [],
    doc: "extra name in the certificate of the Kubernetes API server, such as that of a load balancer",
  },
  kubernetesAudit: {
    name: "kubernetes-audit",
    kind: choice(["on", "off"]),
    defaultOf: (): "on" | "off" => "off",
    doc: "log the requests of users and pods to the Kubernetes API server, in its journal",
  },
  addons: {
    name: "addons",
    remote: "live",
    kind: stringList("NAME,...", `one of ${ADDON_NAMES.join(", ")}`, (name) =>
      ADDON_NAMES.includes(name),
    ) as SettingKind<readonly string[] | null>,
    defaultOf: (): readonly string[] | null => null,
    doc: "all Kubernetes add-ons to enable. If any box sets this, it replaces the defaults and the choices of `trivet addon`",
  },
  metricsTo: {
    name: "metrics-to",
    isSecret: true,
    remote: "live",
    kind: optionalWebUrl,
    defaultOf: (): string | null => null,
    doc: "Prometheus remote write URL, to which each box with Kubernetes sends a few metrics. It may have a login. On the fleet's server, the site uses its own",
  },
  dnsForwarders: {
    name: "dns-forwarder",
    remote: "live",
    kind: stringList("ADDRESS", "an IP address", isAddress),
    defaultOf: (): readonly string[] => [],
    doc: "DNS server that resolves outside names for pods. If not set, the box's own servers are used",
  },
  dnsHosts: {
    name: "dns-host",
    remote: "live",
    kind: stringList("NAME=ADDRESS", "NAME=ADDRESS, such as printer.shop=192.168.1.9", isHostEntry),
    defaultOf: (): readonly string[] => [],
    doc: "extra host name that pods can resolve",
  },
  mqtt: {
    name: "mqtt",
    kind: optionalListenAddress,
    defaultOf: ({ isNetworked = false }): HostPort | null =>
      isNetworked ? { host: "0.0.0.0", port: 8883 } : { host: "127.0.0.1", port: 1883 },
    doc: "address for the embedded MQTT broker, which carries the traffic between nodes (systemd default with a cluster key: 0.0.0.0:8883)",
  },
  deviceMqtt: {
    name: "device-mqtt",
    remote: "restart",
    kind: optionalListenAddress,
    defaultOf: (): HostPort | null => null,
    doc: "address at which devices and programs speak MQTT, over TCP, TLS or WebSocket. They need an access token, except on loopback",
  },
  devicePacketBytes: {
    name: "device-packet-limit",
    remote: "live",
    kind: integer({ min: 16 * 1024, max: 4 * MIB, unit: "bytes" }),
    defaultOf: () => MIB,
    doc: "maximum size of an MQTT packet from a device. A change applies to new connections",
  },
  deviceConnections: {
    name: "device-connections",
    remote: "restart",
    kind: integer({ min: 1, max: 100_000, unit: "connections" }),
    defaultOf: () => 2_000,
    doc: "maximum number of MQTT clients on this box. Each access token has a share of it",
  },
  devicePacketsPerS: {
    name: "device-rate",
    remote: "restart",
    kind: integer({ min: 100, max: 1_000_000, unit: "packets" }),
    defaultOf: () => 2_000,
    doc: "packets per second that the MQTT clients at one address may send. Every 512 bytes count as a further packet. A box reads up to 4 times as many from clients with access tokens, and delivers up to 20 times as many messages. Each token has a share of both",
  },
  deviceSubscriptions: {
    name: "device-subscriptions",
    remote: "live",
    kind: integer({ min: 1, max: 1_000_000, unit: "subscriptions" }),
    defaultOf: () => 20_000,
    doc: "maximum number of MQTT subscriptions on this box. Each access token has a share of it",
  },
  deviceSessions: {
    name: "device-sessions",
    remote: "live",
    kind: integer({ min: 1, max: 100_000, unit: "sessions" }),
    defaultOf: () => 10_000,
    doc: "maximum number of MQTT sessions at the site. Each access token has a share of it. The leader's value applies",
  },
  deviceRetainedBytes: {
    name: "device-retained",
    remote: "live",
    kind: integer({ min: 64 * 1024, max: 1024 * MIB, unit: "bytes" }),
    defaultOf: () => 32 * MIB,
    doc: "size limit of the retained MQTT messages. Each access token has a share of it. The leader's value applies",
  },
  certificateLifeS: {
    name: "certificate-life",
    remote: "restart",
    kind: duration({ min: 10, max: 3_650 * DAY_S, unit: "seconds" }),
    defaultOf: () => 90 * DAY_S,
    doc: "lifetime of this node's certificate, which is renewed after two thirds of that time",
  },
  peers: {
    name: "peer",
    kind: brokerPeers(32),
    defaultOf: ({ brokers = [] }): readonly BrokerPeer[] => brokers.map((url) => ({ url, login: null })),
    doc: "MQTT broker for reaching other nodes. Repeatable, or comma-separated in the environment variable. Do not put a password in the flag, because other local users can see it",
  },
  peerCa: {
    name: "peer-ca",
    kind: optionalFile,
    defaultOf: (): string | null => null,
    doc: "PEM file with the CA certificates for mqtts:// site brokers. If not set, Mozilla's root certificates are used",
  },
  discovery: {
    name: "discovery",
    // Off by default outside a service, because one machine may run many unrelated agents.
    kind: choice(["mdns", "off"]),
    defaultOf: ({ isNetworked = false }): "mdns" | "off" => (isNetworked ? "mdns" : "off"),
    doc: "how to find other nodes. `mdns` searches the networks that the embedded broker listens on (systemd default with a cluster key: mdns)",
  },
  bootstrapExpect: {
    name: "bootstrap-expect",
    kind: integer({ min: 1, max: 9, unit: "nodes" }),
    defaultOf: () => 1,
    doc: "number of nodes to wait for before creating a new cluster. `trivet card` sets it to the size of the site. Ignored once the node has data",
  },
  heartbeatMs: {
    name: "heartbeat-ms",
    kind: duration({ min: 20, max: 5_000, unit: "milliseconds" }),
    defaultOf: () => 150,
    doc: "interval between the leader's heartbeats",
  },
  idleHeartbeatMs: {
    name: "idle-heartbeat-ms",
    kind: duration({ min: 0, max: 60_000, unit: "milliseconds" }),
    defaultOf: () => 1_000,
    doc: "heartbeat interval between writes. Longer intervals delay failure detection. Use 30s on metered links, or 0 to keep the normal interval",
  },
  electionTimeoutMs: {
    name: "election-timeout-ms",
    kind: duration({ min: 100, max: 60_000, unit: "milliseconds" }),
    defaultOf: () => 900,
    doc: "time without a leader before a voter starts an election (randomized up to double). At least 3 heartbeat intervals",
  },
  electionTimeoutMsMax: {
    name: "election-timeout-max-ms",
    kind: duration({ min: 100, max: 600_000, unit: "milliseconds" }),
    defaultOf: () => 10_000,
    doc: "upper limit for the election timeout, which grows automatically on slow networks and disks",
  },
  logRetainBytes: {
    name: "log-retain",
    kind: integer({ min: 64 * 1024, max: 1024 * MIB, unit: "bytes" }),
    defaultOf: () => 8 * MIB,
    doc: "amount of log kept on disk and in memory so that offline nodes can catch up. A node that is further behind gets a snapshot",
  },
  upgradeDelayS: {
    name: "upgrade-delay",
    remote: "live",
    kind: duration({ min: 0, max: 365 * DAY_S, unit: "seconds" }),
    defaultOf: () => 3_600,
    doc: "how long a downgrade remains possible after all nodes have been upgraded",
  },
  requestTimeoutMs: {
    name: "request-timeout-ms",
    remote: "live",
    kind: duration({ min: 100, max: 600_000, unit: "milliseconds" }),
    defaultOf: () => 10_000,
    doc: "default timeout for writes",
  },
  requestTimeoutMsMax: {
    name: "request-timeout-max-ms",
    kind: duration({ min: 100, max: 600_000, unit: "milliseconds" }),
    defaultOf: () => 60_000,
    doc: "maximum timeout that a request may specify",
  },
  queryTimeoutMs: {
    name: "query-timeout-ms",
    remote: "live",
    kind: duration({ min: 100, max: 600_000, unit: "milliseconds" }),
    defaultOf: () => 10_000,
    doc: "default timeout for queries",
  },
  bodyBytesMax: {
    name: "body-limit",
    remote: "live",
    // The maximum is below 10 MB, because a body becomes one Raft entry, which must be small relative to the retained log.
    kind: integer({ min: 1024, max: 8 * MIB, unit: "bytes" }),
    defaultOf: () => 4 * MIB,
    doc: "maximum size of a request body",
  },
  diskWatermarkBytes: {
    name: "disk-watermark",
    kind: integer({ min: 0, max: 1024 * 1024 * MIB, unit: "bytes" }),
    defaultOf: () => 64 * MIB,
    doc: "minimum free disk space. Below it, this node gives up leadership and rejects writes that would grow the database. 0 disables the check",
  },
  etcdQuotaBytes: {
    name: "etcd-quota",
    remote: "live",
    kind: integer({ min: MIB, max: 8 * 1024 * MIB, unit: "bytes" }),
    defaultOf: () => 2 * 1024 * MIB,
    doc: "size limit for etcd keys and their history. Above it, requests that add data are rejected. The leader's value applies",
  },
  capture: {
    name: "capture",
    remote: "live",
    kind: stringList("TABLE,...", "a table's name", (name) => /^[^\0]+$/.test(name)) as SettingKind<
      readonly string[] | null
    >,
    defaultOf: (): readonly string[] | null => null,
    doc: "all tables whose changes go into the stream. If the leader has this setting, it replaces the choices of `trivet capture`",
  },
  streamLimitBytes: {
    name: "stream-limit",
    remote: "live",
    kind: integer({ min: MIB, max: 8 * 1024 * MIB, unit: "bytes" }),
    defaultOf: () => 128 * MIB,
    doc: "size limit of the stream. Above it, the oldest messages are deleted. Row changes that wait for head office may take as much again, and devices' messages for head office half as much. The leader's value applies",
  },
  backupDirectory: {
    name: "backup-dir",
    remote: "restart",
    kind: optionalDirectory,
    defaultOf: (): string | null => null,
    doc: "directory to which this node writes scheduled backups of the database, ideally on another disk",
  },
  backupTo: {
    name: "backup-to",
    isSecret: true,
    remote: "live",
    kind: optionalText(
      "URL",
      "like https://KEY:SECRET@s3.example/BUCKET/PREFIX",
      (url) => isWebUrl(url) && /\/\/[^/%]+:(?:[^/%]|%[\da-f]{2})+@/i.test(url),
    ),
    defaultOf: (): string | null => null,
    doc: "S3 bucket, with its login, that holds the site's backups instead of the fleet's server",
  },
  backupPassword: {
    name: "backup-password",
    isSecret: true,
    kind: optionalText("PASSWORD", "at least 16 characters long", (password) => password.length >= 16),
    defaultOf: (): string | null => null,
    doc: "password that encrypts the backups in `backup-to`, for a site outside a fleet. Keep a copy off the site: nothing can be restored without it",
  },
  backupIntervalS: {
    name: "backup-interval",
    remote: "live",
    kind: duration({ min: 60, max: 365 * DAY_S, unit: "seconds" }),
    defaultOf: () => DAY_S,
    doc: "interval between scheduled backups",
  },
  backupKeep: {
    name: "backup-keep",
    remote: "live",
    kind: integer({ min: 1, max: 10_000, unit: "backups" }),
    defaultOf: () => 7,
    doc: "number of recent backups that this node keeps in `backup-dir`",
  },
  voter: {
    name: "voter",
    remote: "live",
    kind: choice(["auto", "never"]),
    defaultOf: (): "auto" | "never" => "auto",
    doc: "whether this node may become a voter. With `never`, it is not chosen even if its score is high",
  },
  labels: {
    name: "label",
    remote: "live",
    fileKey: "labels",
    kind: labels(16),
    defaultOf: (): Readonly<Record<string, string>> => ({}),
    doc: "label for this node, such as domain=rack-2. Repeatable, comma-separated in the environment variable, or a `labels` map in the config file",
  },
  logLevel: {
    name: "log-level",
    remote: "live",
    kind: choice(["error", "warn", "info", "debug"]),
    defaultOf: (): "error" | "warn" | "info" | "debug" => "info",
    doc: "minimum severity to log",
  },
} as const satisfies Readonly<Record<string, Setting<unknown>>>;

type SettingTable = typeof SETTINGS;

/** The validated values of all settings. */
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

/** Replaces the characters that are valid in a host name but not in a node name. */
function nameFrom(hostname: string): string {
  const plain = hostname.replace(/[^A-Za-z0-9._-]/g, "-").replace(/^[^A-Za-z0-9]+/, "");
  return plain.slice(0, 63) || "node";
}

/** The display names for the parts of a fleet's documents that a setting can come from. */
export const ORIGINS = ["fleet", "fleet rule", "site", "site rule"] as const;
export type Origin = (typeof ORIGINS)[number];

/**
 * The `kubernetes` setting, with `auto` resolved for this box.
 *
 * - `on`, `vote`, `off`: as configured. With `vote` and `off`, programs from an earlier `on` may still need to be stopped.
 * - `small`: the box was meant to run Kubernetes, but has too little memory and only votes.
 * - `absent`: Kubernetes was not requested.
 */
export type KubernetesMode = "on" | "vote" | "small" | "off" | "absent";
