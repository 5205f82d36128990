import { readFile } from "node:fs/promises";
import { join } from "node:path";
import { Observer } from "../core/api/observer.ts";
import { type ApiServer, startApiServer } from "../core/api/start-api-server.ts";
import { isLoopbackHost } from "../core/config/setting-kind.ts";
import type { KubernetesMode } from "../core/config/settings.ts";
import { ClusterNodes } from "../core/membership/controller/cluster-nodes.ts";
import { reserveBytes } from "../core/replica/disk-state.ts";
import { AccessTokens } from "../core/security/access-tokens.ts";
import type { AgentContext } from "../core/startup/agent-context.ts";
import type { Cluster, MeasuredBox, Network, OwnData } from "../core/startup/core.ts";
import type { AgentStatus } from "../core/status/agent-status.ts";
import { findDiskFaults } from "../core/status/disk-faults.ts";
import { Journal } from "../core/status/journal.ts";
import { findLags, handleLagRequests, nodeSummaries } from "../core/status/node-summaries.ts";
import type { Service } from "../core/status/service.ts";
import { type Context, childContext } from "../platform/async/context.ts";
import { sizeOnDisk } from "../platform/files/directory.ts";
import { ScratchDirectory } from "../platform/files/scratch-directory.ts";
import { TrivetError } from "../platform/trivet-error.ts";
import type { DirectoryBackups } from "./backup/directory-backups.ts";
import type { SiteBackups } from "./backup/site/site-backups.ts";
import { UnsavedCopy } from "./backup/unsaved-copy.ts";
import { addBoxMetrics } from "./box-metrics.ts";
import { ClusterStream } from "./cluster-stream.ts";
import { ClusterTimeZone } from "./cluster-time-zone.ts";
import { DEVICES } from "./devices/brokers.ts";
import type { DeviceBroker } from "./devices/device-broker.ts";
import { Sweeper } from "./devices/sweeper.ts";
import type { Failover } from "./failover/failover.ts";
import { FleetService } from "./fleet/fleet-service.ts";
import { ETCD_SOCKET, findKubernetesMode } from "./kubernetes/installation.ts";
import type { KubernetesBox } from "./kubernetes/node/kubernetes-box.ts";
import { LogService } from "./logs/log-service.ts";
import { Maintenance } from "./maintenance.ts";
import { apiCertificate, deviceCertificates } from "./server-certificates.ts";
import { UpdateService } from "./update/update-service.ts";

/**
 * The interval of watch progress notifications for Kubernetes. An API server has 57 watches, and notifying them every 5 s would cost an
 * idle box a quarter of its CPU. The server needs only one notification per five-minute compaction interval. For a consistent list, it
 * requests a notification itself.
 */
const KUBERNETES_PROGRESS_MS = 60_000;

const REPOSITORY_POLL_MS = 1_000;

interface Core {
  readonly agent: AgentContext;
  readonly own: OwnData;
  readonly network: Network;
  readonly box: MeasuredBox;
  readonly cluster: Cluster;
}

/** The core, and what several services share. Only the functions of this file see it, and they name what they give to each service. */
interface Node extends Core {
  readonly nodeId: string;
  readonly clusterId: () => string | null;
  readonly status: () => AgentStatus;
  readonly access: AccessTokens;
  readonly scratch: ScratchDirectory;
  readonly kubernetesMode: KubernetesMode;
}

/**
 * A dependency on a service that may start after its user. It returns null until then, and for good if this box does not run that service.
 * No order avoids this, because the fleet, Kubernetes and the backups each need the other two.
 */
type StartedLater<Started> = () => Started | null;

/**
 * Starts the services in order. They are closed in the opposite order. A service that this box does not use is null, and its code is not
 * loaded. Each service's name is its key in the node's presence and in `/status`.
 */
