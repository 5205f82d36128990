import type { KeyObject } from "node:crypto";
import { realpath } from "node:fs/promises";
import { networkInterfaces } from "node:os";
import { join } from "node:path";
import { Bus } from "./bus/bus.ts";
import { keepaliveSFor, limitsForElections, limitsForHeartbeats } from "./bus/bus-limits.ts";
import type { KeyRing } from "./bus/seal/seal.ts";
import { isLoopbackHost, plainName } from "./config/setting-kind.ts";
import type { Settings } from "./config/settings.ts";
import { brokerLinks } from "./discovery/broker-links.ts";
import { Discovery } from "./discovery/discovery.ts";
import { findKubernetesMode } from "./kubernetes/installation.ts";
import { isOtherThan } from "./membership/cluster-merge.ts";
import { ClusterNodes, watchClusterNodes } from "./membership/controller/cluster-nodes.ts";
import { maybeFollowToken } from "./membership/controller/end-cluster.ts";
import { DataDirectory } from "./membership/data/data-directory.ts";
import { Membership } from "./membership/lifecycle/membership.ts";
import { Journal } from "./membership/view/journal.ts";
import { ClusterTimeZone } from "./parts/cluster-time-zone.ts";
import type { LiveSettings } from "./parts/live-settings.ts";
import { startMeter } from "./parts/node-meter.ts";
import { observeNode } from "./parts/node-observer.ts";
import { NodeStorage } from "./parts/node-storage.ts";
import { Failure, OpenedParts } from "./parts/opened-parts.ts";
import { ServiceReport } from "./parts/service-report.ts";
import { type RunningNode, SERVICES } from "./parts/services.ts";
import { siteHealthOf } from "./parts/site-health.ts";
import { SyncTimes } from "./placement/measure/measure-syncs.ts";
import { systemClock as clock } from "./platform/clock.ts";
import { diskSpaceAt, waitForRoom } from "./platform/files/disk-space.ts";
import { NodeDirectory } from "./platform/files/node-directory.ts";
import { ScratchDirectory } from "./platform/files/scratch-directory.ts";
import type { Logger } from "./platform/logger.ts";
import { systemRandom as random } from "./platform/random.ts";
import type { ServiceManager } from "./platform/service-manager.ts";
import { isTrivetError, messageOf, TrivetError } from "./platform/trivet-error.ts";
import { VERSION } from "./platform/version.ts";
import { reserveBytes } from "./replica/disk-state.ts";
import { DiskWatch } from "./replica/snapshot/disk-watch.ts";
import { AccessTokens } from "./security/access-tokens.ts";
import { ClusterKeys } from "./security/keys/cluster-keys.ts";
import type { JoinToken } from "./security/keys/join-token.ts";
import { keysByToken } from "./security/keys/keys-by-token.ts";
import { NodeCertificate } from "./tls/node-certificate.ts";
import { TlsClient } from "./tls/tls-client.ts";

/** Where nothing is sealed, anybody may give names. */
const NODE_NAMES_MAX = 1_000;

/** A cluster is idle after this long without a write. */
const REST_AFTER_MS = 3_000;

export interface AgentOptions {
  /** Some of them may change while the agent runs. */
  readonly settings: Settings;
  readonly live: LiveSettings;
  /** What is in the files that the settings name. */
  readonly clusterKey: Uint8Array | null;
  readonly siteAuthorities: string | null;
  /** For a node that has no cluster key, or one that is good no more; null if there is none. */
  readonly token: JoinToken | null;
  /** Null if no service manager has started this process. */
  readonly manager: ServiceManager | null;
  readonly logger: Logger;
  /** By the id of a node, for the logger: filled here. */
  readonly nodeNames: Map<string, string>;
  readonly signal: AbortSignal;
}

/**
 * Runs one agent. Resolves after a clean stop, which `signal` asks for. Rejects if it cannot start, or if the disk, the database or an
 * invariant failed: then the process must end, since what it holds in memory may no longer be what the disk has.
 */
