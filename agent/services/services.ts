import { generateKeyPairSync } from "node:crypto";
import { readFile } from "node:fs/promises";
import { hostname, networkInterfaces } from "node:os";
import { join } from "node:path";
import { Observer } from "../core/api/observer.ts";
import { type ApiServer, startApiServer } from "../core/api/start-api-server.ts";
import { isLoopbackHost } from "../core/config/setting-kind.ts";
import type { KubernetesMode, Settings } from "../core/config/settings.ts";
import type { ObjectsService } from "../core/datastore/objects-service.ts";
import type { StreamService } from "../core/datastore/stream-service.ts";
import type { Membership } from "../core/membership/lifecycle/membership.ts";
import { reserveBytes } from "../core/replica/disk-state.ts";
import { AccessTokens } from "../core/security/access-tokens.ts";
import type { AgentContext } from "../core/startup/agent-context.ts";
import type { MeasuredBox, Network, OwnData } from "../core/startup/core.ts";
import type { AgentStatus } from "../core/status/agent-status.ts";
import { Journal } from "../core/status/journal.ts";
import { findLags, handleLagRequests, nodeSummaries } from "../core/status/node-summaries.ts";
import type { Service } from "../core/status/service.ts";
import type { NodeCertificate } from "../core/tls/node-certificate.ts";
import type { CertificatePair } from "../core/tls/sign-certificate.ts";
import { sizeOnDisk } from "../platform/files/directory.ts";
import { ScratchDirectory } from "../platform/files/scratch-directory.ts";
import { TrivetError } from "../platform/trivet-error.ts";
import { ScheduledBackups } from "./backup/scheduled-backups.ts";
import { ClusterStream } from "./cluster-stream.ts";
import { ClusterTimeZone } from "./cluster-time-zone.ts";
import { DEVICES } from "./devices/brokers.ts";
import type { DeviceBroker } from "./devices/device-broker.ts";
import { Sweeper } from "./devices/sweeper.ts";
import type { Failover } from "./failover/failover.ts";
import { FleetService } from "./fleet/site/fleet-service.ts";
import type { FleetSiteOptions } from "./fleet/site/fleet-site.ts";
import { ETCD_SOCKET, findKubernetesMode } from "./kubernetes/installation.ts";
import type { KubernetesBox } from "./kubernetes/node/kubernetes-box.ts";
import { Maintenance } from "./maintenance.ts";
import { UpdateService } from "./update/update-service.ts";

/**
 * The interval of watch progress notifications for Kubernetes. An API server has 57 watches, and notifying them every 5 s would cost an
 * idle box a quarter of its CPU. The server needs only one notification per five-minute compaction interval. For a consistent list, it
 * requests a notification itself.
 */
const KUBERNETES_PROGRESS_MS = 60_000;

const SETTING_POLL_MS = 10_000;

interface CoreParts extends AgentContext, OwnData, Network, MeasuredBox {
  readonly membership: Membership;
}

/** Everything that a service may need. A service's own options type declares only the fields it uses. Each service gets its own scope. */
interface ServiceContext extends CoreParts {
  readonly nodeId: string;
  readonly clusterId: () => string | null;
  readonly status: () => AgentStatus;
  readonly objects: ObjectsService;
  readonly stream: StreamService;
  readonly access: AccessTokens;
  readonly scratch: ScratchDirectory;
  readonly kubernetesMode: KubernetesMode;
}

/**
 * Starts the services in order. They are closed in the opposite order. A service that this box does not use is null, and its code is not
 * loaded. Each service's name is its key in the node's presence and in `/status`.
 */
