import { invariant } from "../../platform/invariant.ts";
import { ConfigurationHistory } from "./configuration-change.ts";
import { Durability } from "./durability.ts";
import { EntryLog } from "./entry-log.ts";
import type { LeaderMessage, Message } from "./messages.ts";
import { type LogWrite, Outbox } from "./outbox.ts";
import { Pace, type Timing } from "./pace.ts";
import { hasQuorum, votersOf } from "./quorum.ts";
import { SignsOfLife } from "./signs-of-life.ts";
import type {
  Configuration,
  Entry,
  HardState,
  LogPosition,
  MemberId,
  PlacedConfiguration,
  RaftLimits,
} from "./types.ts";

/** See `Core.recentWriteMs`. */
const WRITE_TIMES_VALID_MS = 60_000;

export interface RaftOptions {
  readonly id: MemberId;
  /** The configured timing. `Pace` adjusts it to measured latencies. */
  readonly timing: Timing;
  readonly limits: RaftLimits;
  /** Returns a float in [0, 1). This is the only source of randomness. */
  readonly random: () => number;
  /** False while the state machine has been lost, and the log does not reach back far enough to rebuild it. See `Core.mayCampaign`. */
  readonly hasStateMachine: () => boolean;
  /** The upper bound of the random amount that is added to `Core.freshTerm` at startup. Use 0 in tests that expect exact term numbers. */
  readonly termLeapMax: number;
  /** `base`, `entries` and `hardState` are the contents of the durable log. */
  readonly base: LogPosition;
  readonly entries: readonly Entry[];
  readonly hardState: HardState;
  /** The last configuration that the state machine has applied. Its entry may have been compacted. */
  readonly configuration: PlacedConfiguration;
}

/** Describes a snapshot that has durably replaced the state machine. */
export interface RestoredSnapshot extends LogPosition {
  /** The last configuration up to `index`. */
  readonly configuration: PlacedConfiguration;
}

/**
 * The state that all roles share: term, vote, log, configuration and outgoing messages. A role keeps no state that another role
 * needs.
 *
 *     log.base <= commit <= log.lastIndex   a violation means data loss
 *     persisted          <= log.lastIndex   entries up to `persisted` are durable on this member (`Durability`)
 */
export class Core {
  readonly id: MemberId;
  readonly log: EntryLog;
  readonly outbox = new Outbox();
  readonly pace: Pace;
  readonly limits: RaftLimits;
  readonly #signsOfLife = new SignsOfLife();
  nowMs = 0;
  readonly #configurations: ConfigurationHistory;
  readonly #random: () => number;
  readonly #hasStateMachine: () => boolean;
  #term: number;
  #vote: MemberId | null;
  #commit: number;
  readonly #durability: Durability;
  /** An entry that another member reported as committed but that is not in this log yet. */
  #committedAhead: LogPosition | null = null;
  /** The highest commit index that a leader has reported. It may be far ahead of the log. */
  #leaderCommit = 0;
  /**
   * The minimum term of the next campaign. At startup it is set a random distance above the stored term, because a faulty disk may have
   * lost this member's vote in a later term. If this member campaigned in that term, the term could get a second leader, and the entries of
   * the two leaders could be mistaken for each other.
   */
  freshTerm: number;
  /** The leader that has asked this member to fetch a snapshot since the last `takeEffects`. */
  snapshotFrom: MemberId | null = null;
  /** Set to a leader's term if that leader lacks entries that this member has committed. This member is then "forked". Otherwise null. */
  forkedTerm: number | null = null;
  /** The position of an installed snapshot that has not been passed to the durable log yet. */
  #restored: LogPosition | null = null;