export async function runAgent(options: AgentOptions): Promise<void> {
  const { settings, manager, logger, signal } = options;
  const failure = new Failure();
  const report = manager && new ServiceReport(manager, clock);
  const opened = new OpenedParts(logger);
  try {
    report?.started();
    await waitForRoom(settings.data, { clock, logger, signal });
    const own = await openData(options, opened);
    const network = await openNetwork(options, own, opened);
    const left = new AbortController();
    const node = await joinCluster(options, own, network, { failure, report, left }, opened);
    for (const start of SERVICES) {
      const service = await start(node);
      if (service !== null) opened.add(service.name, service);
    }
    const { api, membership, bus } = node;
    logger.log("info", "Serving.", {
      node: own.data.identity.nodeId,
      name: settings.name,
      api: api?.url,
      ...(api?.networkUrl && { https: api.networkUrl }),
      broker: bus.brokerUrl,
    });
    options.nodeNames.set(own.data.identity.nodeId, settings.name);
    membership.start().catch((error: unknown) => {
      // A stop ends the wait for a cluster, which is no failure.
      if (!signal.aborted) failure.fail(error);
    });
    const ends = AbortSignal.any([signal, left.signal]);
    await Promise.race([failure.happened, aborted(ends)]);
    logger.log("info", "Stopping.", { reason: ends.reason });
    report?.stopping();
    await membership.handOver();
  } catch (error) {
    // A stop while there was nothing to be stopped yet.
    const isStop = signal.aborted && (opened.isEmpty || isTrivetError(error, "stopping"));
    if (!isStop) failure.fail(error);
  }
  failure.fail(await opened.closeAll());
  failure.throwIfAny();
}

interface OwnData {
  readonly data: DataDirectory;
  readonly storage: NodeStorage;
  readonly syncTimes: SyncTimes;
  readonly directory: NodeDirectory;
  /** Null: nothing is sealed. */
  readonly keys: ClusterKeys | null;
}

/** What this node has: its identity, its databases, and the cluster's keys, which it may have to ask for. */
async function openData(options: AgentOptions, opened: OpenedParts): Promise<OwnData> {
  const { settings, clusterKey, siteAuthorities, token, logger, signal } = options;
  const data = opened.add("data directory", await DataDirectory.open(settings.data, random, clock));
  const syncTimes = new SyncTimes(clock);
  const storage = opened.add("storage", new NodeStorage({ data, logger, clock, syncTimes }));
  if (token !== null) await maybeFollowToken({ token, data, storage, random, logger });
  await data.bindTo(settings.cluster);
  const { privateKey: identity } = data.identity;
  const directory = await NodeDirectory.open(data.path);
  const hasToken = token !== null;
  const known = await ClusterKeys.open({ directory, identity, fileKey: clusterKey, hasToken });
  const own = { data, storage, syncTimes, directory };
  // Who has others in its cluster asks them first: see `KeySeeker`.
  if (!hasToken || (known !== null && data.hasCompanions)) return { ...own, keys: known };
  const tls = new TlsClient({ certificate: null, siteAuthorities });
  const keys = await keysByToken({
    ...{ identity, directory, tls, token, known, brokers: settings.peers, clock, logger, signal },
    isOther: (clusterId) => data.clusterId === null || isOtherThan(data.clusterId, clusterId),
  });
  return { ...own, keys };
}

interface Network {
  readonly certificate: NodeCertificate | null;
  readonly bus: Bus;
  readonly discovery: Discovery;
}