export async function startServices(core: CoreParts): Promise<void> {
  const node = await contextFor(core);
  const add = async <Started extends Service | null>(
    name: string,
    start: (context: ServiceContext) => Started | Promise<Started>,
  ): Promise<Started> => {
    const service = await start({ ...node, scope: node.scope.child() });
    if (service !== null) node.services.add(name, service);
    return service;
  };
  const updates = await add("update", installUpdates);
  const backups: (ScheduledBackups | null)[] = [];
  const backupMs = (): number => Math.max(0, ...backups.map((each) => each?.newestMs ?? 0));
  let acceptTunnel: ApiServer["acceptTunnel"] = (socket) => socket.destroy();
  const fleet = await add("fleet", (context) =>
    followFleet(context, updates, { backupMs, serveApi: (...tunnel) => acceptTunnel(...tunnel) }),
  );
  const api = await add("api", serveApi);
  acceptTunnel = api.acceptTunnel;
  await add("maintenance", (context) => new Maintenance(context));
  await add("etcd", serveEtcd);
  const failover = await add("failover", runFailover);
  const broker = await add(DEVICES, (context) => serveDevices(context, fleet));
  await add("sweeper", (context) => new Sweeper({ ...context, broker }));
  // Kubernetes reserves the ports that the agent listens on by now, so every service with a listener belongs above this line.
  updates.kubernetes = await add("kubernetes", (context) => runKubernetes(context, api, failover, updates));
  await add("kubernetes cleanup", retireKubernetes);
  backups.push(await add("backups", makeBackups));
  await add("stream", (context) => new ClusterStream(context));
  // The fleet may set `backup-to` at any time, so poll the setting and start the offsite backups once it appears.
  const awaitingSetting = node.scope.child();
  awaitingSetting.every(SETTING_POLL_MS, async () => {
    if (node.settings.backupTo === null) return;
    backups.push(await add("offsite backups", (context) => uploadBackups(context, fleet)));
    void awaitingSetting.close();
  });
  node.services.add("time zone", new ClusterTimeZone(node));
}

async function contextFor(core: CoreParts): Promise<ServiceContext> {
  const { settings, data, membership } = core;
  const clusterId = (): string | null => data.clusterId;
  return {
    ...core,
    nodeId: data.identity.nodeId,
    clusterId,
    access: new AccessTokens({ ...core, scope: core.scope.child(), objects: membership.objects, clusterId }),
    status: () => membership.status(),
    objects: membership.objects,
    stream: membership.stream,
    kubernetesMode: await findKubernetesMode(core),
    scratch: await ScratchDirectory.open(
      join(data.path, "scratch"),
      reserveBytes(settings.diskWatermarkBytes),
    ),
  };
}

function installUpdates(node: ServiceContext): UpdateService {
  const { data, membership } = node;
  return new UpdateService({ ...node, dataPath: data.path, database: membership.database });
}

function followFleet(
  node: ServiceContext,
  updates: UpdateService,
  { backupMs, serveApi }: Pick<FleetSiteOptions, "backupMs" | "serveApi">,
): FleetService {
  const { settings, live, manager, access, membership, keys } = node;
  return new FleetService({
    ...node,
    serveApi,
    connectKubernetes: async ({ who, role }) => {
      if (updates.kubernetes !== null) return updates.kubernetes.connectAs(who, role);
      throw new TrivetError(
        "kubernetes-api",
        `${settings.name} does not run Kubernetes. Try another box with --node.`,
      );
    },
    remoteAccess: settings.remoteAccess,
    tunnelBytesPerS: () => settings.tunnelBytesPerS,
    clusterKeyId: () => keys.idInUse,
    backupMs,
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
    names: () => membership.names,
  });
}

async function serveApi(node: ServiceContext): Promise<ApiServer & Service> {
  const { settings, live, certificate, membership } = node;
  const observer = observeNode(node);
  const api = await startApiServer({
    ...node,
    listen: settings.http,
    socketPath: settings.socket,
    network: settings.https && { listen: settings.https, certificate: apiCertificate(settings, certificate) },
    observer,
    loopbackRole: settings.httpTokens === "on" ? "anyone" : settings.httpAdmin === "on" ? "local" : "writer",
    origins: settings.httpOrigins,
    identity: node.data.identity.privateKey,
    isEtcdOpen: settings.etcd !== null && isLoopbackHost(settings.etcd.host),
    sql: observer.timed(membership.sql),
    database: membership.database,
    control: membership,
    fullStatus: () => membership.fullStatus(),
    score: () => membership.score(),
    limits: settings,
    settings: () => live.describe(),
  });
  return { ...api, urls: { api: api.url, https: api.networkUrl } };
}

async function serveEtcd(node: ServiceContext): Promise<Service | null> {
  const { settings, certificate, membership, logger } = node;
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
    ...node,
    listen,
    socketPath,
    tls,
    kv: membership.kv,
    database: membership.database,
    ...(isDatastore && { progressMs: KUBERNETES_PROGRESS_MS }),
  });
  logger.log("info", "Serving the etcd API.", { url: server.urls.etcd, socket: socketPath });
  return server;
}

async function serveDevices(node: ServiceContext, fleet: FleetService): Promise<DeviceBroker | null> {
  const { settings, certificate } = node;
  if (settings.deviceMqtt === null) return null;
  const { DeviceBroker } = await import("./devices/device-broker.ts");
  return DeviceBroker.start({
    ...node,
    listen: settings.deviceMqtt,
    certificate: apiCertificate(settings, certificate),
    sentTopics: () => fleet.sentTopics,
  });
}

