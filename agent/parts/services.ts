import type { Observer } from "../api/observer.ts";
import { type ApiServer, startApiServer } from "../api/start-api-server.ts";
import type { Bus } from "../bus/bus.ts";
import type { KubernetesMode } from "../config/kubernetes-mode.ts";
import { isLoopbackHost } from "../config/setting-kind.ts";
import type { Settings } from "../config/settings.ts";
import type { Discovery } from "../discovery/discovery.ts";
import type { EtcdServer } from "../etcd/start-etcd-server.ts";
import type { Failover } from "../failover/failover.ts";
import { FleetSite } from "../fleet/site/fleet-site.ts";
import { ETCD_SOCKET } from "../kubernetes/installation.ts";
import type { KubernetesBox } from "../kubernetes/node/kubernetes-box.ts";
import type { DataDirectory } from "../membership/data/data-directory.ts";
import type { Membership } from "../membership/lifecycle/membership.ts";
import type { ScheduledBackups } from "../membership/lifecycle/scheduled-backups.ts";
import { systemClock as clock } from "../platform/clock.ts";
import type { NodeDirectory } from "../platform/files/node-directory.ts";
import type { ScratchDirectory } from "../platform/files/scratch-directory.ts";
import type { Logger } from "../platform/logger.ts";
import { systemRandom as random } from "../platform/random.ts";
import type { ServiceManager } from "../platform/service-manager.ts";
import type { AccessTokens } from "../security/access-tokens.ts";
import type { ClusterKeys } from "../security/keys/cluster-keys.ts";
import type { NodeCertificate } from "../tls/node-certificate.ts";
import { apiCertificate } from "./api-certificate.ts";
import type { LiveSettings } from "./live-settings.ts";

/** What serves others, once the node takes part in its cluster. Each ends before those above it. A new one is one line here. */
export const SERVICES: readonly ((node: RunningNode) => Promise<Service | null>)[] = [
  followFleet,
  serveApi,
  serveEtcd,
  runFailover,
  runKubernetes,
  retireKubernetes,
  makeBackups,
];

/**
 * Every 5 s, the progress of an API server's 57 watches costs its idle box a quarter of its CPU. It needs that only once between two
 * compactions, which are five minutes apart. For a consistent list, it asks.
 */
const KUBERNETES_PROGRESS_MS = 60_000;

interface Service {
  /** As in "The API could not be closed cleanly." */
  readonly name: string;
  close(): Promise<void>;
}

/** What services are made of. */
export interface RunningNode {
  readonly settings: Settings;
  readonly live: LiveSettings;
  /** Null if no service manager has started this process. */
  readonly manager: ServiceManager | null;
  readonly logger: Logger;
  readonly data: DataDirectory;
  readonly directory: NodeDirectory;
  /** Null: nothing is sealed. */
  readonly keys: ClusterKeys | null;
  readonly certificate: NodeCertificate | null;
  readonly bus: Bus;
  readonly discovery: Discovery;
  readonly membership: Membership;
  readonly observer: Observer;
  readonly access: AccessTokens;
  readonly scratch: ScratchDirectory;
  readonly kubernetesMode: KubernetesMode;
  /** Null until they run. */
  api: ApiServer | null;
  etcd: EtcdServer | null;
  backups: ScheduledBackups | null;
  fleet: FleetSite | null;
  failover: Failover | null;
  kubernetes: KubernetesBox | null;
}

/** What the operator of many sites wants of this one. */
async function followFleet(node: RunningNode): Promise<Service> {
  const { settings, live, data, directory, membership, logger } = node;
  const fleet = new FleetSite({
    ...{ objects: membership.objects, clusterId: () => data.clusterId, nodeName: settings.name },
    apply: (wanted) => live.follow(Object.fromEntries(wanted), directory),
    overridden: () => live.overridden,
    appDirectory: settings.appDirectory,
    siteFile: settings.siteFile,
    keepaliveS: () => settings.fleetKeepaliveS,
    ...{ clock, random, logger },
  });
  node.fleet = fleet;
  return { name: "fleet connection", close: () => fleet.close() };
}

