import { realpath } from "node:fs/promises";
import { networkInterfaces } from "node:os";
import { join } from "node:path";
import { childContext } from "../../platform/async/context.ts";
import { diskSpaceAt } from "../../platform/files/disk-space.ts";
import { NodeDirectory } from "../../platform/files/node-directory.ts";
import { systemFilesAt } from "../../platform/files/system-files.ts";
import { isClockSynchronized } from "../../platform/process/clock-sync.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import { VERSION } from "../../platform/version.ts";
import { Bus } from "../bus/bus.ts";
import { keepaliveSFor, limitsForElections, limitsForHeartbeats } from "../bus/bus-limits.ts";
import { RemoteError } from "../bus/requests/request-client.ts";
import { isLoopbackHost, plainName } from "../config/setting-kind.ts";
import { clusterDatabase } from "../datastore/services/cluster-database.ts";
import { createServices, type DataServices } from "../datastore/services/services.ts";
import type { DatabaseService } from "../datastore/sql-service.ts";
import { Discovery } from "../discovery/discovery.ts";
import { servedNetworks } from "../discovery/served-networks.ts";
import { isOtherThan } from "../membership/cluster-merge.ts";
import { watchClusterNodes } from "../membership/controller/cluster-nodes.ts";
import { maybeFollowToken } from "../membership/controller/end-cluster.ts";
import { DataDirectory } from "../membership/data/data-directory.ts";
import { Membership } from "../membership/lifecycle/membership.ts";
import { INTERNAL_KINDS } from "../membership/own-kinds.ts";
import { announcedResources } from "../membership/presence.ts";
import { SyncTimes } from "../placement/measure/disk-latency.ts";
import { systemHardware } from "../placement/measure/hardware.ts";
import { Meter, type Neighbours } from "../placement/measure/meter.ts";
import { ScoreCard } from "../placement/score-note.ts";
import { DiskWatch } from "../replica/disk-state.ts";
import { ClusterKeys } from "../security/keys/cluster-keys.ts";
import { fetchKeysWithToken } from "../security/keys/key-fetcher.ts";
import { NodeCertificate } from "../tls/node-certificate.ts";
import { TlsClient } from "../tls/tls-client.ts";
import type { AgentContext } from "./agent-context.ts";
import { NodeStorage } from "./node-storage.ts";

export interface OwnData {
  readonly data: DataDirectory;
  readonly storage: NodeStorage;
  readonly syncTimes: SyncTimes;
  readonly directory: NodeDirectory;
  readonly keys: ClusterKeys;
}

/** Opens this node's identity, its databases and the cluster's keys. With a join token, it may wait for another node to send the keys. */
export async function openData(agent: AgentContext): Promise<OwnData> {
  const { settings, clusterKey, siteAuthorities, token, scope, clock, random, logger, signal } = agent;
  const data = await DataDirectory.open(settings.data, random, clock);
  scope.defer(() => data.close());
  const syncTimes = new SyncTimes(clock);
  const storage = new NodeStorage({ data, syncTimes, clock, logger });
  scope.defer(() => storage.close());
  if (token !== null) await maybeFollowToken({ scope, clock, random, logger, token, data, storage });
  await data.bindTo(settings.cluster);
  const { privateKey: identity } = data.identity;
  const directory = await NodeDirectory.open(data.path);
  const hasToken = token !== null;
  const known = await ClusterKeys.open({ directory, identity, fileKey: clusterKey, hasToken });
  const own = { data, storage, syncTimes, directory };
  // Skip the token if this node has keys and its cluster has other members. The node first asks them for newer keys (`fetchMissedKeys`).
  if (!hasToken || (!known.isProvisional && data.hasOtherMembers)) return { ...own, keys: known };
  const tls = new TlsClient({ certificate: null, siteAuthorities });
  const keys = await fetchKeysWithToken({
    clock,
    logger,
    signal,
    identity,
    directory,
    tls,
    token,
    known,
    brokers: settings.peers,
    isOther: (clusterId) => data.clusterId === null || isOtherThan(data.clusterId, clusterId),
  });
  return { ...own, keys };
}

