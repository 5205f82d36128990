import { type Clock, withWallTime } from "../../../platform/clock.ts";
import type { Bus } from "../../bus/bus.ts";
import type { FeedLimits } from "../../datastore/client/change-feed.ts";
import { LocalDatastore } from "../../datastore/client/local-datastore.ts";
import { serveReads } from "../../datastore/client/serve-reads.ts";
import { clusterObjects, groupObjectChanges } from "../../datastore/services/services.ts";
import type { DiskState, DiskWatch } from "../../replica/disk-state.ts";
import { DiskPressure } from "../../replica/health/disk-pressure.ts";
import { canStore, MemberReports } from "../../replica/health/member-reports.ts";
import { type ReplicaCensus, startCensus } from "../../replica/health/replica-census.ts";
import { type ReplicaBaseline, RowComparison } from "../../replica/health/row-comparison.ts";
import { StoreWatchdog } from "../../replica/health/store-watchdog.ts";
import { ClientWrites } from "../../replica/member/client-writes.ts";
import { committedPosition } from "../../replica/member/index-reads.ts";
import { LeaseExpiry } from "../../replica/member/lease-expiry.ts";
import { Replica, type ReplicaOptions } from "../../replica/member/replica.ts";
import { nodeIdOf } from "../../replica/member-id.ts";
import type { Transport } from "../../replica/ports.ts";
import { refusalOverQuota } from "../../replica/proposal.ts";
import type { ClusterKeys } from "../../security/keys/cluster-keys.ts";
import { KeyRotation } from "../../security/keys/key-rotation.ts";
import type { ClockState, ExceededQuota } from "../../status/node-problems.ts";
import type { Problem } from "../../status/problems.ts";
import type { Baseline } from "../../store/data/types.ts";
import type { OpenCluster } from "../cluster-merge.ts";
import { ClusterNodes } from "../controller/cluster-nodes.ts";
import type { ClusterPlanner, ClusterPlannerOptions } from "../controller/cluster-planner.ts";
import { END_KEY, isClusterEnd } from "../controller/end-cluster.ts";
import { controlMembership } from "../controller/membership-controller.ts";
import { confirmQuorum, handleRejoinRequests } from "../data/open-storage.ts";
import { allMembers, findIncarnations, isAmong } from "../member-sets.ts";
import { isAutomaticWrite, isInternalWrite } from "../own-kinds.ts";
import { announcedResources, peersIn, replicaHolders } from "../presence.ts";
import { announcedBaselines, describeUncompared } from "../replica-baselines.ts";
import { ClockWatch, type ClockWatchOptions } from "./clock-watch.ts";
import { upgradeFormatWhenAgreed } from "./cluster-format.ts";
import { handleNewcomerRequests } from "./founding.ts";

const REQUEST_TIMEOUT_MS = 2_000;

/** How long a leader that is stopping waits for another voter to take over. */
const HAND_OVER_MS = 2_000;

const DISK_FULL = "Disk full: writes are blocked. Free some space.";

export type MemberBus = Transport & Pick<Bus, "onPeer" | "peers" | "publicKeyOf">;

/** The local data from which a cluster that has lost its quorum could be recovered. */
export interface LocalData {
  /** The term and index of the last log entry, which may be uncommitted. */
  readonly term: number;
  readonly index: number;
  /** True if the databases can be trusted and match the log. */
  readonly isUsable: boolean;
  /** The cluster's time at the last applied write. */
  readonly wallMs: number;
}

export interface MemberOptions
  extends Omit<ReplicaOptions, "transport" | "disk" | "entryRefusal" | "isTimeInDoubt" | "replicaNodes"> {
  readonly bus: MemberBus;
  readonly diskWatch: DiskWatch;
  readonly isClockSynchronized: ClockWatchOptions["isClockSynchronized"];
  /** The node's epoch when this member started; see `MemberReportsOptions`. */
  readonly epoch: number;
  readonly feedLimits?: FeedLimits;
  /** How long all nodes must support a new format before the cluster switches to it; see `upgradeFormatWhenAgreed`. */
  readonly upgradeDelayMs: () => number;
  /** Returns the current size limit of the etcd key space. If omitted, there is no limit. */
  readonly etcdQuotaBytes?: () => number;
  /** Creates the planner from the parts that the member owns. */
  readonly createPlanner: (parts: Omit<ClusterPlannerOptions, "self" | "policy">) => ClusterPlanner;
  readonly keys: ClusterKeys;
  /** Called when the cluster dissolves to join another; see `maybeEndCluster`. */
  readonly onEnded: () => void;
}

/** This node as a member of a cluster. It owns the replica, handles the other nodes' requests, and reacts to their failures. */
export class Member {
  readonly replica: Replica;
  readonly datastore: LocalDatastore;
  readonly planner: ClusterPlanner;
  /** Its time of day is the cluster's, which is the one to compare with the timestamps of writes. See `ClockWatch`. */
  readonly clusterClock: Clock;
  readonly #options: MemberOptions;
  readonly #census: ReplicaCensus;
  readonly #writes: ClientWrites;
  readonly #clocks: ClockWatch;
  readonly #comparison: RowComparison;
  #objectsVersion = 0;
  #peerEvents = 0;

