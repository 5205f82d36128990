import { invariant } from "../../platform/invariant.ts";
import type { ConfigurationTarget } from "./configuration-change.ts";
import { Core, type RaftOptions, type RestoredSnapshot } from "./core.ts";
import type { ChangeRefusal, ProposeResult } from "./leader.ts";
import type { Message } from "./messages.ts";
import type { LogWrite } from "./outbox.ts";
import type { Timing } from "./pace.ts";
import type { PeerStatus } from "./peers.ts";
import { type ReadResult, Reads } from "./reads.ts";
import type { Role } from "./role.ts";
import { Roles } from "./roles.ts";
import type { Configuration, Entry, LogPosition, MemberId } from "./types.ts";

const NOT_LEADER = { kind: "refused", reason: "not-leader" } as const;

/** The work that the caller must do now, like etcd's `Ready`. Every field must be handled, in any order. */
interface Effects {
  /**
   * Make this write durable, then call `persisted(sequence)`. Writes must reach the disk in order. But if entries cannot be written, two
   * things may be stored ahead of them: the newest term and vote (`hardStatePersisted`), and a snapshot's position (`LogWrite.restored`).
   */
  readonly write: LogWrite | null;
  /** Send these now. Messages that depend on a write are returned later, after `persisted` or `hardStatePersisted`. */
  readonly messages: readonly Message[];
  readonly reads: readonly ReadResult[];
  /**
   * Fetch a snapshot from this leader, then call `restore`. The leader repeats its request with every heartbeat, so this field
   * may be set while a fetch is already running.
   */
  readonly snapshotFrom: MemberId | null;
}

/**
 * The Raft algorithm for one member, as a pure state machine. Its inputs are messages, time and finished writes, and its outputs
 * are effects. It never waits and uses no clock, disk or network.
 *
 *     step / tick / propose / read / persisted   ->  takeEffects()
 *
 * Before any input, call `advance` with the current time. After each batch of inputs, call `tick` and then `takeEffects`. In this order,
 * Raft counts the responses that have already arrived before it fires any timeout.
 *
 * "Raft 5.2" cites Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm". "Raft thesis" cites Ongaro's 2014 thesis.
 */
export class Raft {
  readonly #core: Core;
  readonly #reads = new Reads();
  readonly #roles: Roles;

  constructor(options: RaftOptions) {
    this.#core = new Core(options);
    this.#roles = new Roles(this.#core, this.#reads);
    const { firstElectionMs } = this.#core.timing;
    if (firstElectionMs !== undefined)
      this.#roles.follower?.campaignWithin(this.#core.drawElectionMs(firstElectionMs));
  }

  get id(): MemberId {
    return this.#core.id;
  }

  get role(): Role["kind"] {
    return this.#roles.current.kind;
  }

  get term(): number {
    return this.#core.term;
  }

  get leader(): MemberId | null {
    return this.#roles.current.leader;
  }

  get lastIndex(): number {
    return this.#core.log.lastIndex;
  }

  /** The index of the first retained entry, or `lastIndex + 1` if the log is empty. */
  get firstIndex(): number {
    return this.#core.log.firstIndex;
  }

  /** The position before `firstIndex`. The state machine holds all entries up to it. */
  get base(): LogPosition {
    return this.#core.log.base;
  }

  /** The total size of the retained entries. */
  get logBytes(): number {
    return this.#core.log.bytes;
  }

  get commitIndex(): number {
    return this.#core.commit;
  }

  /** The position of the entry at the commit index. */
  get committed(): LogPosition {
    return this.#core.committed;
  }

  get knownCommitIndex(): number {
    return this.#core.knownCommit;
  }

  /**
   * The highest index that may be applied: it is committed and also durable on this member. If an entry were applied before it is
   * locally durable, a crash could leave the database ahead of the log.
   */
  get applicableIndex(): number {
    return this.#core.applicable;
  }