export async function startServices(core: Core): Promise<void> {
  const node = await openShared(core);
  const { settings, live, services, scope, logger } = core.agent;
  const add = async <Started extends Service | null>(
    name: string,
    start: (context: Context) => Started | Promise<Started>,
  ): Promise<Started> => {
    const service = await start(childContext(core.agent));
    if (service !== null) services.add(name, service);
    return service;
  };
  /** For a service that compares the time of day with the timestamps of writes, or acts for the whole cluster. */
  const onClusterTime = (context: Context): Context => ({
    ...context,
    clock: node.cluster.membership.clusterClock,
  });
  // Each of these is needed by a service that starts before it. That one gets a `StartedLater`.
  let api: ApiServer | null = null;
  let kubernetes: KubernetesBox | null = null;
  let backups: SiteBackups | null = null;
  let directoryBackups: DirectoryBackups | null = null;

  const updates = await add("update", (context) =>
    installUpdates(context, node, { kubernetes: () => kubernetes }),
  );
  const fleet = await add("fleet", (context) =>
    followFleet(context, node, {
      updates,
      api: () => api,
      kubernetes: () => kubernetes,
      backups: () => backups,
      directoryBackups: () => directoryBackups,
    }),
  );
  const server = await add("api", (context) => serveApi(context, node));
  api = server;
  await add("maintenance", (context) => serveMaintenance(context, node));
  await add("logs", (context) => serveLogs(context, node, fleet));
  await add("etcd", (context) => serveEtcd(onClusterTime(context), node));
  const failover = await add("failover", (context) =>
    runFailover(context, node, { kubernetes: () => kubernetes }),
  );
  const broker = await add(DEVICES, (context) => serveDevices(onClusterTime(context), node, fleet));
  await add("sweeper", (context) => sweepSessions(onClusterTime(context), node, broker));
  // Kubernetes reserves the ports that the agent listens on by now, so every service with a listener belongs above this line.
  kubernetes = await add("kubernetes", (context) =>
    runKubernetes(context, node, { api: server, failover, updates, fleet, backups: () => backups }),
  );
  await add("kubernetes cleanup", (context) => retireKubernetes(context, node));
  directoryBackups = await add("backup directory", (context) => writeBackups(onClusterTime(context), node));
  await add("replaced data", (context) => new UnsavedCopy(context.scope, node.own.data.path));
  const { objects, stream } = core.cluster.datastore;
  await add("stream", (context) => new ClusterStream({ ...context, settings, stream, status: node.status }));
  // The site may get a repository at any time, from its fleet.
  const awaitingRepository = scope.child();
  const startUploads = async (): Promise<void> => {
    if (settings.backupTo === null && !fleet.enrolment?.backups.url) return;
    backups = await add("backups", (context) =>
      uploadBackups(onClusterTime(context), node, { fleet, kubernetes: () => kubernetes }),
    );
    void awaitingRepository.close();
  };
  await awaitingRepository.every(REPOSITORY_POLL_MS, startUploads, "now").idle();
  const { scoreCard } = core.box;
  services.add("hardware", {
    nodeProblems: (name) => findDiskFaults(name, scoreCard.measures),
    metrics: (text) => addBoxMetrics(text, scoreCard.measures),
  });
  services.add("time zone", new ClusterTimeZone({ objects, live, logger }));
}

async function openShared(core: Core): Promise<Node> {
  const { settings, manager } = core.agent;
  const { data, directory } = core.own;
  const { membership, datastore } = core.cluster;
  const clusterId = (): string | null => data.clusterId;
  return {
    ...core,
    nodeId: data.identity.nodeId,
    clusterId,
    access: new AccessTokens({ ...childContext(core.agent), objects: datastore.objects, clusterId }),
    status: () => membership.status(),
    kubernetesMode: await findKubernetesMode({ settings, manager, directory }),
    scratch: await ScratchDirectory.open(
      join(data.path, "scratch"),
      reserveBytes(settings.diskWatermarkBytes),
    ),
  };
}

interface UpdateDependencies {
  /** Drains the box before an update. */
  readonly kubernetes: StartedLater<KubernetesBox>;
}

function installUpdates(context: Context, node: Node, { kubernetes }: UpdateDependencies): UpdateService {
  const { nodeId, clusterId, status } = node;
  const { settings, live, manager, services, restart } = node.agent;
  const { objects, database } = node.cluster.datastore;
  return new UpdateService({
    ...context,
    nodeId,
    clusterId,
    status,
    settings,
    live,
    manager,
    services,
    restart,
    objects,
    database,
    dataPath: node.own.data.path,
    bus: node.network.bus,
    scoreCard: node.box.scoreCard,
    kubernetes,
  });
}

interface FleetDependencies {
  /** Installs the software that the documents name. */
  readonly updates: UpdateService;
  /** Serves the operators' tunnels. */
  readonly api: StartedLater<ApiServer>;
  /** Runs the apps, serves tunnels, and locks out revoked people. */
  readonly kubernetes: StartedLater<KubernetesBox>;
  /** The site's report has the time of the newest backup of either kind. */
  readonly backups: StartedLater<SiteBackups>;
  readonly directoryBackups: StartedLater<DirectoryBackups>;
}