  constructor(options: MemberOptions) {
    const { bus, clusterId, memberId, store, createPlanner, clock, diskWatch } = options;
    this.#options = options;
    const disk = (): DiskState => diskWatch.state;
    const entryRefusal = (): string | null => (disk() === "critical" ? DISK_FULL : null);
    const replicaNodes = () =>
      replicaHolders(bus.peers(), clusterId, nodeIdOf(memberId)).map(({ nodeId }) => nodeId);
    const clusterClock = withWallTime(clock, () => this.#clocks.wallMs());
    this.clusterClock = clusterClock;
    this.replica = new Replica({
      ...options,
      clock: clusterClock,
      disk: diskWatch,
      entryRefusal,
      isTimeInDoubt: () => this.#clocks.isInDoubt,
      replicaNodes,
      transport: bus,
    });
    const { replica } = this;
    const parts = { ...options, replica, transport: bus };
    this.datastore = new LocalDatastore(parts);
    const objects = clusterObjects(this.datastore, clock);
    this.#clocks = this.#watchClocks();
    new LeaseExpiry({
      ...options,
      clock: clusterClock,
      leadership: replica.leadership,
      proposer: replica.proposer,
    });
    const reports = new MemberReports({ ...parts, disk, digest: () => store.digest });
    const countChanges = store.onApplied((changes) => {
      if (changes === null || changes.objects.length > 0) this.#objectsVersion += 1;
    });
    options.scope.defer(countChanges);
    const view = {
      ...parts,
      clock: clusterClock,
      reports: () => reports.reports,
      objectsVersion: () => this.#objectsVersion,
    };
    upgradeFormatWhenAgreed(parts);
    this.#comparison = new RowComparison({
      ...parts,
      baselines: () => this.#baselines(),
      isBlank: () => this.isBlank,
    });
    replica.leadership.avoid((member) => {
      const report = reports.reports.get(member);
      return report !== undefined && !canStore(report);
    });
    const census = startCensus({
      ...parts,
      holds: (position) => replica.holds(position),
      hasEntry: ({ index, term }) => replica.raft.termAt(index) === term,
    });
    this.#census = census;
    replica.members.requireReplicas((voters, timeoutMs) => {
      const { raft } = replica;
      return census({
        configuration: { voters, outgoing: [], learners: [] },
        // Require the voters to hold the entry of the current configuration. A member that lacks it may have no data at all yet.
        position: committedPosition(raft, raft.configurationIndex),
        timeoutMs,
      });
    });
    new DiskPressure({
      ...view,
      disk: diskWatch,
      isEssential: (proposal) => proposal.kind === "objects" && proposal.writes.every(isInternalWrite),
    });
    replica.proposer.refuseWrites((proposal) =>
      this.exceededQuota === null ? null : refusalOverQuota(proposal),
    );
    replica.proposer.limitMemory(() =>
      Math.min(...announcedResources(bus.peers().values(), clusterId).map(({ memoryBytes }) => memoryBytes)),
    );
    new StoreWatchdog(view);
    this.planner = createPlanner({ ...view, nodes: new ClusterNodes(objects) });
    this.#writes = new ClientWrites(replica.raft, isAutomaticWrite);
    controlMembership({
      ...view,
      version: () => this.version,
      planner: this.planner,
      writes: this.#writes,
      keys: new KeyRotation({ ...view, objects }),
    });
    this.#handleEvents();
  }

  get baseline(): Baseline {
    return this.#options.store.baseline;
  }

  /** Says so if the replicas may have different rows. */
  get comparisonProblems(): readonly Problem[] {
    const { uncomparedMs } = this.#comparison;
    return uncomparedMs === null ? [] : describeUncompared(this.#baselines(), uncomparedMs);
  }

  /** The baselines of the members that are up. A spare has no replica of its own. */
  #baselines(): readonly ReplicaBaseline[] {
    const { bus, clusterId, memberId: member } = this.#options;
    const { raft, state } = this.replica;
    const others = announcedBaselines(bus.peers(), clusterId);
    if (!isAmong(member, raft.configuration)) return others;
    return [{ member, isSound: state.isIntact, ...this.baseline }, ...others];
  }

  #watchClocks(): ClockWatch {
    const { bus, clusterId, store } = this.#options;
    const { raft, logTime, leadership } = this.replica;
    return new ClockWatch({
      ...this.#options,
      others: () =>
        peersIn(bus.peers(), clusterId).flatMap(({ nodeId, presence }) =>
          presence.role === "spare" ? [] : nodeId,
        ),
      lastWriteMs: () => (leadership.isElected ? logTime.lastMs(raft, store.lastTimeMs) : store.lastTimeMs),
      isLeader: () => leadership.isElected,
      onDoubtEnded: () => this.replica.timeSettled(),
    });
  }

  /** Reacts to applied entries, to requests and to the failures of other nodes. */
  #handleEvents(): void {
    const { bus, clusterId, memberId, store, scope, clock, onEnded } = this.#options;
    const { replica, datastore } = this;
    const census = this.#census;
    scope.defer(
      store.onApplied((changes) => {
        if (!changes?.objects.length) return;
        const events = groupObjectChanges(changes.objects, END_KEY).flatMap(({ events }) => events);
        if (!events.some((event) => event.type === "put" && isClusterEnd(event.object, replica.raft))) return;
        // The cluster has ended. Stop applying immediately, because later entries must not be acknowledged.
        replica.leaveStore();
        onEnded();
      }),
    );
    const isMember = (): boolean => isAmong(memberId, replica.raft.configuration);
    scope.defer(serveReads({ transport: bus, datastore, clock, isMember }));
    scope.defer(
      handleRejoinRequests(bus, {
        clusterId,
        leadsIn: (term) => replica.leadership.leadsIn(term),
        confirmQuorum: (withoutNode, timeoutMs) =>
          confirmQuorum({ replica, census, clock }, withoutNode, timeoutMs),
      }),
    );
    scope.defer(
      handleNewcomerRequests(bus, {
        id: clusterId,
        membersOn: (nodeId) => findIncarnations(replica.status(), nodeId),
        founders: () => (replica.raft.configurationIndex === 1 ? replica.raft.configuration.voters : null),
      }),
    );
    scope.defer(
      bus.onPeer((event) => {
        this.#peerEvents += 1;
        // Start an election at the first sign that the leader died. Pre-vote makes a false alarm harmless.
        if (event.kind === "suspect" || event.kind === "down") replica.leadership.nodeLost(event.nodeId);
        replica.leadership.nodeChanged(event.nodeId);
        this.#clocks.nodesChanged();
      }),
    );
  }

  /** A string that changes whenever the leader, the members, an object, a peer's presence or a member's responsiveness changes. */
  get version(): string {
    const { term, leader, configurationIndex, peers } = this.replica.raft;
    const responses = peers?.map(
      ({ state, isActive, isSilent, slowness }) => `${state} ${isActive} ${isSilent} ${slowness?.isLasting}`,
    );
    return `${term} ${leader} ${configurationIndex} ${this.#objectsVersion} ${this.#peerEvents} ${responses}`;
  }

  /** Transfers leadership to another voter, if this member is the leader. */
  async handOver(): Promise<void> {
    await this.replica.leadership.handOver(HAND_OVER_MS);
  }

  /** The clock problems that this member has detected; see `ClockWatch` and `LogTime.steppedBackMs`. */
  get time(): ClockState {
    return {
      offMs: this.#clocks.offMs(),
      apartMs: this.#clocks.apartMs,
      steppedBackMs: this.replica.logTime.steppedBackMs,
    };
  }

  /** The sizes of the etcd key space and of its database file; see `KvView`. */
  get etcdSize(): { readonly bytes: number; readonly fileBytes: number } {
    const { bytes, fileBytes } = this.#options.store.kv;
    return { bytes, fileBytes };
  }

  /** The size and quota of the etcd key space if this member leads and the quota is exceeded; otherwise null. */
  get exceededQuota(): ExceededQuota | null {
    const { bytes } = this.#options.store.kv;
    const quotaBytes = this.#options.etcdQuotaBytes?.() ?? Number.POSITIVE_INFINITY;
    return bytes > quotaBytes && this.replica.leadership.isLeader ? { bytes, quotaBytes } : null;
  }

  /** True if this member's log has no write by a client or an operator. */
  get isBlank(): boolean {
    return !this.#writes.existUpTo(this.replica.raft.lastIndex);
  }

  /** True if this member has received nothing since it joined, not even the configuration. */
  get hasReceivedNothing(): boolean {
    const { lastIndex, configuration } = this.replica.raft;
    return lastIndex === 0 && allMembers(configuration).length === 0;
  }

  /** The cluster summary for nodes that want to join. Only the leader has one. */
  get openCluster(): OpenCluster | null {
    if (!this.replica.leadership.isLeader) return null;
    return { isBlank: this.isBlank, size: this.planner.size };
  }

  /**
   * Resolves with true if `memberId` holds this member's whole log. Checking only up to the commit index would be unsafe, because a restart
   * can reset the commit index.
   */
  isHeldBy(memberId: string): Promise<boolean> {
    const { term, index } = this.localData;
    return this.#census({
      configuration: { voters: [memberId], outgoing: [], learners: [] },
      position: { term, index },
      isDoubtful: true,
      timeoutMs: REQUEST_TIMEOUT_MS,
    });
  }

  /** Describes this member's own data. Other members may have more. */
  get localData(): LocalData {
    const { raft, state } = this.replica;
    const { lastIndex: index, configuration, id, base } = raft;
    const isMember = isAmong(id, configuration);
    const isSound = state.fault === null || state.fault === "forked";
    // After a crash the databases may be empty. That is harmless if the log still starts at entry 1, because a replay rebuilds them.
    const hasAll = base.index === 0 || this.replica.status().appliedIndex > 0;
    const isUsable = isMember && isSound && hasAll;
    return { term: raft.termAt(index) ?? 0, index, isUsable, wallMs: this.#options.store.lastTimeMs };
  }
}
