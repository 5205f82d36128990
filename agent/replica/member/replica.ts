import type { Scope } from "../../platform/async/scope.ts";
import { Waiters } from "../../platform/async/waiters.ts";
import type { Clock } from "../../platform/clock.ts";
import { invariant } from "../../platform/invariant.ts";
import type { Logger } from "../../platform/logger.ts";
import type { Random } from "../../platform/random.ts";
import type { RestoredSnapshot } from "../../raft/core.ts";
import type { Timing } from "../../raft/pace.ts";
import type { PeerStatus } from "../../raft/peers.ts";
import type { MemberId, RaftLimits } from "../../raft/types.ts";
import { contradicts } from "../../store/data/snapshot.ts";
import type { LogPosition } from "../../store/data/types.ts";
import type { Store } from "../../store/store.ts";
import { isOneHistory } from "../consensus/align-log.ts";
import { Applier } from "../consensus/applier.ts";
import { ApplyLag } from "../consensus/apply-lag.ts";
import { Consensus, type ConsensusOptions, type StepChanges } from "../consensus/consensus.ts";
import { boundOf, LogRetention } from "../consensus/log-retention.ts";
import { LogTime } from "../consensus/log-time.ts";
import { placedConfiguration } from "../consensus/membership-record.ts";
import type { ReplicaLog, Transport } from "../ports.ts";
import type { ReplicaState } from "../snapshot/replica-state.ts";
import { SnapshotManager, type SnapshotManagerOptions } from "../snapshot/snapshot-manager.ts";
import { stopping } from "../sql-errors.ts";
import type { Brake } from "./backpressure.ts";
import { IndexReads } from "./index-reads.ts";
import { Leadership } from "./leadership.ts";
import { MemberChanges } from "./member-changes.ts";
import { Proposer } from "./proposer.ts";
import { type ReplicaStatus, replicaStatusOf } from "./replica-status.ts";

export interface ReplicaOptions {
  readonly clusterId: string;
  readonly memberId: MemberId;
  readonly timing: Timing;
  readonly raftLimits?: RaftLimits;
  readonly recovered: ConsensusOptions["recovered"];
  /** See `ConsensusOptions`. */
  readonly isFounder: boolean;
  readonly log: ReplicaLog;
  /** Why the log is to take no entries now, for reasons outside of the replica; null if it may. */
  readonly entryRefusal: () => string | null;
  readonly store: Store;
  /** Where all of this is. */
  readonly disk: SnapshotManagerOptions["disk"];
  /** Above it, about half of the log is dropped; who needs more than what is left gets a snapshot. */
  readonly logRetainBytes: number;
  readonly transport: Transport;
  /** When it closes, reads that wait get `stopping`, and writes `outcome-unknown`. */
  readonly scope: Scope;
  readonly clock: Clock;
  readonly random: Random;
  readonly logger: Logger;
  /** The disk or the database failed, or an invariant broke: the agent must stop and start again. */
  readonly onFailed: (error: unknown) => void;
}

/**
 * One member of the replicated state machine: consensus decides the order of commands, the applier feeds them to the
 * store, and whoever proposed one here gets its answer.
 *
 *     proposer, reads, members -> consensus -> log, other members
 *                                     |
 *                                     v
 *                       copy -> applier -> store        leadership: who may do all this
 *
 * What others may ask of a member stands in its parts; here is what joins them: what is told to whom when consensus has moved, an entry
 * was applied, or the copy was replaced.
 */
export class Replica {
  readonly leadership: Leadership;
  readonly proposer: Proposer;
  readonly reads: IndexReads;
  readonly members: MemberChanges;
  readonly snapshots: SnapshotManager;
  readonly copy: ReplicaState;
  readonly logTime: LogTime;
  readonly #options: ReplicaOptions;
  readonly #consensus: Consensus;
  /** Closes early if this member fails. */
  readonly #scope: Scope;
  /** The lifetime of the parts that use the store: see `leaveStore`. */
  readonly #storeScope: Scope;
  readonly #applier: Applier;
  readonly #lag: ApplyLag;
  readonly #retention: LogRetention;
  /** They fail when this member stops. */
  readonly #waiters: Waiters;
  readonly #appliedListeners = new Set<() => void>();
  readonly #installedListeners = new Set<() => void>();

