import type { Bus } from "../../bus/bus.ts";
import { DEFAULT_PLACEMENT_POLICY } from "../../placement/plan/plan-types.ts";
import type { ScoreCard } from "../../placement/score-note.ts";
import type { Scope } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import { invariant } from "../../platform/invariant.ts";
import type { Logger } from "../../platform/logger.ts";
import type { Random } from "../../platform/random.ts";
import { isTrivetError, type TrivetError } from "../../platform/trivet-error.ts";
import { alignLog } from "../../replica/consensus/align-log.ts";
import { beginLog, foundCluster, isBlank, recoverCluster } from "../../replica/consensus/found-cluster.ts";
import type { Servers } from "../../replica/datastore.ts";
import type { ReplicaOptions } from "../../replica/member/replica.ts";
import type { DiskWatch } from "../../replica/snapshot/disk-watch.ts";
import type { ClusterKeys } from "../../security/keys/cluster-keys.ts";
import { leadersOf } from "../ask-leaders.ts";
import {
  clusterToFollow,
  isForgotten,
  isOpenClusterInSight,
  isOutnumbered,
  wasBlank,
} from "../cluster-merge.ts";
import { hasEnded } from "../controller/end-cluster.ts";
import type { DataDirectory } from "../data/data-directory.ts";
import { isExpendable } from "../data/expendable.ts";
import { type Damage, type MemberStorage, openSoundStorage, type Storage } from "../data/open-storage.ts";
import type { FoundingWish } from "../founders.ts";
import { everyoneOf, type PresentMembers } from "../member-sets.ts";
import { copyHolders } from "../view/heard-members.ts";
import { chooseServers } from "./choose-servers.ts";
import { establishCluster } from "./establish-cluster.ts";
import { foundOrJoin } from "./founding.ts";
import { Member } from "./member.ts";
import { MembershipCheck } from "./membership-check.ts";
import { OtherNodes } from "./other-nodes.ts";

/** Longest wait for another voter to take over when this one stops. */
const HAND_OVER_MS = 2_000;

const NOBODY: PresentMembers = { voters: [], outgoing: [], learners: [] };

/** Longer than any election, and than a leader takes to be seen. */
const ORPHAN_MS = 15_000;

/** A node that could found a cluster alone looks so long for one that is there. */
const DISCOVERY_MS = 3_000;
/** The same for one that has given its own up for another cluster, or was let in by one: that may start again, or be cut off for a while. */
const PATIENT_DISCOVERY_MS = 600_000;

export interface NodeLifecycleOptions {
  readonly nodeName: string;
  readonly expect: number;
  /** `manual`: the members stay as they were founded. */
  readonly placement: "manual" | "auto";
  /** Brokers to meet others on are configured, or may be found. */
  readonly hasSeeds: boolean;
  readonly timing: ReplicaOptions["timing"];
  readonly logRetainBytes: ReplicaOptions["logRetainBytes"];
  /** See `ClusterFormat`. */
  readonly upgradeDelayMs: number;
  /** See `Member`. */
  readonly etcdQuotaBytes?: () => number;
  readonly data: DataDirectory;
  readonly storage: MemberStorage;
  /** Of the file system that the data is on. */
  readonly diskWatch: DiskWatch;
  /** How good a home for the data this box is. */
  readonly scoreCard: Pick<ScoreCard, "note">;
  readonly bus: Bus;
  /** Those that `bus` seals with; null without a cluster key. */
  readonly keys: ClusterKeys | null;
  readonly scope: Scope;
  readonly clock: Clock;
  readonly random: Random;
  readonly logger: Logger;
  /** The agent must stop. */
  readonly onFailed: (error: unknown) => void;
}

/**
 * What this node does in its cluster, and how it comes to do it: resumes, founds or joins, and begins again where its data is damaged or
 * its cluster does without it. Each time it ends what it did, closes its data, changes what has to be, and goes on with what is there then.
 */
export class NodeLifecycle {
  readonly #options: NodeLifecycleOptions;
  /** Called when it takes part, or takes none any more. */
  readonly #onChange: () => void;
  readonly #startedMs: number;
  /** The last try to take part. */
  #attempt: Scope | null = null;
  /** The lifetime of `#member`, `#others` and `#membershipCheck`. */
  #memberScope: Scope | null = null;
  #begun: Promise<void> = Promise.resolve();
  #member: Member | null = null;
  #others: OtherNodes | null = null;
  #membershipCheck: MembershipCheck | null = null;
  #damage: Damage | null = null;
  /** The change that is under way. */
  #changing: Promise<void> | null = null;
  #isLeaving = false;
  /** See `PATIENT_DISCOVERY_MS`. */
  #patienceEndMs = Number.POSITIVE_INFINITY;
  /** Members of the cluster that this node has left and still looks for. */
  #left: { readonly memberId: string; readonly members: readonly string[] } | null = null;

