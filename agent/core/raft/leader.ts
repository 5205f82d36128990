import { invariant } from "../../platform/invariant.ts";
import { type ConfigurationTarget, isJoint, leaveJoint, planChange } from "./configuration-change.ts";
import type { Core } from "./core.ts";
import { entryBytes } from "./entry-log.ts";
import { Handover } from "./handover.ts";
import type { AppendResponse, HeartbeatResponse, Message } from "./messages.ts";
import { PauseSchedule } from "./pace.ts";
import { type PeerStatus, Peers, Replicator } from "./peers.ts";
import type { Reads } from "./reads.ts";
import type { Role, Transitions } from "./role.ts";
import { SlowVoters } from "./slow-voters.ts";
import type { Configuration, Entry, MemberId } from "./types.ts";

/** The leader announces a new commit index within this time, even if it has nothing else to send. */
const COMMIT_NOTICE_MS = 20;
/** This replaces it for the first commit after such a time, because watchers on the followers are waiting, and no append is likely to follow. */
const FIRST_NOTICE_MS = 1;

type ProposeRefusal = "not-leader" | "overloaded" | "transferring";

/** `change-pending`: the active configuration is joint or not yet committed. `unchanged`: it already equals the target. */
export type ChangeRefusal = ProposeRefusal | "change-pending" | "invalid-configuration" | "unchanged";

interface Proposed {
  readonly kind: "proposed";
  readonly index: number;
  readonly term: number;
}

/** `refused` guarantees that nothing was appended. */
export type ProposeResult<Refusal = ProposeRefusal> =
  Proposed | { readonly kind: "refused"; readonly reason: Refusal };

/** Replicates and commits entries, confirms reads, and steps down if no quorum responds. */
export class Leader implements Role {
  readonly kind = "leader";
  readonly protectsLeader = true;
  readonly #core: Core;
  readonly #transitions: Transitions;
  readonly #reads: Reads;
  readonly #peers: Peers;
  readonly #replicator: Replicator;
  readonly #handover: Handover;
  readonly #slow: SlowVoters;
  /** The index of the first entry of this term. Committing it also commits all earlier entries (Raft 5.4.2). */
  readonly #firstIndex: number;
  /** The size of this term's uncommitted entries. */
  #uncommittedBytes = 0;
  #releasedIndex = 0;
  /** The size of the entries after `releasedIndex`. */
  #gatheredBytes = 0;
  #heartbeatMs: number;
  #checkQuorumMs: number;
  /** The time of the last commit. */
  #committedMs: number;
  /** The time at which a commit began to wait for a learner (see `Peers.secondReplicaMatch`), or null if no commit is waiting. */
  #awaitsLearnerSinceMs: number | null = null;
  readonly #pauses = new PauseSchedule();
  /** The end of the pause that the last heartbeats offered (see `Quiescence`). Null if they offered none, or if new work has ended it. */
  #pauseEndMs: number | null = null;

  constructor(core: Core, transitions: Transitions, reads: Reads) {
    // A leader is never forked, because its log is now the history that the other members follow.
    core.forkedTerm = null;
    this.#core = core;
    this.#transitions = transitions;
    this.#reads = reads;
    this.#peers = new Peers(core);
    this.#replicator = new Replicator(core, this.#peers);
    this.#handover = new Handover(core, this.#peers);
    this.#slow = new SlowVoters(core, this.#peers);
    this.#heartbeatMs = core.nowMs;
    this.#committedMs = core.nowMs;
    // The votes may have taken two timeouts to arrive. With less time for the first responses, such a network would never keep a leader.
    this.#checkQuorumMs = core.nowMs + 2 * core.timing.electionMs;
    this.#firstIndex = core.log.lastIndex + 1;
    this.#append({ kind: "noop", index: this.#firstIndex, term: core.term });
  }

  get leader(): MemberId {
    return this.#core.id;
  }