  /**
   * Whether this member durably holds all entries up to the given position. Pass only a position that the cluster has committed, even if
   * this member does not know that yet. Compacted entries are assumed to match, unless this member is known to be forked.
   */
  holds({ index, term }: LogPosition): boolean {
    const { persisted, log } = this.#core;
    return index < log.base.index ? !this.isForked : index <= persisted && log.term(index) === term;
  }

  /**
   * True if this member has committed entries that a leader lacks. This happens only if a disk has lost synced data. Raft cannot
   * decide which history should survive, so this member counts for no quorum until a leader has those entries.
   */
  get isForked(): boolean {
    return this.#core.forkedTerm !== null;
  }

  /** Marks this member as forked. Call if the leader's snapshot lacks entries committed here. Raft cannot see that in a compacted log. */
  foundForked(): void {
    this.#core.forkedTerm = this.#core.term;
  }

  get configuration(): Configuration {
    return this.#core.configuration;
  }

  /** The log index of the configuration, or 0 if none is known. */
  get configurationIndex(): number {
    return this.#core.configurationIndex;
  }

  get isVoter(): boolean {
    return this.#core.isVoter;
  }

  get isTransferring(): boolean {
    return this.#roles.leader?.isTransferring ?? false;
  }

  /** True if this member leads, and the other voters would be much faster without it. The caller should then `resign`. */
  get isSlowLeader(): boolean {
    return this.#roles.leader?.isSlow ?? false;
  }

  /** All other members, including learners. Null unless this member is the leader. */
  get peers(): readonly PeerStatus[] | null {
    return this.#roles.leader?.peers ?? null;
  }

  /** The size of the uncommitted entries of this leader's term, or 0 if this member is not the leader. */
  get uncommittedBytes(): number {
    return this.#roles.leader?.uncommittedBytes ?? 0;
  }

  /** The effective timing: the configured values, raised if the measured latencies require it. */
  get timing(): Timing {
    return this.#core.timing;
  }

  /** The latest time at which `tick` must be called, on the caller's clock. */
  get deadlineMs(): number {
    return this.#roles.current.deadlineMs;
  }

  /** Returns the entries `from` to `to` inclusive, up to `bytesMax`. The first entry is returned even if it exceeds the limit. */
  entries(from: number, to: number, bytesMax: number): readonly Entry[] {
    return this.#core.log.slice(from, to, bytesMax);
  }