/** Limits the size of `nodeNames`, which never forgets a node. */
const NODE_NAMES_MAX = 1_000;

export interface Network {
  readonly certificate: NodeCertificate;
  readonly bus: Bus;
  readonly discovery: Discovery;
}

/** Starts this node's broker, and connects to the other nodes. */
export async function openNetwork(agent: AgentContext, { data, directory, keys }: OwnData): Promise<Network> {
  const { settings, siteAuthorities, nodeNames, scope } = agent;
  const { cluster, mqtt: listen, peers } = settings;
  const { nodeId, privateKey: identity } = data.identity;
  const lifeMs = 1_000 * settings.certificateLifeS;
  const certificate = new NodeCertificate({
    privateKey: identity,
    cluster,
    ring: keys.ring,
    scope: scope.child(),
    lifeMs,
  });
  const bus = await Bus.open({
    ...childContext(agent),
    cluster,
    nodeId,
    listen,
    epoch: data.epoch,
    keepEpoch: (epoch) => data.takeEpoch(epoch),
    seeds: peers.map(({ url }) => url),
    logins: new Map(peers.flatMap(({ url, login }) => (login === null ? [] : [[url, login]]))),
    identity,
    ring: keys.ring,
    members: () => keys.trusted,
    certificate,
    tls: new TlsClient({ certificate, siteAuthorities }),
    limits: {
      ...limitsForHeartbeats(settings.heartbeatMs),
      ...limitsForElections(settings.electionTimeoutMsMax),
      keepaliveS: keepaliveSFor(settings.idleHeartbeatMs),
    },
  });
  bus.onPeer(({ nodeId, peer }) => {
    const name = plainName.parse(peer.presence?.name);
    if (name !== undefined && nodeNames.size < NODE_NAMES_MAX) nodeNames.set(nodeId, name);
  });
  const { discovery: mode } = settings;
  const discovery = await Discovery.open({ ...childContext(agent), mode, directory, nodeId, cluster, bus });
  return { certificate, bus, discovery };
}

/** The meter's folder in the data directory. */
const DIRECTORY = "measure";

export interface MeasuredBox {
  readonly diskWatch: DiskWatch;
  readonly scoreCard: ScoreCard;
}

/** Starts to watch the free space, and to measure this box for its score. */
export async function measureBox(
  agent: AgentContext,
  { data, syncTimes }: OwnData,
  { bus }: Network,
): Promise<MeasuredBox> {
  const { settings, clock, hasCrashed } = agent;
  const watermarkBytes = settings.diskWatermarkBytes;
  const diskWatch = new DiskWatch({ ...childContext(agent), space: diskSpaceAt(data.path), watermarkBytes });
  await diskWatch.start();
  // The data directory of a system service may be a symbolic link. Resolve it, because the kernel lists mounts by their real paths.
  const dataPath = await realpath(data.path);
  const files = systemFilesAt("");
  const meter = new Meter({
    ...childContext(agent),
    hasCrashed,
    dataPath,
    syncTimes,
    files,
    hardware: systemHardware(clock, files),
    directory: () => NodeDirectory.open(join(dataPath, DIRECTORY)),
    freeBytes: () => diskWatch.freeBytes,
    neighbours: neighboursOn(bus),
  });
  meter.start();
  return { diskWatch, scoreCard: new ScoreCard({ measures: () => meter.measures, policy: settings, clock }) };
}

const METHOD = "echo";
/** The timeout of an echo request. A slower round trip would get the worst score anyway. */
const TIMEOUT_MS = 2_000;
const NOTHING = new Uint8Array();

