import type { Context } from "../../../platform/async/context.ts";
import type { Scope } from "../../../platform/async/scope.ts";
import { invariant } from "../../../platform/invariant.ts";
import { isTrivetError, type TrivetError } from "../../../platform/trivet-error.ts";
import type { Bus } from "../../bus/bus.ts";
import type { Servers } from "../../datastore/datastore.ts";
import { HA_VOTERS } from "../../placement/plan/choose-members.ts";
import { DEFAULT_PLACEMENT_POLICY } from "../../placement/plan/plan-types.ts";
import type { ScoreCard } from "../../placement/score-note.ts";
import {
  alignLog,
  beginLog,
  foundCluster,
  isBlank,
  recoverCluster,
} from "../../replica/consensus/log-startup.ts";
import {
  clusterToFollow,
  isForgotten,
  isKnownLost,
  isOpenClusterReachable,
  isOutnumbered,
  wasBlank,
} from "../cluster-merge.ts";
import { ClusterPlanner } from "../controller/cluster-planner.ts";
import { hasEnded } from "../controller/end-cluster.ts";
import { MembershipCheck } from "../controller/join.ts";
import type { DataDirectory } from "../data/data-directory.ts";
import {
  type Damage,
  isExpendable,
  type MemberStorage,
  openOrRepairStorage,
  type Storage,
} from "../data/open-storage.ts";
import type { FoundingIntent } from "../founders.ts";
import { announcedLeaders } from "../leader-requests.ts";
import { allMembers } from "../member-sets.ts";
import { peersIn, replicaHolders } from "../presence.ts";
import { establishCluster, foundOrJoin } from "./founding.ts";
import { Member, type MemberOptions } from "./member.ts";
import { chooseServers, OtherNodes } from "./other-nodes.ts";

/** How long a member must lack a leader before `isOrphan` can be true. This is enough time to elect and discover a new leader. */
const ORPHAN_MS = 15_000;

/** How long a node searches for an existing cluster before it founds one alone. */
const DISCOVERY_MS = 3_000;
/**
 * The same, once `SITE_SIZE` newcomers have found one another. That shows that their network works, and each of them has asked for a cluster,
 * so it no longer matters if a query is lost. A member answers a query within this time (RFC 6762 6).
 */
const SHORT_DISCOVERY_MS = 1_000;
const SITE_SIZE = 3;
/** How long a node waits for a specific cluster, which may be restarting or briefly unreachable, before it founds its own. */
const LONG_DISCOVERY_MS = 600_000;

/** These options are passed on to each member unchanged. */
type SharedOptions = Pick<
  MemberOptions,
  | "timing"
  | "logRetainBytes"
  | "upgradeDelayMs"
  | "etcdQuotaBytes"
  | "diskWatch"
  | "isClockSynchronized"
  | "keys"
  | "ignoresLeader"
>;

export interface NodeLifecycleOptions extends SharedOptions, Context {
  readonly node: { readonly name: string };
  readonly expect: number;
  /** True if this node has a way to find other nodes: brokers are configured, or can be discovered. */
  readonly hasSeeds: boolean;
  /** True if it discovers nodes that are not configured. Meeting `expect` newcomers then does not show that the site has no others. */
  readonly discovers?: boolean;
  readonly data: DataDirectory;
  readonly storage: MemberStorage;
  /** Rates how suitable this box is for holding a replica. */
  readonly scoreCard: Pick<ScoreCard, "note">;
  readonly bus: Bus;
  /** Called on a fatal error. The agent must then stop. */
  readonly onFailed: (error: unknown) => void;
}

/** A member, and the parts that share its scope. */
interface Running {
  readonly scope: Scope;
  readonly member: Member;
  readonly others: OtherNodes;
  readonly check: MembershipCheck;
}

/**
 * Starts this node's member by resuming, founding or joining a cluster. Restarts the member if its data is damaged or the cluster removes
 * it. A restart stops the member, closes the storage, changes the data directory, and starts from the resulting state.
 */