  get deadlineMs(): number {
    return Math.min(this.#routineMs, this.#handover.deadlineMs, this.#diskHangsMs);
  }

  get isTransferring(): boolean {
    return this.#handover.isOn;
  }

  /** True if the other voters would be much faster without this leader. See `SlowVoters`. */
  get isSlow(): boolean {
    return this.#slow.isLeaderSlow;
  }

  get uncommittedBytes(): number {
    return this.#uncommittedBytes;
  }

  /**
   * The last index that is ready to be written and sent. Later commands are held back until the previous batch is committed, because a
   * batch has a high fixed cost compared with one command (like Nagle's algorithm, RFC 896). A command does not wait if no batch is
   * outstanding, and never waits beyond the next heartbeat.
   */
  get releasedIndex(): number {
    return this.#releasedIndex;
  }

  get peers(): readonly PeerStatus[] {
    return this.#peers.status();
  }

  propose(command: Uint8Array): ProposeResult {
    const reason = this.#refusal;
    if (reason !== null) return { kind: "refused", reason };
    const { term } = this.#core;
    const index = this.#core.log.lastIndex + 1;
    return this.#append({ kind: "command", index, term, command });
  }

  /** Starts a membership change. Refuses while the previous change is uncommitted or the configuration is still joint. */
  changeConfiguration(target: ConfigurationTarget): ProposeResult<ChangeRefusal> {
    const { configuration, configurationIndex, commit } = this.#core;
    const isPending = commit < configurationIndex || isJoint(configuration);
    const reason = this.#refusal ?? (isPending ? "change-pending" : null);
    if (reason !== null) return { kind: "refused", reason };
    const next = planChange(configuration, target);
    return typeof next === "string" ? { kind: "refused", reason: next } : this.#appendConfiguration(next);
  }

  /**
   * Transfers leadership to `to`, or to the active voter with the longest matching log. Returns false if there is no such voter.
   * Proposals are refused during the transfer, for at most one election timeout.
   */
  transferTo(to: MemberId | null): boolean {
    return this.#handover.begin(to);
  }

  /** Like `transferTo`, but steps down even if the transfer fails. */
  resign(to: MemberId): void {
    this.#handover.beginFinal(to);
  }

  wake(member: MemberId): void {
    this.#peers.find(member)?.quiescence.end(this.#core.nowMs);
  }

  tick(): void {
    const { nowMs, timing } = this.#core;
    if (nowMs >= this.#handover.deadlineMs) {
      if (this.#handover.isFinal) {
        // mark: raft: leadership ends though nobody has taken it over
        this.#transitions.becomeFollower(null);
        return;
      }
      // mark: raft: a handover fails, and the leader goes on
      this.#handover.cancel();
    }
    if (nowMs >= this.#checkQuorumMs) {
      this.#checkQuorumMs = nowMs + timing.electionMs;
      if (!this.#peers.hearsQuorum()) {
        // mark: raft: a leader that hears no quorum steps down
        this.#transitions.becomeFollower(null);
        return;
      }
    }
    if (nowMs >= this.#diskHangsMs) {
      // mark: raft: a leader whose disk hangs hands over
      this.#handover.beginFinal();
    }
    if (nowMs >= this.#heartbeatMs) {
      // Check commits and reads again, because a configuration change may have turned the responses already received into a quorum.
      this.#maybeCommit();
      this.#confirmReads();
      this.#sendHeartbeats(Math.max(this.#heartbeatMs, this.#restEndMs));
    }
  }

  flush(): void {
    this.#settleConfiguration();
    if (this.#handover.isOn) this.#endPause();
    // A leader knows the true commit index only after committing an entry of its own term. Reads wait for that (Raft thesis 6.4).
    if (this.#core.commit >= this.#firstIndex && this.#reads.beginRound(this.#core.commit)) {
      this.#peers.endPauses();
      this.#sendHeartbeats();
      this.#confirmReads();
    }
    const { commit, limits } = this.#core;
    if (commit >= this.#releasedIndex || this.#gatheredBytes >= limits.gatheredBytesMax) this.#release();
    this.#replicator.sendEntries(this.#releasedIndex);
  }

  step(message: Message): void {
    switch (message.kind) {
      case "append-response":
        this.#stepAppendResponse(message);
        return;
      case "heartbeat-response":
        this.#stepHeartbeatResponse(message);
        return;
      case "append-request":
      case "heartbeat-request":
      case "snapshot-request":
      case "timeout-now":
        invariant(false, `two leaders in term ${message.term}: ${this.#core.id} and ${message.from}`);
        return;
      default:
      // Ignore late votes. The election is already won.
    }
  }

  /** Call when the local log is durable up to `index`. Only then does the leader count itself in the quorum (Raft thesis 10.2.1). */
  persisted(index: number): void {
    const { id, log } = this.#core;
    if (this.#peers.of(id).accepted(index, log.base.index)) this.#maybeCommit();
  }

  #stepAppendResponse({ from, index, hint, committed, isForked }: AppendResponse): void {
    const progress = this.#peers.find(from);
    if (progress === undefined) return;
    const { log, nowMs } = this.#core;
    progress.heardMs = nowMs;
    const isLacking =
      committed !== null && committed.index >= log.base.index && log.term(committed.index) !== committed.term;
    if (isForked || isLacking || index > log.lastIndex) {
      // mark: raft: a leader hears that it lacks what was committed
      progress.becomeForked();
    }
    if (progress.state === "forked") return;
    if (hint === null) {
      if (progress.accepted(index, log.base.index)) this.#maybeCommit();
      this.#handover.maybeFinish(from);
      return;
    }
    // Up to `hint.index`, the peer's terms are at most `hint.term`. So skip the leader's entries with higher terms, which cannot match.
    progress.rejected(index, log.lastIndexWithin(hint.index, hint.term));
  }

  #stepHeartbeatResponse(response: HeartbeatResponse): void {
    const { from, readContext, sentMs, isResting = false, writeMs = 0, withoutLeader } = response;
    const progress = this.#peers.find(from);
    if (progress === undefined) return;
    progress.heardMs = this.#core.nowMs;
    progress.roundTrips.echoed(sentMs, this.#core.nowMs);
    progress.writeMs = writeMs;
    if (withoutLeader) this.#slow.reported(from, withoutLeader);
    progress.quiescence.responded(sentMs, isResting);
    this.#replicator.maybeRetry(from, progress);
    progress.confirmedRead(readContext);
    this.#confirmReads();
    // Resend `timeout-now`, in case it was lost.
    this.#handover.maybeFinish(from);
  }

  #append(entry: Entry): Proposed {
    this.#core.append([entry]);
    this.#pauses.appended(this.#core.nowMs);
    this.#endPause();
    this.#uncommittedBytes += entryBytes(entry);
    this.#gatheredBytes += entryBytes(entry);
    if (entry.kind !== "command") this.#release();
    return { kind: "proposed", index: entry.index, term: entry.term };
  }

  #endPause(): void {
    if (this.#pauseEndMs === null) return;
    // mark: raft: work ends the rest
    const { nowMs, timing } = this.#core;
    // If the pause has made a heartbeat overdue, postpone that heartbeat. The message that ends the pause serves the same purpose.
    if (this.#heartbeatMs <= nowMs) this.#heartbeatMs = Math.min(nowMs + timing.heartbeatMs, this.#routineMs);
    this.#pauseEndMs = null;
    this.#peers.endPauses();
  }

  #release(): void {
    this.#releasedIndex = this.#core.log.lastIndex;
    this.#gatheredBytes = 0;
  }

  /** Appends a configuration. It takes effect immediately, so the entry is committed by a quorum of the new configuration (Raft 6). */
  #appendConfiguration(configuration: Configuration): Proposed {
    const { term, log } = this.#core;
    const result = this.#append({ kind: "configuration", index: log.lastIndex + 1, term, configuration });
    this.#peers.followConfiguration();
    return result;
  }

  /** Once the configuration is committed, leaves the joint state, or transfers leadership if this leader is no longer a voter. */
  #settleConfiguration(): void {
    const { configuration, configurationIndex, commit, id } = this.#core;
    if (commit < configurationIndex) return;
    if (isJoint(configuration)) {
      // Do not append during a transfer. The target would lack this entry and lose the election.
      if (!this.#handover.isOn) this.#appendConfiguration(leaveJoint(configuration));
    } else if (!configuration.voters.includes(id) && !this.#handover.isFinal) {
      // mark: raft: a leader that is voted out hands over
      this.#handover.beginFinal();
      // Announce the commit index. If a successor is already elected, its response has a higher term, which makes this leader step down.
      this.#sendHeartbeats();
    }
  }

  #sendHeartbeats(dueMs = this.#core.nowMs): void {
    this.#release();
    this.#peers.forgetDeparted();
    this.#pauseEndMs = this.#possiblePauseEndMs;
    if (this.#pauseEndMs === null) this.#peers.endPauses();
    this.#slow.update();
    this.#replicator.sendHeartbeats({
      readContext: this.#reads.context,
      pauseEndMs: this.#pauseEndMs,
      dueMs,
      wantsPings: this.#slow.wantsPings,
    });
    this.#heartbeatMs = this.#core.nowMs + this.#core.timing.heartbeatMs;
  }

  #maybeCommit(): void {
    const { log, term, commit, nowMs } = this.#core;
    const index = this.#committable();
    // An entry of an older term is committed only indirectly, by a later entry of this term (Raft 5.4.2, figure 8).
    if (index <= commit || log.term(index) !== term) return;
    this.#awaitsLearnerSinceMs = null;
    this.#core.commitTo(index);
    const committed = log.slice(Math.max(commit + 1, this.#firstIndex), index);
    for (const entry of committed) this.#uncommittedBytes -= entryBytes(entry);
    const noticeMs = nowMs - this.#committedMs > COMMIT_NOTICE_MS ? FIRST_NOTICE_MS : COMMIT_NOTICE_MS;
    this.#heartbeatMs = Math.min(this.#heartbeatMs, nowMs + noticeMs);
    this.#committedMs = nowMs;
  }

  #committable(): number {
    const { nowMs, timing } = this.#core;
    const decided = this.#peers.quorumMatch();
    const copied = this.#peers.secondReplicaMatch();
    if (decided <= copied) return decided;
    this.#awaitsLearnerSinceMs ??= nowMs;
    // mark: raft: the only voter goes on without a learner whose disk hangs
    return nowMs - this.#awaitsLearnerSinceMs < timing.electionMs ? copied : decided;
  }

  #confirmReads(): void {
    this.#reads.confirmed(this.#peers.quorumReadContext(this.#reads.context));
  }

  /** The time at which the next heartbeat or quorum check is due. Both are postponed while heartbeats to all peers are paused. */
  get #routineMs(): number {
    return Math.max(this.#restEndMs, Math.min(this.#heartbeatMs, this.#checkQuorumMs));
  }

  /** The time until which heartbeats to all peers are paused. It is in the past if any peer expects one. */
  get #restEndMs(): number {
    return this.#pauseEndMs === null ? 0 : Math.min(this.#pauseEndMs, this.#peers.pauseEndMs);
  }

  /** The end of the heartbeat pause to offer. Null if the leader is busy, has uncommitted entries or is transferring leadership. */
  get #possiblePauseEndMs(): number | null {
    const { nowMs, timing, commit, log } = this.#core;
    if (timing.idleHeartbeatMs === undefined || commit < log.lastIndex || this.#handover.isOn) return null;
    return this.#pauses.endMs(nowMs, timing.idleHeartbeatMs);
  }

  get #refusal(): "transferring" | "overloaded" | null {
    if (this.#handover.isOn) return "transferring";
    return this.#uncommittedBytes > this.#core.limits.uncommittedBytesMax ? "overloaded" : null;
  }

  /** If the oldest pending disk write has not finished by this time, the leader transfers leadership. Infinity if no transfer can begin. */
  get #diskHangsMs(): number {
    return this.#handover.canBegin ? this.#core.diskHangsMs : Number.POSITIVE_INFINITY;
  }
}