  /** Advances the time without firing timeouts, so that inputs that may have arrived before a deadline are handled first. */
  advance(nowMs: number): void {
    invariant(nowMs >= this.#core.nowMs, "raft time went back");
    this.#core.nowMs = nowMs;
  }

  /** Advances the time and fires any timeout that is due. `nowMs` must never decrease. */
  tick(nowMs: number): void {
    this.advance(nowMs);
    if (nowMs >= this.#roles.current.deadlineMs) this.#roles.current.tick();
  }

  /** Handles one message. Late, duplicate and reordered messages are harmless. */
  step(message: Message): void {
    invariant(message.to === this.#core.id, `a message for ${message.to} came to ${this.#core.id}`);
    this.#roles.step(message);
  }

  /** Appends a command to the replicated log. Only the leader accepts proposals. */
  propose(command: Uint8Array): ProposeResult {
    return this.#roles.leader?.propose(command) ?? NOT_LEADER;
  }

  /**
   * Changes the membership to `target`. Only the leader accepts changes. A change takes effect immediately. It is complete when
   * the returned entry is committed, along with the entry that leaves the joint configuration, if any.
   *
   * A new voter counts towards the quorum immediately, so it should first catch up as a learner.
   */
  changeConfiguration(target: ConfigurationTarget): ProposeResult<ChangeRefusal> {
    return this.#roles.leader?.changeConfiguration(target) ?? NOT_LEADER;
  }

  /** Requests a read index for a linearizable read. The result arrives in `Effects.reads`. Returns false if this is not the leader. */
  read(id: number): boolean {
    if (this.#roles.leader === null) return false;
    this.#reads.add(id);
    return true;
  }

  /** Transfers leadership to `to`, or to the best voter. Returns false if this member is not the leader or there is no valid target. */
  transferLeadership(to: MemberId | null = null): boolean {
    return this.#roles.leader?.transferTo(to) ?? false;
  }

  /** Transfers leadership to `to`, and steps down even if that fails. Does nothing unless this member leads and `to` is another voter. */
  resign(to: MemberId): void {
    this.#roles.leader?.resign(to);
  }

  /**
   * Hints that `leader` is gone because its connection died. If it is the current leader, this member forgets it and campaigns
   * within `delayMs`. A wrong hint is safe, because the pre-vote fails while a quorum still hears from the leader.
   */
  leaderLost(leader: MemberId, delayMs: number): void {
    const { follower } = this.#roles;
    if (follower?.leader === leader) follower.campaignWithin(delayMs);
  }

  /** Hints that `member` may have died, restarted or lost its leader. A leader that has paused its heartbeats to `member` resumes them. */
  wake(member: MemberId): void {
    this.#roles.leader?.wake(member);
  }

  /** Campaigns without waiting for an election timeout. Use when no leader can exist, as in a new or single-member cluster. */
  campaignAtOnce(): void {
    this.#roles.follower?.campaignWithin(0);
  }

  /** Records that another member knows `position` to be committed. This member commits it once its own log has that entry (Raft 5.3). */
  learnCommitted(position: LogPosition): void {
    this.#core.learnCommitted(position);
  }

  /** Drops the entries up to `base`, which must be applied and durable in the state machine. An older `base` is ignored. */
  compact(base: LogPosition): void {
    this.#core.compact(base);
  }

  /**
   * Call after a snapshot has durably replaced the state machine. Returns false, and leaves the log unchanged, if
   * `applicableIndex` has already reached the snapshot. Otherwise the log restarts after the snapshot, and keeps its later
   * entries only if it contains the snapshot's position.
   */
  restore(snapshot: RestoredSnapshot): boolean {
    const core = this.#core;
    const isNew = snapshot.index > core.applicable;
    if (isNew && snapshot.term > core.term) {
      // mark: raft: a snapshot of a later term
      core.enterTerm(snapshot.term);
      this.#roles.becomeFollower(null);
    } else if (isNew && this.#roles.isCampaigning) {
      // mark: raft: a snapshot ends a campaign
      this.#roles.becomeFollower(null);
    }
    // A leader has all committed entries (Raft 5.4.3). If the snapshot does not match its log, another leader has been elected.
    const isOvertaken = isNew && core.log.term(snapshot.index) !== snapshot.term;
    if (isOvertaken && this.#roles.leader !== null) this.#roles.becomeFollower(null);
    if (!core.restore(snapshot)) return false;
    this.#roles.follower?.restored();
    return true;
  }

  /** Returns the term at `index`, or undefined if the index is outside the log. */
  termAt(index: number): number | undefined {
    return this.#core.log.term(index);
  }

  /**
   * Call when the term and vote of the writes up to `sequence` are durable, but their entries cannot be written yet. This member can then
   * still send its votes. Call `persisted` later, when the entries are durable too.
   */
  hardStatePersisted(sequence: number): void {
    this.#core.outbox.hardStateDurable(sequence);
  }

  /** Call when the writes up to `sequence` are durable. `sequence` must increase with each call. */
  persisted(sequence: number): void {
    this.#core.writesDurable(sequence);
    this.#roles.leader?.persisted(this.#core.persisted);
  }

  /** Returns the effects of all inputs since the last call. Each effect is returned once. */
  takeEffects(): Effects {
    const messages: Message[] = [];
    // Deliver this member's votes for itself like any other message. They may change its role and produce more messages, so loop.
    for (let isSettled = false; !isSettled;) {
      this.#roles.current.flush();
      isSettled = true;
      for (const message of this.#core.outbox.take()) {
        if (message.to !== this.#core.id) messages.push(message);
        else {
          isSettled = false;
          this.step(message);
        }
      }
    }
    const { snapshotFrom } = this.#core;
    this.#core.snapshotFrom = null;
    const write = this.#core.takeWrite(this.#roles.leader?.releasedIndex);
    return { write, messages, reads: this.#reads.takeResults(), snapshotFrom };
  }
}