  constructor(options: NodeLifecycleOptions, onChange: () => void) {
    this.#options = options;
    this.#onChange = onChange;
    this.#startedMs = options.clock.nowMs();
  }

  get upMs(): number {
    return this.#options.clock.nowMs() - this.#startedMs;
  }

  /** Null while this node takes no part. */
  get member(): Member | null {
    return this.#member;
  }

  /** Who answers its clients now; see `chooseServers`. Null while this node takes no part. */
  get servers(): Servers | null {
    return this.#member && this.#others && chooseServers(this.#member, this.#others);
  }

  /** With it, the member is only there to hand over, if at all. */
  get damage(): Damage | null {
    return this.#damage;
  }

  /** With what the node has, or finds. Resolves when it takes part. Rejects with `stopping` if the scope closes first. */
  async begin(): Promise<void> {
    const { scope } = this.#options;
    const attempt = scope.child();
    this.#attempt = attempt;
    this.#begun = this.#tryToBegin(attempt);
    try {
      await this.#begun;
    } catch (error) {
      // Whoever ended it begins again.
      if (!attempt.isClosed || scope.isClosed) throw error;
    }
  }

  /**
   * Ends what this node does, does `change` with its data closed, and begins again, whatever became of the change. Resolves, or rejects, as
   * `change` does. Does nothing while another change is under way: what is still wrong after that one shows again.
   */
  async change(why: string, change: () => Promise<void>): Promise<void> {
    if (this.#changing !== null || this.#options.scope.isClosed) return;
    this.#options.logger.log("info", why);
    const changed = this.#change(change);
    this.#changing = changed.catch(() => undefined);
    await changed;
  }

  async #change(change: () => Promise<void>): Promise<void> {
    try {
      await this.#end();
      await change();
    } finally {
      this.#changing = null;
      if (!this.#options.scope.isClosed) this.#goOn(() => this.begin());
    }
  }

  /**
   * Leaves for good: once `release` resolves, ends, and does `change` with the data closed. Rejects as `release` does, and nothing has
   * changed then. Where `change` fails, the agent must end, too: the next start finds out what the node is.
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
    // For good: nothing comes behind it.
    this.#changing = left.catch(() => undefined);
    try {
      await left;
    } catch (error) {
      this.#options.onFailed(error);
      throw error;
    }
  }

  /**
   * True for a member that nobody leads and that has nothing to wait for:
   *
   * - its cluster holds nothing as far as it knows, and another one of the name could take it in. Whatever was acknowledged with its vote
   *   would be in its log. The cluster may have ended while this member was away.
   * - its cluster has never sent it anything, and nobody is here who has more: whoever took it in may be gone for good.
   * - its cluster holds nothing as far as it knows, and has lost its quorum, while more nodes are here that wait for one.
   */
  get isOrphan(): boolean {
    const { bus, data } = this.#options;
    const { clusterId } = data;
    if (clusterId === null || this.#member === null || !this.#member.isBlank) return false;
    const isUnled = (this.#membershipCheck?.unledMs ?? 0) >= ORPHAN_MS;
    if (!isUnled || leadersOf(bus.peers(), clusterId).length > 0) return false;
    if (isOpenClusterInSight(bus.peers())) return true;
    if (this.#member.isUnborn) return copyHolders(bus.peers(), clusterId, data.identity.nodeId).length === 0;
    const { leadership } = this.#member.replica;
    const couldElect = leadership.couldElect.bind(leadership);
    return isOutnumbered(bus.peers(), { id: clusterId, ...this.#memberIds, couldElect });
  }

  /** As far as this node knows. */
  get #memberIds(): { readonly memberId: string; readonly members: readonly string[] } {
    const { memberId } = this.#options.data;
    return { memberId, members: everyoneOf(this.#member?.replica.raft.configuration ?? NOBODY) };
  }

  /** Before the API closes: gives leadership away, so that no write has to wait for an election. */
  async handOver(): Promise<void> {
    await this.#member?.replica.leadership.handOver(HAND_OVER_MS);
  }

  async #end(): Promise<void> {
    void this.#attempt?.close();
    await this.#begun.catch(() => undefined);
    void this.#memberScope?.close();
    this.#member = null;
    this.#onChange();
    await this.#options.storage.close();
  }

  async #tryToBegin(attempt: Scope): Promise<void> {
    const { signal } = attempt;
    const { storage, data, bus, clock, random, logger } = this.#options;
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
    const opened = await openSoundStorage({ open, data, bus, clock, random, logger, signal, onDamage });
    if (isOver) this.#goOn(() => this.clusterEnded());
    else if (data.clusterId === null) await this.#findCluster(opened, attempt);
    else await this.#resume(opened, data.clusterId, signal);
  }

  async #resume(storage: Storage, clusterId: string, signal: AbortSignal): Promise<void> {
    const { data, logger } = this.#options;
    // Only a new incarnation of a member that was damaged may come with nothing.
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
    this.#takePart(clusterId, { ...storage, recovered }, false, signal);
  }

  /** Of which cluster this node would found; null while it belongs to one. */
  get foundingWish(): FoundingWish | null {
    return this.#options.data.clusterId === null ? this.#wish() : null;
  }

  #wish(): FoundingWish {
    const { data, keys, expect, clock, bus } = this.#options;
    // Who could have had anything of it is here, and has not.
    const isGone = this.#left !== null && isForgotten(bus.peers(), this.#left);
    const hasHost = (data.follows !== null && !isGone) || keys?.host != null;
    return { expect, isPatient: hasHost && clock.nowMs() < this.#patienceEndMs };
  }

  get #discoveryMs(): number {
    const { hasSeeds, expect } = this.#options;
    if (this.#wish().isPatient) return PATIENT_DISCOVERY_MS;
    return hasSeeds && expect === 1 ? DISCOVERY_MS : 0;
  }

  async #findCluster({ log, store }: Storage, attempt: Scope): Promise<void> {
    const { signal } = attempt;
    const { data, bus, clock, logger, random } = this.#options;
    const { memberId } = data;
    this.#patienceEndMs = clock.nowMs() + PATIENT_DISCOVERY_MS;
    const found = await foundOrJoin({
      ...{ bus, nodeId: data.identity.nodeId, memberId, promises: data },
      wish: () => this.#wish(),
      discoveryMs: () => this.#discoveryMs,
      scope: attempt,
      clock,
      logger,
    });
    if (found.kind === "retired") return this.#goOn(() => this.#retired());
    if (found.kind === "invited") {
      const recovered = await (found.founders === null ? beginLog(log) : foundCluster(log, found.founders));
      await data.joinCluster(found.clusterId, true);
      logger.log("info", "Joined a cluster.", { cluster: found.clusterId });
      this.#takePart(found.clusterId, { log, store, recovered }, false, signal);
      return;
    }
    const { clusterId, recovered } = await establishCluster({ ...found, log, data, clock, random });
    logger.log("info", "Created a cluster.", { cluster: clusterId, voters: found.voters });
    this.#takePart(clusterId, { log, store, recovered }, true, signal);
  }

  #takePart(clusterId: string, storage: Storage, isFounder: boolean, signal: AbortSignal): void {
    if (signal.aborted) return;
    const { nodeName, placement, scoreCard, data, ...parts } = this.#options;
    const self = () => ({ name: nodeName, note: scoreCard.note, upMs: this.upMs });
    const onFailed = (error: unknown): void => this.#failed(error);
    const scope = parts.scope.child(onFailed);
    this.#memberScope = scope;
    this.#member = new Member({
      ...parts,
      ...storage,
      scope,
      ...{ clusterId, memberId: data.memberId, session: data.session, isFounder },
      placement: placement === "manual" ? null : { self, policy: DEFAULT_PLACEMENT_POLICY },
      onFailed,
      onEnded: () => this.#goOn(() => this.clusterEnded()),
    });
    const { bus, clock } = parts;
    this.#others = new OtherNodes({ bus, clusterId, nodeId: data.identity.nodeId, scope, clock });
    // Who holds no data finds the leader by what the members say.
    this.#member.replica.leadership.onChange(this.#onChange);
    this.#membershipCheck = this.#startMembershipCheck(this.#member, clusterId, scope);
    this.#damage = null;
    this.#onChange();
  }