function followFleet(context: Context, node: Node, dependencies: FleetDependencies): FleetService {
  const { updates, api, kubernetes, backups, directoryBackups } = dependencies;
  const { nodeId, clusterId, access } = node;
  const { settings, live, manager } = node.agent;
  const { directory, keys } = node.own;
  const { membership, datastore, memberNames } = node.cluster;
  return new FleetService({
    ...context,
    nodeId,
    clusterId,
    directory,
    membership,
    access,
    clusterNodes: new ClusterNodes(datastore.objects),
    bus: node.network.bus,
    objects: datastore.objects,
    sql: datastore.sql,
    stream: datastore.stream,
    clusterClock: membership.clusterClock,
    serveApi: (socket, operator) => {
      const server = api();
      if (server === null) socket.destroy();
      else server.acceptTunnel(socket, operator);
    },
    connectKubernetes: async ({ who, role }) => {
      const box = kubernetes();
      if (box !== null) return box.connectAs(who, role);
      throw new TrivetError(
        "kubernetes-api",
        `${settings.name} does not run Kubernetes. Try another box with --node.`,
      );
    },
    onRevoked: () => kubernetes()?.reconcileSoon(),
    remoteAccess: settings.remoteAccess,
    tunnelBytesPerS: () => settings.tunnelBytesPerS,
    clusterKeyId: () => keys.idInUse,
    backupMs: () => Math.max(backups()?.newestMs ?? 0, directoryBackups()?.newestMs ?? 0),
    nodeName: settings.name,
    updates,
    apply: async (wanted) => {
      await live.follow(Object.fromEntries(wanted), manager !== null);
      return manager === null ? (live.pending?.names ?? []) : [];
    },
    defineTokens: (tokens) => access.define(tokens),
    overridden: () => live.overridden,
    appDirectory: settings.appDirectory,
    siteFile: settings.siteFile,
    keepaliveS: () => settings.fleetKeepaliveS,
    names: memberNames,
    loadApps: async (scope) => {
      const { SiteApps } = await import("./apps/site-apps.ts");
      return new SiteApps({
        ...context,
        scope,
        nodeId,
        clusterId,
        settings,
        access,
        dataPath: node.own.data.path,
        objects: datastore.objects,
        sql: datastore.sql,
        bus: node.network.bus,
        kubernetes,
      });
    },
  });
}

async function serveApi(context: Context, node: Node): Promise<ApiServer & Service> {
  const { status, access, scratch } = node;
  const { settings, live, services } = node.agent;
  const { certificate } = node.network;
  const { membership, datastore } = node.cluster;
  const observer = observeNode(context, node);
  const api = await startApiServer({
    ...context,
    listen: settings.http,
    socketPath: settings.socket,
    network: settings.https && { listen: settings.https, certificate: apiCertificate(settings, certificate) },
    loopbackRole: settings.httpTokens === "on" ? "anyone" : settings.httpAdmin === "on" ? "local" : "writer",
    origins: settings.httpOrigins,
    access,
    identity: node.own.data.identity.privateKey,
    isEtcdOpen: settings.etcd !== null && isLoopbackHost(settings.etcd.host),
    sql: observer.timed(datastore.sql),
    objects: datastore.objects,
    stream: datastore.stream,
    database: datastore.database,
    scratch,
    control: membership,
    services,
    observer,
    status,
    fullStatus: () => membership.fullStatus(),
    score: () => membership.score(),
    limits: settings,
    settings: () => live.describe(),
  });
  return { ...api, urls: { api: api.url, https: api.networkUrl } };
}

function serveMaintenance({ scope }: Context, { nodeId, agent, own, network }: Node): Maintenance {
  const { settings, manager, restart } = agent;
  return new Maintenance({
    scope,
    nodeId,
    settings,
    manager,
    restart,
    data: own.data,
    bus: network.bus,
  });
}

function serveLogs({ scope, clock }: Context, node: Node, fleet: FleetService): LogService {
  const { nodeId, agent, network, cluster, kubernetesMode } = node;
  return new LogService({
    scope,
    clock,
    nodeId,
    name: agent.settings.name,
    logLines: agent.logLines,
    bus: network.bus,
    boxes: cluster.memberNames,
    hasKubernetes: kubernetesMode === "on",
    namespaceOf: (app) => fleet.apps?.namespaceOf(app) ?? null,
  });
}