/** Lets the meter time round trips to the other nodes, and responds to their echo requests. */
function neighboursOn(bus: Pick<Bus, "peers" | "onPeer" | "request" | "handle">): Neighbours {
  bus.handle(METHOD, () => NOTHING);
  return {
    reachable: () => [...bus.peers().values()].filter(({ up }) => up),
    onChange: (listener) => bus.onPeer(listener),
    async echo(nodeId, signal) {
      try {
        await bus.request(nodeId, METHOD, NOTHING, { timeoutMs: TIMEOUT_MS, signal });
        return true;
      } catch (error) {
        // A node that is still starting has no handler yet and responds with an error. That is a complete round trip too.
        if (error instanceof RemoteError) return true;
        if (!isTrivetError(error)) throw error;
        return false;
      }
    },
  };
}

export interface Cluster {
  readonly membership: Membership;
  readonly datastore: DataServices & { readonly database: DatabaseService };
  /** The names of the cluster's nodes, by node ID, including those that are offline. Empty until first loaded. */
  readonly memberNames: () => ReadonlyMap<string, string>;
}

/** Creates this node's `Membership` without starting it. Once the services run, `Membership.start` resumes, founds or joins a cluster. */
export function openCluster(
  agent: AgentContext,
  { data, storage, keys }: OwnData,
  { bus, discovery }: Network,
  { diskWatch, scoreCard }: MeasuredBox,
): Cluster {
  const { settings, token, services, nodeNames, onFailed, onLeft, clock } = agent;
  let memberNames: ReadonlyMap<string, string> = new Map();
  const membership = new Membership({
    ...childContext(agent),
    node: { version: VERSION, name: settings.name, broker: bus.brokerUrl },
    clusterName: settings.cluster,
    expect: settings.bootstrapExpect,
    hasSeeds: settings.peers.length > 0 || discovery.mayFind,
    discovers: settings.discovery === "mdns",
    timing: {
      heartbeatMs: settings.heartbeatMs,
      electionMs: settings.electionTimeoutMs,
      electionMaxMs: settings.electionTimeoutMsMax,
      firstElectionMs: settings.heartbeatMs,
      ...(settings.idleHeartbeatMs > settings.heartbeatMs && { idleHeartbeatMs: settings.idleHeartbeatMs }),
    },
    logRetainBytes: settings.logRetainBytes,
    etcdQuotaBytes: () => settings.etcdQuotaBytes,
    upgradeDelayMs: () => 1_000 * settings.upgradeDelayS,
    brokers: () => (settings.mqtt === null ? [] : reachableUrls(settings.mqtt.host, bus.brokerUrl)),
    names: () => memberNames,
    token,
    data,
    storage,
    keys,
    bus,
    diskWatch,
    isClockSynchronized,
    scoreCard,
    services,
    onFailed,
    onLeft,
  });

  const others = () => announcedResources(bus.peers().values(), data.clusterId);
  const datastore = {
    ...createServices(membership.datastore, clock),
    database: clusterDatabase({
      datastore: membership.datastore,
      clock,
      disk: diskWatch,
      others,
      directory: data.path,
      ownKinds: INTERNAL_KINDS,
    }),
  };

  const { objects } = datastore;
  const clusterId = () => data.clusterId;
  const members = () => membership.status().members;
  watchClusterNodes({ ...childContext(agent), objects, clusterId, members }, (names) => {
    for (const [nodeId, name] of names) if (name !== "") nodeNames.set(nodeId, name);
    discovery.setMembers(new Set(names.keys()));
    memberNames = names;
  });
  return { membership, datastore, memberNames: () => memberNames };
}

/** Returns one URL for each local address that the broker listens on. Loopback addresses are included only if there are no others. */
function reachableUrls(host: string, url: string | null): readonly string[] {
  const addresses = servedNetworks(host, networkInterfaces()).map(({ broker }) => broker);
  const outside = addresses.filter((address) => !isLoopbackHost(address));
  const { protocol, port } = new URL(url ?? "mqtt://localhost");
  return (outside.length > 0 ? outside : addresses).map((address) => `${protocol}//${address}:${port}`);
}