  constructor(options: RaftOptions) {
    this.id = options.id;
    this.pace = new Pace(options.timing);
    this.limits = options.limits;
    this.#random = options.random;
    this.#hasStateMachine = options.hasStateMachine;
    this.log = new EntryLog(options.base, options.entries);
    this.#configurations = new ConfigurationHistory(options.configuration);
    this.#configurations.append(options.entries);
    this.#term = options.hardState.term;
    this.#vote = options.hardState.vote;
    this.freshTerm = this.#term + 1 + Math.floor(options.termLeapMax * options.random());
    invariant(this.#term >= this.log.lastTerm, "the hard state is older than the log");
    // `takeWrite` stores a commit index only after the entries up to it are durable.
    invariant(options.hardState.commit <= this.log.lastIndex, "committed entries are missing from the log");
    invariant(options.configuration.index <= this.log.lastIndex, "the state machine is ahead of the log");
    this.#commit = Math.max(options.hardState.commit, options.base.index);
    this.#durability = new Durability(this.log.lastIndex);
  }

  get term(): number {
    return this.#term;
  }

  get vote(): MemberId | null {
    return this.#vote;
  }

  get commit(): number {
    return this.#commit;
  }

  /** The highest index that this member knows to be committed, even if the entry has not arrived yet. */
  get knownCommit(): number {
    return Math.max(this.#commit, this.#committedAhead?.index ?? 0, this.#leaderCommit);
  }

  /** Entries up to this index are durable on this member, in the log or in the state machine. */
  get persisted(): number {
    return this.#durability.persisted;
  }

  /** The highest index that is both committed and durable on this member. */
  get applicable(): number {
    return Math.min(this.#commit, this.persisted);
  }

  get configuration(): Configuration {
    return this.#configurations.current;
  }

  /** The position of the entry at the commit index. */
  get committed(): LogPosition {
    const term = this.log.term(this.#commit);
    invariant(term !== undefined, `no term at ${this.#commit}, which is committed`);
    return { index: this.#commit, term };
  }

  /** The log index of the active configuration. */
  get configurationIndex(): number {
    return this.#configurations.index;
  }

  get isVoter(): boolean {
    return votersOf(this.configuration).has(this.id);
  }

  get timing(): Timing {
    return this.pace.timing;
  }

  /** If the oldest pending write is unfinished at this time, the disk counts as stalled or full. Infinity if no write is pending. */
  get diskHangsMs(): number {
    return this.#hangsMs(0);
  }

  /** How long a write usually takes, or how long one has been stalled. 0 on a disk that has been idle for long, whose speed is unknown. */
  get recentWriteMs(): number {
    const { typicalMs, sampledMs } = this.pace.writes;
    const stalledMs = this.nowMs >= this.diskHangsMs ? this.#pendingMs : 0;
    return Math.floor(Math.max(stalledMs, this.nowMs - sampledMs < WRITE_TIMES_VALID_MS ? typicalMs : 0));
  }

  /** A pessimistic estimate of how long a write takes. */
  get worstWriteMs(): number {
    return Math.ceil(Math.max(this.pace.writes.worstMs, this.#pendingMs));
  }

  get #pendingMs(): number {
    return Math.max(0, this.nowMs - this.#durability.oldestIssuedMs(0));
  }

  #hangsMs(sequence: number): number {
    return this.#durability.oldestIssuedMs(sequence) + 2 * this.timing.electionMs;
  }

  /**
   * A member may campaign if it is a voter and its disk can store its vote. It may do so even if its disk has no space for pending entries,
   * because it may be the only survivor whose log can win an election.
   *
   * A removed member may also campaign until it knows that its removal is committed. This is needed because the remaining voters may not
   * have the removal entry yet, and may then be unable to elect a leader among themselves (Raft thesis 4.2.2).
   *
   * A forked member (see `forkedTerm`) must not win by its own vote alone, because it would then overwrite the others' history.
   *
   * A member that has lost its state machine only votes. As the leader, it could neither serve clients nor send a snapshot.
   */
  get mayCampaign(): boolean {
    if (!this.#hasStateMachine() || this.nowMs >= this.#hangsMs(this.outbox.hardStateDurableUpTo))
      return false;
    if (this.forkedTerm !== null && hasQuorum(this.configuration, (voter) => voter === this.id)) return false;
    if (this.isVoter) return true;
    const { index, previous } = this.#configurations;
    return index > this.#commit && votersOf(previous).has(this.id);
  }

  /** Returns a random election timeout in [T, 2T) (Raft 5.2). A slow member waits twice as long, so that it wins only if no other can. */
  drawElectionMs(baseMs = this.timing.electionMs): number {
    return baseMs * (1 + this.#random()) * (this.pace.isSlow ? 2 : 1);
  }

  enterTerm(term: number): void {
    invariant(term > this.#term, `term ${term} does not follow ${this.#term}`);
    this.#term = term;
    this.#vote = null;
    this.#signsOfLife.termBegins();
    this.outbox.hardStateChanged();
  }

  /** Whether `message`, which must be of the current term, is fresh evidence that the leader is alive. See `SignsOfLife`. */
  isSignOfLife(message: LeaderMessage): boolean {
    return this.#signsOfLife.take(message, this.log, this.#commit);
  }

  /** A member votes for at most one candidate per term (Raft 5.2). */
  voteFor(candidate: MemberId): void {
    invariant(this.#vote === null || this.#vote === candidate, `a second vote in term ${this.#term}`);
    if (this.#vote === candidate) return;
    this.#vote = candidate;
    this.outbox.hardStateChanged();
  }

  append(entries: readonly Entry[]): void {
    this.log.append(entries);
    this.#configurations.append(entries);
    if (this.#committedAhead !== null) this.learnCommitted(this.#committedAhead);
  }

  /**
   * Records that the entry at `position` is committed, whichever member reported it. If this log contains that entry, all entries
   * up to it are committed here too (Log Matching, Raft 5.3).
   */
  learnCommitted(position: LogPosition): void {
    if (this.log.term(position.index) === position.term) {
      this.commitTo(position.index);
      this.#committedAhead = null;
    } else if (position.index > (this.#committedAhead?.index ?? this.#commit)) {
      // mark: raft: an entry is known to be committed before it comes
      this.#committedAhead = position;
    }
  }

  /** Drops entries that conflict with a new leader's log. A committed entry is never dropped (Raft 5.4.3). */
  truncate(from: number): void {
    invariant(from > this.#commit, `entry ${from} is committed and cannot be replaced`);
    if (from <= this.configurationIndex) {
      // mark: raft: an uncommitted configuration is rolled back
      this.#configurations.truncate(from);
    }
    this.log.truncate(from);
    this.#durability.truncated(from);
  }

  /** Records the leader's commit index without committing anything here, because the local log may not match the leader's yet. */
  heardCommit(index: number): void {
    this.#leaderCommit = Math.max(this.#leaderCommit, index);
  }

  /** Advances the commit index, which never decreases. */
  commitTo(index: number): void {
    if (index <= this.#commit) return;
    invariant(
      index <= this.log.lastIndex,
      `commit ${index} is beyond the log, which ends at ${this.log.lastIndex}`,
    );
    this.#commit = index;
  }

  /** Drops the entries up to `base`. The state machine must hold them durably. */
  compact(base: LogPosition): void {
    if (base.index <= this.log.base.index) return;
    invariant(base.index <= this.applicable, `entry ${base.index} cannot be dropped: it is not applied`);
    invariant(this.log.term(base.index) === base.term, `entry ${base.index} is not of term ${base.term}`);
    this.log.rebase(base);
    this.#configurations.compact(base.index);
  }

  /**
   * Call this once a snapshot has replaced the state machine, and this member's term is at least the snapshot's. Returns true if the
   * snapshot is ahead of `applicable`. In that case the log now starts after the snapshot, and the next write stores the new base.
   */
  restore({ index, term, configuration }: RestoredSnapshot): boolean {
    if (index <= this.applicable) {
      // Adopt the snapshot's configuration anyway. This member may have lost its own copy, if it compacted the configuration's log entry
      // and then lost its state machine.
      this.#configurations.rebase(index, configuration);
      return false;
    }
    invariant(term <= this.#term, `a snapshot of term ${term} came in term ${this.#term}`);
    if (this.log.term(index) === term) {
      // mark: raft: a snapshot ends within the log
      this.#configurations.rebase(index, configuration);
      this.#durability.covered(index);
    } else {
      // mark: raft: a snapshot replaces the log
      this.#configurations.replace(configuration);
      this.#durability.replaced(index);
    }
    this.log.rebase({ index, term });
    this.#restored = { index, term };
    this.#commit = Math.max(this.#commit, index);
    const ahead = this.#committedAhead;
    this.#committedAhead = null;
    if (ahead !== null) this.learnCommitted(ahead);
    return true;
  }

  sendAfterEverything(message: Message): void {
    this.outbox.sendAfterEverything(message, this.#isDirty(this.log.lastIndex));
  }

  /**
   * Returns the next write for the disk, or null if none is needed. A new commit index alone does not trigger a write, because it is not
   * worth a sync. Entries after `releasedIndex` do not trigger one either, because the leader is still batching them.
   */
  takeWrite(releasedIndex = this.log.lastIndex): LogWrite | null {
    if (!this.#isDirty(releasedIndex)) return null;
    const { lastIndex } = this.log;
    const entries = this.log.slice(this.#durability.unstable, lastIndex);
    // Store a commit index that excludes the entries of this write. Otherwise a torn write could leave that index beyond the log's end.
    const commit = this.applicable;
    const hardState = { term: this.#term, vote: this.#vote, commit };
    const write = this.outbox.issueWrite({ restored: this.#restored, hardState, entries });
    this.#restored = null;
    this.#durability.handedOut(write.sequence, lastIndex, this.nowMs);
    return write;
  }

  /** Records that the writes up to `sequence` are durable. */
  writesDurable(sequence: number): void {
    for (const issuedMs of this.#durability.done(sequence)) this.pace.writes.wrote(issuedMs, this.nowMs);
    this.outbox.writesDurable(sequence);
  }

  #isDirty(lastIndex: number): boolean {
    return this.#restored !== null || this.#durability.unstable <= lastIndex || this.outbox.isHardStateDirty;
  }
}