  #startMembershipCheck({ replica }: Member, clusterId: string, scope: Scope): MembershipCheck {
    const { data, bus, clock, logger } = this.#options;
    const { memberId } = data;
    return new MembershipCheck({
      ...{ bus, nodeId: data.identity.nodeId, clusterId, memberId, scope, clock, logger },
      isReturning: () => data.isRejoining,
      isLeaving: () => this.#isLeaving,
      isLed: () => replica.status().leader !== null,
      onJoined: () => this.#tookPlace(),
      onRetired: () => this.#goOn(() => this.#retired()),
    });
  }

  /** A full disk may be in the way: it is told again, and tried again. */
  async #tookPlace(): Promise<void> {
    const { data, logger } = this.#options;
    await data.tookPlace().catch((error: unknown) => {
      logger.log("warn", "Failed to record that this node has joined the cluster.", { reason: error });
    });
  }

  /** Starts a change that no caller waits for. */
  #goOn(change: () => Promise<void>): void {
    this.#options.scope.spawn(change());
  }

  async #retired(): Promise<void> {
    const { data, random, bus } = this.#options;
    const { clusterId, memberId, identity } = data;
    const asker = {
      bus,
      nodeId: identity.nodeId,
      clusterId: clusterId ?? "",
      signal: this.#options.scope.signal,
    };
    // Whoever put it out may not have known that it had the last whole copy, or what a disk of the others has lost.
    const isWorthless =
      clusterId !== null && (await isExpendable(asker, memberId)) && (await this.#isHeldByLeader(clusterId));
    const why =
      "This member was removed from the cluster. The node will rejoin as a new member, without data.";
    await this.change(why, async () => {
      await data.beginAnew(random, { isWorthless });
    });
  }

  /** True if the leader says that it has all that this member has in its log. */
  async #isHeldByLeader(clusterId: string): Promise<boolean> {
    const peers = this.#options.bus.peers();
    const [led] = leadersOf(peers, clusterId);
    const leader = led && peers.get(led.leader)?.presence?.memberId;
    if (leader === undefined) return false;
    return (await this.#member?.isHeldBy(leader)) ?? false;
  }

  /** It held nothing that this node knows of: the node goes on in another one of its name, or founds one. */
  clusterEnded(): Promise<void> {
    const { data, random, bus } = this.#options;
    const { clusterId } = data;
    const peers = bus.peers();
    // One that takes nobody in at present may hold something.
    const isGone = clusterId === null || wasBlank(peers, clusterId) || isForgotten(peers, this.#memberIds);
    const absent = isGone ? null : clusterId;
    const follows = (clusterId && clusterToFollow(peers, clusterId)) ?? (this.isOrphan ? absent : null);
    this.#left = follows !== null && follows === clusterId ? this.#memberIds : null;
    // Unless this member's own log proves that the cluster was empty, its data is quarantined.
    const isWorthless = this.#member?.isBlank === true;
    const why = "Leaving an empty cluster to join another cluster with the same name.";
    return this.change(why, async () => {
      await data.beginAnew(random, { leavesCluster: true, follows, isWorthless, isKept: !isWorthless });
    });
  }

  /** While the node takes part. The same failure may be told by several of its parts. */
  #failed(error: unknown): void {
    const { onFailed } = this.#options;
    if (this.#member === null || !isTrivetError(error) || !this.#isMendable(error, this.#member)) {
      onFailed(error);
      return;
    }
    if (this.#damage !== null) return;
    this.#damage = { error, waitsFor: "closing the corrupt data" };
    const member = this.#member;
    this.#goOn(() => this.#mend(member, error));
  }

  /** True for damage that a start would find, and go on from without a person. */
  #isMendable({ code }: TrivetError, member: Member): boolean {
    if (code === "log-lost") return true;
    // Where nothing takes the databases' place, the next start serves what can be read of them.
    const isLogWhole = member.replica.status().firstIndex === 1;
    return code === "store-damaged" && (this.#options.data.hasCompanions || isLogWhole);
  }

  /** The data was found to be damaged while it was at work: as a start does that finds it so. */
  async #mend(member: Member, { code, message }: TrivetError): Promise<void> {
    const { data } = this.#options;
    this.#onChange();
    if (code === "log-lost") {
      // mark: membership: a log that has lost its end is replaced while the agent runs
      await data.noteLostLog(message);
    } else {
      // mark: membership: damaged databases are replaced while the agent runs
      member.replica.leaveStore();
      await Promise.all([
        data.noteDamagedDatabases(message),
        member.replica.leadership.handOver(HAND_OVER_MS),
      ]);
    }
    await this.change("This node's data is corrupt.", async () => undefined);
  }
}