/** The ways to the other nodes. */
async function openNetwork(
  { settings, siteAuthorities, logger, nodeNames }: AgentOptions,
  { data, directory, keys }: OwnData,
  opened: OpenedParts,
): Promise<Network> {
  const { cluster, mqtt: listen, peers } = settings;
  const { nodeId, privateKey: identity } = data.identity;
  const certificate = keys && certify(identity, keys.ring, settings);
  if (certificate !== null) opened.add("certificate", certificate);
  const bus = await Bus.open({
    ...{ cluster, nodeId, listen, clock, random, logger },
    session: data.session,
    keepSession: (session) => data.takeSession(session),
    seeds: peers.map(({ url }) => url),
    logins: new Map(peers.flatMap(({ url, login }) => (login === null ? [] : [[url, login]]))),
    sealing: keys && { identity, ring: keys.ring },
    members: () => keys?.trusted ?? [],
    certificate: settings.mqttTls === "on" ? certificate : null,
    tls: new TlsClient({ certificate, siteAuthorities }),
    limits: {
      ...limitsForHeartbeats(settings.heartbeatMs),
      ...limitsForElections(settings.electionTimeoutMsMax),
      keepaliveS: keepaliveSFor(settings.idleHeartbeatMs),
    },
  });
  opened.add("bus", bus);
  bus.onPeer(({ nodeId, peer }) => {
    const name = plainName.parse(peer.presence?.name);
    if (name !== undefined && nodeNames.size < NODE_NAMES_MAX) nodeNames.set(nodeId, name);
  });
  const { discovery: mode } = settings;
  const discovery = await Discovery.open({ mode, directory, nodeId, cluster, bus, clock, random, logger });
  return { certificate, bus, discovery: opened.add("discovery", discovery) };
}