async function serveEtcd(context: Context, node: Node): Promise<Service | null> {
  const { status, scratch } = node;
  const { settings } = node.agent;
  const { certificate } = node.network;
  const { kv, database } = node.cluster.datastore;
  const { etcd: listen } = settings;
  const isDatastore = node.kubernetesMode === "on" && settings.kubernetesDatastore.length === 0;
  const socketPath = settings.etcdSocket ?? (isDatastore ? ETCD_SOCKET : null);
  if (listen === null && socketPath === null) return null;
  const { startEtcdServer } = await import("./etcd/start-etcd-server.ts");
  const tls = {
    node: certificate,
    certificate: apiCertificate({ ...settings, httpsCert: null, httpsKey: null }, certificate),
  };
  const server = await startEtcdServer({
    ...context,
    listen,
    socketPath,
    tls,
    kv,
    database,
    status,
    scratch,
    ...(isDatastore && { progressMs: KUBERNETES_PROGRESS_MS }),
  });
  context.logger.log("info", "Serving the etcd API.", { url: server.urls.etcd, socket: socketPath });
  return server;
}

async function serveDevices(context: Context, node: Node, fleet: FleetService): Promise<DeviceBroker | null> {
  const { nodeId, clusterId, access } = node;
  const { settings } = node.agent;
  const { bus, certificate } = node.network;
  if (settings.deviceMqtt === null) return null;
  const { DeviceBroker } = await import("./devices/device-broker.ts");
  return DeviceBroker.start({
    ...context,
    nodeId,
    clusterId,
    access,
    settings,
    bus,
    stream: node.cluster.datastore.stream,
    listen: settings.deviceMqtt,
    certificates: deviceCertificates(settings, certificate),
    sentTopics: () => fleet.sentTopics,
  });
}

function sweepSessions(context: Context, node: Node, broker: DeviceBroker | null): Sweeper {
  const { clusterId, access, network, cluster } = node;
  return new Sweeper({
    ...context,
    clusterId,
    access,
    broker,
    bus: network.bus,
    stream: cluster.datastore.stream,
  });
}

interface FailoverDependencies {
  /** Has the pods that the lease covers. */
  readonly kubernetes: StartedLater<KubernetesBox>;
}

async function runFailover(
  context: Context,
  node: Node,
  { kubernetes }: FailoverDependencies,
): Promise<Failover | null> {
  const { nodeId, clusterId, status, kubernetesMode } = node;
  const { settings } = node.agent;
  if (settings.siteAddress === null && (kubernetesMode === "off" || kubernetesMode === "absent")) return null;
  const { Failover } = await import("./failover/failover.ts");
  return new Failover({
    ...context,
    nodeId,
    clusterId,
    status,
    settings,
    kubernetesMode,
    kubernetes,
    objects: node.cluster.datastore.objects,
    bus: node.network.bus,
  });
}

interface KubernetesDependencies {
  /** Serves SQL to the pods, and has the metrics to export. */
  readonly api: ApiServer;
  /** Has the lease that lets pods run. */
  readonly failover: Failover | null;
  /** Says when to keep pods off this box. */
  readonly updates: UpdateService;
  /** Has the site's credentials, and the revoked people. */
  readonly fleet: FleetService;
  /** Has the repository for the volumes' backups. */
  readonly backups: StartedLater<SiteBackups>;
}

async function runKubernetes(
  context: Context,
  node: Node,
  { api, failover, updates, fleet, backups }: KubernetesDependencies,
): Promise<KubernetesBox | null> {
  if (node.kubernetesMode !== "on" || failover === null) return null;
  const { nodeId, clusterId, status } = node;
  const { data, directory, keys } = node.own;
  const { bus, discovery } = node.network;
  const { KubernetesBox } = await import("./kubernetes/node/kubernetes-box.ts");
  return KubernetesBox.start({
    ...context,
    nodeId,
    clusterId,
    status,
    settings: node.agent.settings,
    identity: data.identity,
    directory,
    keys,
    bus,
    objects: node.cluster.datastore.objects,
    kv: node.cluster.datastore.kv,
    failover,
    isCordoned: () => updates.isCordoned,
    isUpdating: () => updates.holdsLock,
    serveSql: api.openNetwork,
    readMetrics: api.readMetrics,
    enrolment: () => fleet.enrolment,
    revokedPeople: () => fleet.revokedPeople,
    backups: () => (backups()?.hasRepository ? backups() : null),
    announceName: (name) => discovery.announceName(name),
  });
}