export class NodeLifecycle {
  readonly #options: NodeLifecycleOptions;
  /** Called when the member starts or stops, and when its leader changes. */
  readonly #onChange: () => void;
  readonly #startedMs: number;
  /** The scope of the latest attempt to start a member. */
  #attempt: Scope | null = null;
  #begun: Promise<void> = Promise.resolve();
  #running: Running | null = null;
  #damage: Damage | null = null;
  /** The data directory change that `change` or `leave` is running, if any. */
  #changing: Promise<unknown> | null = null;
  #isLeaving = false;
  /** The time at which this node stops waiting for a specific cluster; see `LONG_DISCOVERY_MS`. */
  #waitEndMs = Number.POSITIVE_INFINITY;
  /** This node's old member ID, and all members of the cluster that it has left. Set only while the node waits to rejoin that cluster. */
  #left: { readonly memberId: string; readonly members: readonly string[] } | null = null;

  constructor(options: NodeLifecycleOptions, onChange: () => void) {
    this.#options = options;
    this.#onChange = onChange;
    this.#startedMs = options.clock.nowMs();
  }

  get upMs(): number {
    return this.#options.clock.nowMs() - this.#startedMs;
  }

  /** Null while no member is running. */
  get member(): Member | null {
    return this.#running?.member ?? null;
  }

  /** See `chooseServers`. Null while no member is running. */
  get servers(): Servers | null {
    return this.#running && chooseServers(this.#running.member, this.#running.others);
  }

  /** The damage that is being repaired, or null. While it is set, a member may keep running, but only to hand over leadership. */
  get damage(): Damage | null {
    return this.#damage;
  }

  /** Resumes, founds or joins a cluster. Resolves once the member is running. Rejects with `stopping` if the scope closes first. */
  async begin(): Promise<void> {
    const { scope } = this.#options;
    const attempt = scope.child();
    this.#attempt = attempt;
    this.#begun = this.#tryToBegin(attempt);
    try {
      await this.#begun;
    } catch (error) {
      // Ignore the error if `change` cancelled this attempt, because `change` starts the next attempt itself.
      if (!attempt.isClosed || scope.isClosed) throw error;
    }
  }