async function serveEtcd(node: RunningNode): Promise<Service | null> {
  const { settings, certificate, membership, logger } = node;
  const { etcd: listen } = settings;
  const isDatastore = node.kubernetesMode === "on" && settings.kubernetesDatastore.length === 0;
  const socketPath = settings.etcdSocket ?? (isDatastore ? ETCD_SOCKET : null);
  if (listen === null && socketPath === null) return null;
  const { startEtcdServer } = await import("../etcd/start-etcd-server.ts");
  const tls = certificate && {
    node: certificate,
    certificate: apiCertificate({ ...settings, httpsCert: null, httpsKey: null }, certificate),
  };
  const status = () => membership.status();
  const server = await startEtcdServer({
    ...{ listen, socketPath, tls, kv: membership.kv, status, clock, random, logger },
    ...{ database: membership.database, scratch: node.scratch },
    ...(isDatastore && { progressMs: KUBERNETES_PROGRESS_MS }),
  });
  node.etcd = server;
  logger.log("info", "Serving the etcd API.", { url: server.url, socket: socketPath });
  return { name: "etcd API", close: () => server.close() };
}

async function runFailover(node: RunningNode): Promise<Service | null> {
  const { settings, data, membership, kubernetesMode: mode } = node;
  if (settings.siteAddress === null && (mode === "off" || mode === "absent")) return null;
  const { Failover } = await import("../failover/failover.ts");
  const failover = new Failover({
    ...{ ...node, nodeId: data.identity.nodeId, objects: membership.objects, clock },
    clusterId: () => data.clusterId,
    status: () => membership.status(),
    kubernetes: () => node.kubernetes,
  });
  node.failover = failover;
  return { name: "failover", close: () => failover.close() };
}

async function runKubernetes(node: RunningNode): Promise<Service | null> {
  const { data, membership, discovery, api, failover } = node;
  if (node.kubernetesMode !== "on" || api === null || failover === null) return null;
  const { KubernetesBox } = await import("../kubernetes/node/kubernetes-box.ts");
  const box = new KubernetesBox({
    ...{
      ...node,
      identity: data.identity,
      objects: membership.objects,
      serveSql: api.openNetwork,
      failover,
      clock,
    },
    clusterId: () => data.clusterId,
    status: () => membership.status(),
    announceName: (name) => discovery.announceName(name),
  });
  node.kubernetes = box;
  return { name: "Kubernetes supervisor", close: () => box.close() };
}

async function retireKubernetes(node: RunningNode): Promise<Service | null> {
  if (node.manager === null || (node.kubernetesMode !== "off" && node.kubernetesMode !== "vote")) return null;
  const { retireBox } = await import("../kubernetes/node/retire-box.ts");
  const { data, membership, logger } = node;
  const stopping = new AbortController();
  void retireBox(
    { nodeId: data.identity.nodeId, objects: membership.objects, clock, logger },
    stopping.signal,
  );
  return { name: "Kubernetes cleanup", close: async () => stopping.abort() };
}

async function serveApi(node: RunningNode): Promise<Service> {
  const { settings, live, certificate, membership, observer, access, logger } = node;
  const api = await startApiServer({
    listen: settings.http,
    socketPath: settings.socket,
    network: settings.https && { listen: settings.https, certificate: apiCertificate(settings, certificate) },
    ...{ access, observer, fleet: node.fleet, logger, clock },
    loopbackRank: settings.httpTokens === "on" ? "anyone" : settings.httpAdmin === "on" ? "local" : "writer",
    origins: settings.httpOrigins,
    identity: node.data.identity.privateKey,
    isEtcdOpen: settings.etcd !== null && isLoopbackHost(settings.etcd.host),
    sql: observer.timed(membership.sql),
    objects: membership.objects,
    database: membership.database,
    scratch: node.scratch,
    control: membership,
    status: () => membership.status(),
    kubernetes: () => node.kubernetes?.report ?? null,
    failover: () => node.failover?.report ?? null,
    score: () => membership.score(),
    limits: settings,
    settings: () => live.describe(),
  });
  node.api = api;
  return { name: "API", close: () => api.close() };
}

async function makeBackups(node: RunningNode): Promise<Service | null> {
  const { settings, membership, logger } = node;
  const { backupDirectory: directory, cluster, name } = settings;
  if (directory === null) return null;
  const { ScheduledBackups } = await import("../membership/lifecycle/scheduled-backups.ts");
  const backups = new ScheduledBackups({
    ...{ database: membership.database, directory, schedule: settings, clock, logger },
    prefix: `${cluster}-${name}`,
  });
  node.backups = backups;
  return { name: "scheduled backups", close: async () => backups.stop() };
}