/** Measures this box, and takes part in its cluster, or looks for one. */
async function joinCluster(
  { settings, live, token, manager, logger, nodeNames }: AgentOptions,
  own: OwnData,
  network: Network,
  running: {
    readonly failure: Failure;
    readonly report: ServiceReport | null;
    readonly left: AbortController;
  },
  opened: OpenedParts,
): Promise<RunningNode> {
  const { data, storage, syncTimes, keys } = own;
  const { bus, discovery } = network;
  const { failure, report, left } = running;
  const onFailed = (error: unknown): void => failure.fail(failedRunning(error));
  const watermarkBytes = settings.diskWatermarkBytes;
  const diskWatch = new DiskWatch({ space: diskSpaceAt(data.path), watermarkBytes, clock, logger, onFailed });
  opened.add("disk watch", { close: async () => diskWatch.stop() });
  await diskWatch.start();
  // A service's directory may be a link, while the kernel tells of mounts by their places.
  const dataPath = await realpath(data.path);
  const { meter, scoreCard } = startMeter({
    ...{ settings, dataPath, syncTimes, bus, diskWatch, clock, random, logger, onFailed },
  });
  const services: Pick<RunningNode, "api" | "etcd" | "backups" | "fleet" | "failover" | "kubernetes"> = {
    api: null,
    etcd: null,
    backups: null,
    fleet: null,
    failover: null,
    kubernetes: null,
  };
  const backups = () => services.backups?.report ?? null;
  // What keeps an agent from its start, such as a port that is taken, is no failure of the box.
  opened.add("meter", { close: () => meter.stop(services.api === null || !failure.hasHappened) });
  const journal = new Journal(clock);
  let recorded: ReadonlyMap<string, string> | null = null;
  const membership = new Membership({
    node: {
      ...{ version: VERSION, name: settings.name, broker: bus.brokerUrl },
      api: () => services.api?.url ?? null,
      https: () => services.api?.networkUrl ?? null,
      etcd: () => services.etcd?.url ?? null,
    },
    clusterName: settings.cluster,
    expect: settings.bootstrapExpect,
    placement: settings.placement,
    hasSeeds: settings.peers.length > 0 || discovery.mayFind,
    timing: {
      heartbeatMs: settings.heartbeatMs,
      electionMs: settings.electionTimeoutMs,
      electionMaxMs: settings.electionTimeoutMsMax,
      ...(settings.idleHeartbeatMs > settings.heartbeatMs && {
        rest: { afterMs: REST_AFTER_MS, heartbeatMs: settings.idleHeartbeatMs },
      }),
    },
    logRetainBytes: settings.logRetainBytes,
    etcdQuotaBytes: () => settings.etcdQuotaBytes,
    upgradeDelayMs: 1_000 * settings.upgradeDelayS,
    ...{ token, storage, data, diskWatch, scoreCard, bus, keys, backups, clock, random, logger, onFailed },
    brokers: () => (settings.mqtt === null ? [] : reachableUrls(settings.mqtt.host, bus.brokerUrl)),
    onLeft: () => left.abort("the node has left its cluster"),
    fleet: () => services.fleet?.word ?? null,
    failover: () => services.failover?.word ?? null,
    kubernetes: () => services.kubernetes,
    onStatus: (status, troubles) => {
      services.fleet?.look(siteHealthOf({ status, troubles, peers: bus.peers(), recorded, services }));
      services.etcd?.look(status);
      services.failover?.look(status);
      timeZone.reconcile(status.cluster.id);
      journal.look(status);
      report?.look(status);
    },
  });
  const timeZone = new ClusterTimeZone({ objects: membership.objects, live, logger });
  opened.add("membership", { close: async () => membership.stop() });
  const nodes = new ClusterNodes(membership.objects);
  const members = () => membership.status().members;
  const stopWatching = watchClusterNodes({ nodes, members, clock, logger }, (names) => {
    recorded = names;
    for (const [nodeId, name] of names) if (name !== "") nodeNames.set(nodeId, name);
    discovery.setMembers(new Set(names.keys()));
    membership.setNames(names);
  });
  opened.add("node list watcher", { close: async () => stopWatching() });
  const observer = observeNode({
    ...{ membership, scoreCard, journal, dataPath: data.path, bus, diskWatch, backups, clock },
    recorded: () => recorded && new Set(recorded.keys()),
    fleet: () => services.fleet?.report ?? null,
    failover: () => services.failover?.report ?? null,
    kubernetes: () => services.kubernetes,
  });
  const access = new AccessTokens({
    ...{ objects: membership.objects, clusterId: () => data.clusterId, clock, logger },
  });
  opened.add("access tokens", access);
  return Object.assign(services, {
    ...own,
    ...network,
    settings,
    live,
    manager,
    logger,
    membership,
    observer,
    access,
    kubernetesMode: await findKubernetesMode({ settings, manager, directory: own.directory }),
    scratch: await ScratchDirectory.open(
      join(data.path, "scratch"),
      reserveBytes(settings.diskWatermarkBytes),
    ),
  });
}

function certify(privateKey: KeyObject, ring: KeyRing, settings: Settings): NodeCertificate {
  const { cluster, certificateLifeS } = settings;
  return new NodeCertificate({
    ...{ privateKey, cluster, ring, clock },
    lifeMs: 1_000 * certificateLifeS,
  });
}

/** Of the broker: by the addresses of this machine that it serves, where those on its networks come first. */
function reachableUrls(host: string, url: string | null): readonly string[] {
  const addresses = brokerLinks(host, networkInterfaces()).map(({ broker }) => broker);
  const outside = addresses.filter((address) => !isLoopbackHost(address));
  const { protocol, port } = new URL(url ?? "mqtt://localhost");
  return (outside.length > 0 ? outside : addresses).map((address) => `${protocol}//${address}:${port}`);
}

/**
 * What fails while the agent runs is no matter of its configuration, after which service managers do not start it again: the next start
 * mends it, or says what stands in the way.
 */
function failedRunning(error: unknown): TrivetError {
  return new TrivetError("agent-failed", messageOf(error), { cause: error });
}

function aborted(signal: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    if (signal.aborted) resolve();
    else signal.addEventListener("abort", () => resolve(), { once: true });
  });
}