  /**
   * Stops the member, runs the `change` callback with the storage closed, and restarts the member even if the callback fails. Returns the
   * callback's result. If another change is in progress, does nothing and resolves with null; a remaining problem will be detected again.
   */
  async change<T>(why: string, change: () => Promise<T>): Promise<T | null> {
    const { scope, logger } = this.#options;
    if (this.#changing !== null || scope.isClosed) return null;
    logger.log("info", why);
    const changed = this.#end()
      .then(change)
      .finally(() => {
        this.#changing = null;
        if (!scope.isClosed) scope.spawn(this.begin());
      });
    this.#changing = changed.catch(() => undefined);
    return changed;
  }

  /**
   * Leaves permanently: waits for `release`, stops the member, and runs `change` with the storage closed. If `release` rejects, nothing has
   * changed. If `change` fails, the agent must exit, and the next start works out the node's state.
   */
  async leave(release: () => Promise<void>, change: () => Promise<void>): Promise<void> {
    this.#isLeaving = true;
    try {
      await release();
    } catch (error) {
      this.#isLeaving = false;
      throw error;
    }
    while (this.#changing !== null) await this.#changing;
    const left = this.#end().then(change);
    // `#changing` stays set from here on, so no further change can start.
    this.#changing = left.catch(() => undefined);
    try {
      await left;
    } catch (error) {
      this.#options.onFailed(error);
      throw error;
    }
  }

  /**
   * True if this member has no leader and no reason to wait for one. Its log must have no client or operator writes. There are three cases:
   * - Another cluster with the same name could admit this node, whose own cluster may have dissolved while it was offline. Leaving loses
   *   nothing, because any write that this member helped to commit would be in its log.
   * - The member has never received anything, and no reachable node has a replica. The node that admitted it may be gone for good.
   * - The cluster has lost its quorum, and its reachable nodes plus the nodes without a cluster outnumber its missing members.
   */
  get isOrphan(): boolean {
    const { bus, data } = this.#options;
    const { clusterId } = data;
    if (clusterId === null || !this.#running?.member.isBlank) return false;
    const { member, check } = this.#running;
    if (check.leaderlessMs < ORPHAN_MS || announcedLeaders(bus.peers(), clusterId).length > 0) return false;
    if (this.#mayBeNeeded(member, clusterId)) return false;
    if (isOpenClusterReachable(bus.peers())) return true;
    if (member.hasReceivedNothing)
      return replicaHolders(bus.peers(), clusterId, data.identity.nodeId).length === 0;
    const { leadership } = member.replica;
    const couldElect = leadership.couldElect.bind(leadership);
    return isOutnumbered(bus.peers(), { id: clusterId, ...this.#memberIds, couldElect });
  }

  /**
   * True if the cluster may yet return and rely on this member. The other nodes may have writes that this member has missed, and a voter
   * that left would cost them their quorum. So this member waits for any starting node, and until a majority is known to be lost.
   */
  #mayBeNeeded({ replica }: Member, clusterId: string): boolean {
    const peers = this.#options.bus.peers();
    if (peersIn(peers, clusterId).some(({ presence }) => presence.memberId === null)) return true;
    const { voters, outgoing } = replica.raft.configuration;
    // While the first voters are being promoted, the cluster still depends on its founder alone.
    const isHa = voters.length >= HA_VOTERS && outgoing.length !== 1;
    const mayReturn = (member: string): boolean => !isKnownLost(peers, clusterId, member);
    return isHa && replica.leadership.couldElect(mayReturn);
  }

  /** This member's ID, and all member IDs in its latest configuration. */
  get #memberIds(): { readonly memberId: string; readonly members: readonly string[] } {
    const { memberId } = this.#options.data;
    return { memberId, members: this.member ? allMembers(this.member.replica.raft.configuration) : [] };
  }

  async #end(): Promise<void> {
    void this.#attempt?.close();
    await this.#begun.catch(() => undefined);
    void this.#running?.scope.close();
    this.#running = null;
    this.#onChange();
    await this.#options.storage.close();
  }

  async #tryToBegin(attempt: Scope): Promise<void> {
    const { signal } = attempt;
    const { storage, data } = this.#options;
    let isOver = false;
    const open = async (): Promise<Storage> => {
      const opened = await storage.open({ onFailed: (error) => this.#failed(error) });
      try {
        isOver = data.clusterId !== null && (await hasEnded(opened));
        return opened;
      } catch (error) {
        await storage.close();
        throw error;
      }
    };
    const onDamage = (damage: Damage | null): void => {
      this.#damage = damage;
    };
    const opened = await openOrRepairStorage({ ...this.#options, open, signal, onDamage });
    if (isOver) this.#options.scope.spawn(this.clusterEnded());
    else if (data.clusterId === null) await this.#findCluster(opened, attempt);
    else await this.#resume(opened, data.clusterId, signal);
  }

  async #resume(storage: Storage, clusterId: string, signal: AbortSignal): Promise<void> {
    const { data, logger } = this.#options;
    // The log may be empty only if the node has no cluster yet, or is rejoining as a new member.
    const isNew = isBlank(storage.recovered);
    invariant(!isNew || data.mayBeBlank, "the log of a member is blank");
    const aligned = isNew ? await beginLog(storage.log) : await alignLog(storage);
    const recovered = data.isRecovering
      ? await recoverCluster(storage.log, aligned, data.memberId, storage.store)
      : aligned;
    if (data.isRecovering) await data.recovered();
    await data.beganLog();
    const lastIndex = recovered.entries.at(-1)?.index ?? recovered.base.index;
    logger.log("info", "Resuming.", { cluster: clusterId, lastIndex });
    this.#startMember(clusterId, { ...storage, recovered }, false, signal);
  }

  /** The data that this node announces so that all nodes choose the same founder. Null while this node belongs to a cluster. */
  get foundingIntent(): FoundingIntent | null {
    return this.#options.data.clusterId === null ? this.#intent() : null;
  }

  #intent(): FoundingIntent {
    const { data, keys, expect, clock, bus } = this.#options;
    // Stop waiting for the old cluster once all its other nodes are reachable and none of them has its data any more.
    const isGone = this.#left !== null && isForgotten(bus.peers(), this.#left);
    const hasHost = (data.follows !== null && !isGone) || keys.host !== null;
    return { expect, awaitsCluster: hasHost && clock.nowMs() < this.#waitEndMs };
  }

  #discoveryMs(newcomers: number): number {
    const { hasSeeds, discovers, expect } = this.#options;
    if (this.#intent().awaitsCluster) return LONG_DISCOVERY_MS;
    if (!hasSeeds || (expect > 1 && !discovers)) return 0;
    return newcomers < SITE_SIZE ? DISCOVERY_MS : SHORT_DISCOVERY_MS;
  }

  async #findCluster({ log, store }: Storage, attempt: Scope): Promise<void> {
    const { signal } = attempt;
    const { data, clock, logger } = this.#options;
    this.#waitEndMs = clock.nowMs() + LONG_DISCOVERY_MS;
    const found = await foundOrJoin({
      ...this.#options,
      nodeId: data.identity.nodeId,
      memberId: data.memberId,
      promises: data,
      intent: () => this.#intent(),
      discoveryMs: (newcomers) => this.#discoveryMs(newcomers),
      scope: attempt,
    });
    if (found.kind === "retired") return this.#options.scope.spawn(this.#retired());
    if (found.kind === "invited") {
      const recovered = await (found.founders === null ? beginLog(log) : foundCluster(log, found.founders));
      await data.joinCluster(found.clusterId, true);
      logger.log("info", "Joined a cluster.", { cluster: found.clusterId });
      this.#startMember(found.clusterId, { log, store, recovered }, false, signal);
      return;
    }
    const { clusterId, recovered } = await establishCluster({ ...this.#options, ...found, log });
    logger.log("info", "Created a cluster.", { cluster: clusterId, voters: found.voters });
    this.#startMember(clusterId, { log, store, recovered }, true, signal);
  }

  #startMember(clusterId: string, storage: Storage, isFounder: boolean, signal: AbortSignal): void {
    if (signal.aborted) return;
    const { node, scoreCard, data } = this.#options;
    const { memberId, epoch, identity } = data;
    const self = () => ({ name: node.name, note: scoreCard.note, upMs: this.upMs });
    const onFailed = (error: unknown): void => this.#failed(error);
    const scope = this.#options.scope.child(onFailed);
    const context = { ...this.#options, scope, onFailed, clusterId, memberId, nodeId: identity.nodeId };
    const member = new Member({
      ...context,
      ...storage,
      epoch,
      isFounder,
      createPlanner: (parts) => new ClusterPlanner({ ...parts, self, policy: DEFAULT_PLACEMENT_POLICY }),
      onEnded: () => this.#options.scope.spawn(this.clusterEnded()),
    });
    const others = new OtherNodes(context);
    // Announce a new leader immediately, because spares learn it from the members' presence.
    member.replica.leadership.onChange(this.#onChange);
    const check = new MembershipCheck({
      ...context,
      isRejoining: () => data.isRejoining,
      isLeaving: () => this.#isLeaving,
      hasLeader: () => member.replica.status().leader !== null,
      onJoined: () => this.#finishRejoin(),
      onRetired: () => this.#options.scope.spawn(this.#retired()),
    });
    this.#running = { scope, member, others, check };
    this.#damage = null;
    this.#onChange();
  }

  /** Records that the rejoin is complete. A failure, such as a full disk, is only logged, since the next join response causes a retry. */
  async #finishRejoin(): Promise<void> {
    const { data, logger } = this.#options;
    await data.finishRejoin().catch((error: unknown) => {
      logger.log("warn", "Failed to record that this node has joined the cluster.", { reason: error });
    });
  }

  async #retired(): Promise<void> {
    const { data, random } = this.#options;
    const { clusterId } = data;
    // Delete the data only if that is provably safe. It may be the last complete replica, or hold entries that another disk has lost.
    const isWorthless =
      clusterId !== null && (await this.isExpendable(clusterId)) && (await this.#isHeldByLeader(clusterId));
    const why =
      "This member was removed from the cluster. The node will rejoin as a new member, without data.";
    await this.change(why, () => data.beginIncarnation(random, { isWorthless }));
  }

  /** Asks the leader of `clusterId` once whether its cluster can do without this node's data. */
  isExpendable(clusterId: string): Promise<boolean> {
    const { bus, data, scope } = this.#options;
    const { identity, memberId } = data;
    return isExpendable({ bus, nodeId: identity.nodeId, clusterId, signal: scope.signal }, memberId);
  }

  /** True if the leader confirms that it holds this member's whole log. */
  async #isHeldByLeader(clusterId: string): Promise<boolean> {
    const peers = this.#options.bus.peers();
    const [led] = announcedLeaders(peers, clusterId);
    const leader = led && peers.get(led.leader)?.presence?.memberId;
    if (leader == null) return false;
    return (await this.member?.isHeldBy(leader)) ?? false;
  }

  /** Leaves a cluster that has no client or operator writes as far as this node knows, to join or found another with the same name. */
  async clusterEnded(): Promise<void> {
    const { data, random, bus } = this.#options;
    const { clusterId } = data;
    const peers = bus.peers();
    // An unreachable cluster may still have data. Treat it as gone only if it was announced as blank, or if no other member has its data.
    const isGone = clusterId === null || wasBlank(peers, clusterId) || isForgotten(peers, this.#memberIds);
    const absent = isGone ? null : clusterId;
    const follows = (clusterId && clusterToFollow(peers, clusterId)) ?? (this.isOrphan ? absent : null);
    this.#left = follows !== null && follows === clusterId ? this.#memberIds : null;
    // Discard the data only if this member's own log proves that the cluster was empty. Otherwise quarantine it.
    const isWorthless = this.member?.isBlank === true;
    const why = "Leaving an empty cluster to join another cluster with the same name.";
    const renewal = { leavesCluster: true, follows, isWorthless, isKept: !isWorthless };
    await this.change(why, () => data.beginIncarnation(random, renewal));
  }

  /** Handles a failure of the member or its storage. Several components may report the same failure. */
  #failed(error: unknown): void {
    const { member } = this;
    if (member === null || !isTrivetError(error) || !this.#isRepairable(error, member)) {
      this.#options.onFailed(error);
      return;
    }
    if (this.#damage !== null) return;
    this.#damage = { error, waitsFor: "closing the corrupt data" };
    this.#options.scope.spawn(this.#repair(member, error));
  }

  /** True for damage that a restart would detect and repair without an operator. */
  #isRepairable({ code }: TrivetError, member: Member): boolean {
    if (code === "log-lost") return true;
    // Repair the databases only if another member or the log can restore them. Otherwise exit; a restart serves what is still readable.
    const isLogWhole = member.replica.status().firstIndex === 1;
    return code === "store-damaged" && (this.#options.data.hasOtherMembers || isLogWhole);
  }

  /** Records damage that was found at runtime, and restarts the member so that the startup path repairs it. */
  async #repair(member: Member, { code, message }: TrivetError): Promise<void> {
    const { data } = this.#options;
    this.#onChange();
    if (code === "log-lost") {
      // mark: membership: a log that has lost its end is replaced while the agent runs
      await data.recordLostLog(message);
    } else {
      // mark: membership: damaged databases are replaced while the agent runs
      member.replica.leaveStore();
      await Promise.all([data.recordDamagedDatabases(message), member.handOver()]);
    }
    await this.change("This node's data is corrupt.", async () => undefined);
  }
}