async function runFailover(node: ServiceContext): Promise<Failover | null> {
  const { settings, kubernetesMode: mode } = node;
  if (settings.siteAddress === null && (mode === "off" || mode === "absent")) return null;
  const { Failover } = await import("./failover/failover.ts");
  return new Failover(node);
}

async function runKubernetes(
  node: ServiceContext,
  api: ApiServer,
  failover: Failover | null,
  updates: UpdateService,
): Promise<KubernetesBox | null> {
  if (node.kubernetesMode !== "on" || failover === null) return null;
  const { KubernetesBox } = await import("./kubernetes/node/kubernetes-box.ts");
  const box = await KubernetesBox.start({
    ...node,
    identity: node.data.identity,
    failover,
    isCordoned: () => updates.isCordoned,
    serveSql: api.openNetwork,
    announceName: (name) => node.discovery.announceName(name),
  });
  failover.attach(box);
  return box;
}

async function retireKubernetes(node: ServiceContext): Promise<null> {
  if (node.manager === null || (node.kubernetesMode !== "off" && node.kubernetesMode !== "vote")) return null;
  const { retireBox } = await import("./kubernetes/node/retire-box.ts");
  node.scope.spawn(retireBox(node));
  return null;
}

async function makeBackups(node: ServiceContext): Promise<ScheduledBackups | null> {
  const { settings, membership } = node;
  const { backupDirectory: directory, cluster, name } = settings;
  if (directory === null) return null;
  const { DirectoryTarget } = await import("./backup/directory-target.ts");
  const prefix = `${cluster}-${name}`;
  const target = new DirectoryTarget({ ...node, database: membership.database, directory, prefix });
  return new ScheduledBackups({ ...node, target });
}

async function uploadBackups(node: ServiceContext, fleet: FleetService): Promise<ScheduledBackups> {
  const { BucketTarget } = await import("./backup/bucket-target.ts");
  const target = new BucketTarget({ ...node, database: node.membership.database, proxy: () => fleet.proxy });
  return new ScheduledBackups({ ...node, target });
}

/** The entries of the data directory that grow. */
const FILES = ["app.db", "app.db-wal", "state.db", "state.db-wal", "raft"] as const;

/** Collects the data for `/metrics` and the dashboard. */
function observeNode(node: ServiceContext): Observer {
  const { membership, scoreCard, data, bus, diskWatch, services, scope, clock, status } = node;
  const journal = new Journal(clock);
  services.add("journal", journal);
  handleLagRequests(bus, status);
  return new Observer({
    status,
    fullStatus: () => membership.fullStatus(),
    score: () => membership.score(),
    nodes: async () => {
      const lags = await findLags(bus, status());
      const recorded = membership.names.size > 0 ? new Set(membership.names.keys()) : null;
      return nodeSummaries(status(), bus.peers(), scoreCard.note, lags, recorded);
    },
    journal,
    bus: () => ({ ...bus.counters() }),
    disk: async () => {
      const freeBytes = await diskWatch.poll();
      // `poll` times out with null if the disk hangs. `sizesIn` has no timeout, so skip it in that case.
      return { freeBytes, files: freeBytes === null ? {} : await sizesIn(data.path) };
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

/**
 * Returns a function that resolves with the API's current certificate. It comes from the files named in the settings, or is issued by the
 * cluster's CA for this machine's names and addresses.
 */
function apiCertificate(
  { httpsCert, httpsKey, name, siteAddress }: Settings,
  node: NodeCertificate,
): () => Promise<CertificatePair> {
  if (httpsCert !== null && httpsKey !== null)
    return async () => ({
      cert: await readFile(httpsCert, "latin1"),
      key: await readFile(httpsKey, "latin1"),
    });
  // Use a separate key, because browsers do not support the node's Ed25519 key.
  const { privateKey, publicKey } = generateKeyPairSync("ec", { namedCurve: "prime256v1" });
  const key = privateKey.export({ type: "pkcs8", format: "pem" }).toString();
  let [cert, certified] = ["", ""];
  return async () => {
    const host = hostname();
    const addresses = [
      siteAddress ?? [],
      Object.values(networkInterfaces()).flatMap((each) => each ?? []),
    ].flat();
    const names = [name, host, `${host}.local`, "localhost", ...addresses.map(({ address }) => address)];
    // Reissue the certificate when the names change. Also do so when the node's own certificate changes, since the CA may be new too.
    const wanted = [node.credentials.cert, ...names].join();
    if (wanted !== certified) cert = node.certify(publicKey, [...new Set(names)]);
    certified = wanted;
    return { cert, key };
  };
}