  constructor(options: ReplicaOptions) {
    const { store, recovered, clock } = options;
    // Whoever opened the storage has looked (`assertOneHistory`), and has brought the log up to what was installed.
    invariant(isOneHistory(store, recovered), "the databases do not stand on the log");
    this.#options = options;
    this.#lag = new ApplyLag(clock);
    const waiters = new Waiters(clock);
    this.#waiters = waiters;
    const onFailed = (error: unknown): void => this.#fail(error);
    const scope = options.scope.child(onFailed);
    this.#scope = scope;
    scope.defer(() => waiters.fail(stopping()));
    const storeScope = scope.child();
    this.#storeScope = storeScope;
    // What a database holds was committed; the log's own mark travels with a later write and may be behind.
    const commit = Math.max(recovered.hardState.commit, store.newest.index);
    const consensus = new Consensus({
      ...options,
      entryRefusal: () => options.entryRefusal() ?? this.#entryRefusal(),
      recovered: { ...recovered, hardState: { ...recovered.hardState, commit } },
      configuration: placedConfiguration(store.configuration),
      onProgress: (changes) => this.#onProgress(changes),
      onSnapshotNeeded: (leader) => this.snapshots.needed(leader),
      onRestored: (position) => this.copy.logRestored(position),
      onRead: (id, index) => this.reads.answered(id, index),
      onFailed,
    });
    this.#consensus = consensus;
    scope.defer(() => consensus.stop());
    const raft = (): Consensus["raft"] => consensus.raft;
    const applier = new Applier({
      scope: storeScope,
      clock,
      store,
      onFailed,
      entries: (from, to, bytesMax) => raft().entries(from, to, bytesMax),
      onApplied: (entry, result) => this.proposer.applied(entry, result),
      onBatch: () => this.#onBatch(),
    });
    this.#applier = applier;
    const snapshots = new SnapshotManager({
      ...options,
      raft,
      applier,
      scope: storeScope,
      logBytesMax: boundOf(options.logRetainBytes),
      restore: (snapshot) => this.#restore(snapshot),
      onForked: () => consensus.foundForked(),
      onInstalled: () => {
        for (const listener of this.#installedListeners) listener();
      },
    });
    this.snapshots = snapshots;
    const copy = snapshots.state;
    this.copy = copy;
    const appliedIndex = (): number => applier.appliedIndex;
    this.#retention = new LogRetention({
      ...options,
      retainBytes: options.logRetainBytes,
      log: raft,
      appliedIndex,
      // Before the membership is in the store, the log is all that knows it; without a copy, of everything.
      mayDrop: () => copy.fault === null && store.configuration !== null,
      checkpoint: () => store.checkpoint(),
      heldIndex: () => snapshots.server.heldIndex,
      waitsForReceiver: () => this.#waitsForReceiver,
      neededFrom: () => followedFrom(raft().peers),
      endSnapshot: () => snapshots.server.end("the Raft log grew too large"),
      compact: (base) => consensus.compact(base),
      scope: storeScope,
    });
    const parts = { ...options, scope, consensus, copy, waiters, appliedIndex };
    const brake = (): Brake | null => this.#backpressure();
    this.logTime = new LogTime(clock, options.logger);
    this.proposer = new Proposer({ ...parts, brake, logTime: this.logTime });
    storeScope.defer(() => this.proposer.stop());
    this.reads = new IndexReads({
      ...parts,
      hurry: (index) => applier.hurry(index),
      replay: { committed: commit, last: recovered.entries.at(-1) ?? recovered.base },
    });
    this.leadership = new Leadership({ ...parts, isAnswering: () => this.proposer.isAnswering });
    this.members = new MemberChanges({
      ...{ waiters, clock },
      isLeader: () => this.leadership.isLeader,
      confirmLeadership: () => this.reads.confirmLeadership(),
      configurationIndex: () => raft().configurationIndex,
      propose: (target) => consensus.changeConfiguration(target),
      termAt: (index) => raft().termAt(index),
      membership: () => applier.membership,
    });
    // The database was emptied, or is a copy from long ago: the log does not reach back to its end.
    if (store.applied.index < recovered.base.index) snapshots.quarantine("empty");
  }

  status(): ReplicaStatus {
    return replicaStatusOf({
      ...{ consensus: this.#consensus, applier: this.#applier, lag: this.#lag, snapshots: this.snapshots },
      store: this.#options.store,
    });
  }

  /** Where the applied index will be once the store is done with what it is at. */
  get applyingTo(): number {
    return this.#applier.batchEndIndex;
  }

  /** Where consensus stands here, to be read only. */
  get raft(): Consensus["raft"] {
    return this.#consensus.raft;
  }

  /**
   * True while this member has all that was committed before the present leader, in a copy that can be trusted: it has applied an
   * entry of that one's term.
   */
  get hasWholeCopy(): boolean {
    const { leader, term } = this.#consensus.raft;
    const appliedTerm = this.#consensus.raft.termAt(this.#applier.appliedIndex);
    return this.copy.isWhole && leader !== null && appliedTerm === term;
  }

  /**
   * True if this member holds everything up to that entry, which is committed: in a copy that is whole, and in its log, which goes on
   * where the copy ends. A log that does not is the copy's fault (`empty`).
   */
  holds(position: LogPosition): boolean {
    const { applied, terms } = this.#options.store;
    // Of what the log has forgotten, the store may know.
    if (contradicts({ position: applied, terms }, position)) return false;
    return this.copy.isWhole && this.#consensus.raft.holds(position);
  }

  /** Calls `listener` after each batch that the store has applied. Returns what ends that. */
  onApplied(listener: () => void): () => void {
    this.#appliedListeners.add(listener);
    return () => this.#appliedListeners.delete(listener);
  }

  /** Calls `listener` when the store was replaced, before anything else is applied to it. Returns what ends that. */
  onInstalled(listener: () => void): () => void {
    this.#installedListeners.add(listener);
    return () => this.#installedListeners.delete(listener);
  }

  /** Stores nothing more until `resumeStoring`: applies no entry, and gives up a snapshot on its way. What is applied can be read. */
  pauseStoring(): void {
    void this.#applier.hold("disk");
    this.snapshots.pauseFetching();
  }

  resumeStoring(): void {
    this.#applier.release("disk");
    this.snapshots.resumeFetching();
  }

  /**
   * The store has failed: has nothing to do with it any more, answers no command, and does not count as one that holds the data, though
   * its log goes on. Leadership can still be handed over before the scope closes.
   */
  leaveStore(): void {
    void this.#storeScope.close();
    // The replica stays out of service until the agent has reopened the databases.
    void this.copy.leaveService("damaged");
  }

  #fail(error: unknown): void {
    void this.#scope.close();
    this.#options.onFailed(error);
  }

  #onProgress({ committed, role }: StepChanges): void {
    const { raft } = this.#consensus;
    this.snapshots.setForked(raft.isForked);
    // A leader without a copy looks for a successor at each step: any answer may bring one.
    if (role || this.copy.fault !== null) {
      this.leadership.progressed();
      this.proposer.progressed();
    }
    if (committed) {
      if (raft.role === "leader") this.#applier.hurry(raft.lastIndex);
      this.#applier.advance(raft.applicableIndex);
    }
    this.#noteLag();
    this.snapshots.progressed();
    this.#retention.maybeRun();
    this.#waiters.changed();
  }

  #entryRefusal(): string | null {
    if (!this.#retention.isFull) return null;
    if (this.copy.fault === null) return this.#lagRefusal();
    // mark: replica: entries wait for a fresh copy
    return "The replica is out of service and the Raft log is full. New entries are blocked until a snapshot arrives.";
  }

  #backpressure(): Brake | null {
    // The log needs room for a snapshot, too, and for what comes behind it: a majority may need a member that can only come up by one.
    if (this.#consensus.raft.uncommittedBytes > boundOf(this.#options.logRetainBytes) / 2) {
      // mark: replica: writes wait for a majority
      return "majority";
    }
    if (this.#retention.isFull && this.#applier.appliedIndex < this.#consensus.raft.commitIndex) {
      // mark: replica: writes wait for the leader's slow database
      return "database";
    }
    if (!this.#retention.isFull || !this.#waitsForReceiver) return null;
    // mark: replica: writes wait for the receiver of a snapshot
    return "snapshot";
  }

  /** Only the leader can hold writes back. On any other member, a full log ends the transfer. */
  get #waitsForReceiver(): boolean {
    return this.#consensus.raft.role === "leader" && this.snapshots.server.isActive;
  }

  /** Who leads need not take up more than it can apply: it proposes no faster (`#backpressure`). */
  #lagRefusal(): string | null {
    const { applicableIndex } = this.#consensus.raft;
    if (this.leadership.isLeader || this.#applier.appliedIndex >= applicableIndex) return null;
    // mark: replica: entries wait for a slow database
    return "The database lags behind the Raft log. New entries are blocked until it catches up.";
  }

  #noteLag(): void {
    const { knownCommitIndex, leader } = this.#consensus.raft;
    const { appliedIndex } = this.#applier;
    this.#lag.note({ appliedIndex, knownCommitIndex, isLed: leader !== null });
  }

  #onBatch(): void {
    this.#noteLag();
    for (const listener of this.#appliedListeners) listener();
    this.#retention.maybeRun();
    this.#waiters.changed();
  }

  #restore(snapshot: RestoredSnapshot): boolean {
    const waitsForLog = this.#consensus.restore(snapshot);
    this.proposer.restored(snapshot);
    return waitsForLog;
  }
}

/** What the slowest of those has who come up by a leader's log. Who needs a snapshot, or has another history, does not. */
function followedFrom(peers: readonly PeerStatus[] | null): number {
  const coming = (peers ?? []).filter(
    ({ isActive, state }) => isActive && state !== "snapshot" && state !== "forked",
  );
  return Math.min(Number.POSITIVE_INFINITY, ...coming.map(({ match }) => match));
}
