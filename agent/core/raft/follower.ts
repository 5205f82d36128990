import { invariant } from "../../platform/invariant.ts";
import type { Core } from "./core.ts";
import type { AppendRequest, HeartbeatRequest, LeaderMessage, Message, SnapshotRequest } from "./messages.ts";
import { PAUSE_MS_MAX } from "./pace.ts";
import type { Role, Transitions } from "./role.ts";
import { Pings } from "./slow-voters.ts";
import type { Entry, LogPosition, MemberId } from "./types.ts";

/** Accepts the leader's entries, and campaigns if the leader is silent for an election timeout (Raft 5.2). */
export class Follower implements Role {
  readonly kind = "follower";
  readonly #core: Core;
  readonly #transitions: Transitions;
  #leader: MemberId | null;
  /** The leader counts as silent from this time on: the time of its last sign of life, plus any agreed pause in heartbeats. */
  #silentFromMs: number;
  #deadlineMs: number;
  /** Null unless the leader asks for pings. */
  #pings: Pings | null = null;

  constructor(core: Core, transitions: Transitions, leader: MemberId | null) {
    this.#core = core;
    this.#transitions = transitions;
    this.#leader = leader;
    this.#silentFromMs = core.nowMs;
    this.#deadlineMs = core.nowMs + core.drawElectionMs();
  }

  get leader(): MemberId | null {
    return this.#leader;
  }

  get protectsLeader(): boolean {
    return this.#leader !== null && this.#core.nowMs - this.#silentFromMs < this.#core.timing.electionMs;
  }