async function retireKubernetes(
  context: Context,
  { nodeId, kubernetesMode, agent, cluster }: Node,
): Promise<null> {
  if (agent.manager === null || (kubernetesMode !== "off" && kubernetesMode !== "vote")) return null;
  const { retireBox } = await import("./kubernetes/node/retire-box.ts");
  context.scope.spawn(retireBox({ ...context, nodeId, objects: cluster.datastore.objects }));
  return null;
}

async function writeBackups(context: Context, node: Node): Promise<DirectoryBackups | null> {
  const { settings } = node.agent;
  const { database, objects } = node.cluster.datastore;
  const { clusterId } = node;
  const { backupDirectory: directory, cluster, name } = settings;
  if (directory === null) return null;
  const { DirectoryBackups } = await import("./backup/directory-backups.ts");
  return new DirectoryBackups({
    ...context,
    settings,
    database,
    objects,
    clusterId,
    directory,
    prefix: `${cluster}-${name}`,
  });
}

interface BackupDependencies {
  /** Has the credentials for the repository, and the apps' namespaces. */
  readonly fleet: FleetService;
  /** Has the objects and volumes to back up and to restore. */
  readonly kubernetes: () => KubernetesBox | null;
}

async function uploadBackups(
  context: Context,
  node: Node,
  { fleet, kubernetes }: BackupDependencies,
): Promise<SiteBackups> {
  const { nodeId, clusterId, status, scratch } = node;
  const { data } = node.own;
  const { database, objects } = node.cluster.datastore;
  const { SiteBackups } = await import("./backup/site/site-backups.ts");
  return new SiteBackups({
    ...context,
    nodeId,
    clusterId,
    status,
    scratch,
    database,
    objects,
    settings: node.agent.settings,
    bus: node.network.bus,
    path: join(data.path, "restic"),
    epoch: () => data.epoch,
    enrolment: () => fleet.enrolment,
    isRecoveringFromTheft: () => fleet.isRecoveringFromTheft,
    keptKeys: () => node.agent.services.keptKeys(),
    kubernetes: () => kubernetes()?.saved ?? null,
    volumes: () => kubernetes()?.volumes ?? null,
    namespaceOf: (app) => fleet.apps?.namespaceOf(app) ?? null,
  });
}

/** The entries of the data directory that grow. */
const FILES = ["app.db", "app.db-wal", "state.db", "state.db-wal", "raft"] as const;

/** Collects the data for `/metrics` and the dashboard. */
function observeNode({ scope, clock }: Context, node: Node): Observer {
  const { status } = node;
  const { services } = node.agent;
  const { bus } = node.network;
  const { scoreCard, diskWatch } = node.box;
  const { membership, memberNames } = node.cluster;
  const journal = new Journal(clock);
  services.add("journal", journal);
  handleLagRequests(bus, status);
  return new Observer({
    status,
    fullStatus: () => membership.fullStatus(),
    score: () => membership.score(),
    nodes: async () => {
      const lags = await findLags(bus, status());
      const recorded = memberNames().size > 0 ? new Set(memberNames().keys()) : null;
      return nodeSummaries(status(), bus.peers(), scoreCard.note, lags, recorded);
    },
    journal,
    bus: () => ({ ...bus.counters() }),
    disk: async () => {
      const freeBytes = await diskWatch.poll();
      // `poll` times out with null if the disk hangs. `sizesIn` has no timeout, so skip it in that case.
      return { freeBytes, files: freeBytes === null ? {} : await sizesIn(node.own.data.path) };
    },
    services,
    // Read the page for each request instead of keeping it in memory, since most agents never serve it.
    page: () => readFile(new URL("./dashboard.html.gz", import.meta.url)),
    scope,
    clock,
  });
}

async function sizesIn(dataPath: string): Promise<Readonly<Record<string, number>>> {
  const sizes = FILES.map(async (file) => [file, await sizeOnDisk(join(dataPath, file)).catch(() => 0)]);
  return Object.fromEntries(await Promise.all(sizes));
}