  get deadlineMs(): number {
    return Math.min(this.#deadlineMs, this.#pings?.deadlineMs ?? Number.POSITIVE_INFINITY);
  }

  tick(): void {
    if (this.#core.nowMs < this.#deadlineMs) {
      this.#pings?.sendIfDue();
      return;
    }
    this.#pings = null;
    this.#postpone();
    // Forget the leader even if this member may not campaign, because a member that has a leader grants no new vote in the same term.
    this.#leader = null;
    if (this.#core.mayCampaign) this.#transitions.becomePreCandidate();
  }

  flush(): void {
    // A follower only sends responses, so there is nothing to flush.
  }

  /** Call after granting a vote. Resets the election timer, so that the candidate has a full timeout to win (Raft 5.2). */
  voteGranted(): void {
    this.#postpone();
  }

  /** Forgets the leader and campaigns within `delayMs`. This is harmless if the leader is still alive, because the pre-vote then fails. */
  campaignWithin(delayMs: number): void {
    this.#leader = null;
    this.#silentFromMs = this.#core.nowMs;
    this.#deadlineMs = Math.min(this.#deadlineMs, this.#core.nowMs + delayMs);
  }

  /** Call after a snapshot has replaced the state machine. Reports the new commit index to the leader once the log write is durable. */
  restored(): void {
    if (this.#leader !== null) reportCommitted(this.#core, this.#leader, []);
  }

  step(message: Message): void {
    switch (message.kind) {
      case "append-request":
        this.#heard(message);
        this.#core.heardCommit(message.commit);
        handleAppend(this.#core, message);
        return;
      case "heartbeat-request":
        this.#stepHeartbeat(message);
        return;
      case "snapshot-request":
        this.#heard(message);
        this.#considerSnapshot(message);
        return;
      case "ping-response":
        this.#pings?.responded(message);
        return;
      case "timeout-now":
        // Do not campaign with a stalled disk. The vote requests would go out much later, and depose whichever member leads by then.
        if (this.#core.isVoter && this.#core.mayCampaign) this.#transitions.becomeCandidate(true);
        return;
      default:
      // Ignore responses to requests that this member sent in an earlier role.
    }
  }

  #stepHeartbeat(message: HeartbeatRequest): void {
    const { from: to, readContext, sentMs, pauseMs: offeredMs = 0 } = message;
    const pauseMs = offeredMs <= PAUSE_MS_MAX ? offeredMs : 0;
    const isResting = this.#heard(message, pauseMs) && pauseMs > 0;
    const { id, term, outbox } = this.#core;
    this.#assertKept(message.commit);
    this.#core.commitTo(message.commit);
    if (message.isForked) this.#core.forkedTerm = message.term;
    this.#core.pace.follow(message, this.#core.nowMs);
    this.#pings =
      message.wantsPings && this.#core.isVoter ? (this.#pings ?? new Pings(this.#core, to)) : null;
    this.#pings?.sendIfDue();
    const withoutLeader = this.#pings?.latency;
    const writeMs = this.#core.recentWriteMs;
    outbox.sendAfterHardState({
      kind: "heartbeat-response",
      from: id,
      to,
      term,
      readContext,
      sentMs,
      ...(isResting && { isResting }),
      ...(writeMs > 0 && { writeMs }),
      ...(withoutLeader && { withoutLeader }),
    });
  }

  /**
   * Throws `LostEntries` if `commit` is beyond the log. A heartbeat's `commit` never exceeds what this member has acknowledged to
   * the leader (see `Replicator`), and acknowledged entries are never dropped within a term.
   */
  #assertKept(commit: number): void {
    const { lastIndex } = this.#core.log;
    if (commit <= lastIndex) return;
    throw new LostEntries(`this member acknowledged entry ${commit}, but its log ends at ${lastIndex}`);
  }

  #considerSnapshot({ from, baseIndex, baseTerm }: SnapshotRequest): void {
    this.#core.learnCommitted({ index: baseIndex, term: baseTerm });
    if (this.#core.commit < baseIndex) {
      this.#core.snapshotFrom = from;
      if (this.#core.forkedTerm === this.#core.term) reportForked(this.#core, from);
      return;
    }
    // mark: raft: asked to fetch a snapshot that is not needed any more
    reportCommitted(this.#core, from, [{ index: baseIndex, term: baseTerm }]);
  }

  /** Returns true if `message` is fresh evidence that the leader is alive. If so, restarts the election timer, extended by `pauseMs`. */
  #heard(message: LeaderMessage, pauseMs = 0): boolean {
    const { term } = this.#core;
    invariant(this.#leader === null || this.#leader === message.from, `two leaders in term ${term}`);
    if (!this.#core.isSignOfLife(message)) return false;
    this.#leader = message.from;
    this.#silentFromMs = this.#core.nowMs + pauseMs;
    this.#postpone();
    return true;
  }

  #postpone(): void {
    this.#deadlineMs = Math.max(this.#core.nowMs, this.#silentFromMs) + this.#core.drawElectionMs();
  }
}

/**
 * Acknowledges all entries up to this member's commit index. This is safe because a leader has every committed entry (Raft 5.4.3), unless a
 * disk has lost synced data. To detect such a loss, `places` lists positions in the leader's log. If any of them conflicts with an entry
 * committed here, this member is marked as forked and acknowledges nothing.
 */
function reportCommitted(core: Core, to: MemberId, places: readonly LogPosition[]): void {
  const { id, term, log, committed } = core;
  const isForked = places.some(
    (place) => place.index <= committed.index && (log.term(place.index) ?? place.term) !== place.term,
  );
  if (isForked) {
    // mark: raft: a leader does not have what is committed here
    core.forkedTerm = term;
  }
  const index = isForked ? 0 : committed.index;
  core.sendAfterEverything({ kind: "append-response", from: id, to, term, index, hint: null, committed });
}

/**
 * Reports to the leader that even the leader's snapshot lacks entries that this member has committed. The leader must then exclude this
 * member from every quorum, and must step down unless a majority shares the leader's history.
 */
function reportForked(core: Core, to: MemberId): void {
  // mark: raft: a leader's snapshot does not have what is committed here
  const { id, term, committed } = core;
  const response = { kind: "append-response", from: id, to, term, index: 0, hint: null, committed } as const;
  core.sendAfterEverything({ ...response, isForked: true });
}

/** Handles AppendEntries on the receiver's side (Raft 5.3). */
function handleAppend(core: Core, request: AppendRequest): void {
  const { from: to, previousIndex, previousTerm, entries } = request;
  const response = { kind: "append-response", from: core.id, to, term: core.term } as const;

  if (previousIndex < core.commit) {
    // mark: raft: an append comes late, behind what is committed
    // The request is late or a duplicate. The response lets the leader resume from where the two logs match.
    reportCommitted(core, to, [{ index: previousIndex, term: previousTerm }, ...entries]);
    return;
  }
  if (core.log.term(previousIndex) !== previousTerm) {
    // mark: raft: an append is rejected, the logs differ
    const { committed } = core;
    const hintIndex = Math.max(core.log.lastIndexWithin(previousIndex, previousTerm), committed.index);
    const hintTerm = core.log.term(hintIndex);
    invariant(hintTerm !== undefined, `no term at ${hintIndex}, which the log holds`);
    const hint = { index: hintIndex, term: hintTerm };
    core.sendAfterEverything({ ...response, index: previousIndex, hint, committed });
    return;
  }
  // The logs match up to this member's commit index, so the member is not forked.
  core.forkedTerm = null;
  const added = entriesToAdd(core, entries);
  const first = added[0];
  if (first !== undefined) {
    if (first.index <= core.log.lastIndex) {
      // mark: raft: a new leader's entries replace others
      core.truncate(first.index);
    }
    core.append(added);
  }
  // Commit only as far as this request proves a match. Later entries may be left over from another leader.
  const agreedIndex = previousIndex + entries.length;
  core.commitTo(Math.min(request.commit, agreedIndex));
  core.sendAfterEverything({ index: agreedIndex, hint: null, committed: null, ...response });
}

/** Skips the leading entries that the log already has, so that a stale request neither appends nor truncates anything. */
function entriesToAdd(core: Core, entries: readonly Entry[]): readonly Entry[] {
  const start = entries.findIndex((entry) => core.log.term(entry.index) !== entry.term);
  return start === -1 ? [] : entries.slice(start);
}

/**
 * Thrown when this member's disk has lost entries that it acknowledged as durable. The disk may have lost a vote as well, so the
 * member must stop sending messages.
 */
export class LostEntries extends Error {
  override readonly name = "LostEntries";
}
