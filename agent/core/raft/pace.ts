export interface Timing {
  readonly heartbeatMs: number;
  /** The base election timeout T. Each actual timeout is drawn from [T, 2T). */
  readonly electionMs: number;
  /** The upper limit for the election timeout when a slow network or disk raises it. */
  readonly electionMaxMs: number;
  /**
   * The longest pause between two heartbeats: an integer of at most `PAUSE_MS_MAX`. See `Quiescence`. If absent, this member never offers a
   * pause when it leads. As a follower, it still accepts such offers.
   */
  readonly idleHeartbeatMs?: number;
  /**
   * The base election timeout of a member that has just started. A short one ends the wait when all members start together, as after a
   * power cut. If there is a leader, the early pre-vote fails and does no harm. If absent, the first timeout is like any other.
   */
  readonly firstElectionMs?: number;
}

/** The election timeout T is at least this multiple of the round-trip time or the disk's write latency, whichever is larger. */
const ELECTION_PER_MEASURED = 10;

/**
 * The maximum factor by which the election timeout grows from one heartbeat to the next. The heartbeat interval grows with it, while a
 * follower that misses heartbeats keeps the old timeout. With this limit, the follower can miss three in a row without timing out.
 */
const GROWTH_MAX = 1.25;

/** Disk latency is the median of this many recent writes, so that a single stall of an SD card does not slow the cluster for long. */
const WRITES_KEPT = 15;

/**
 * Adapts the election timeout to the speed of the network and the disk.
 *
 *     effective T = max(configured, 10 x round trip, 10 x write, announced by the leader), at most electionMaxMs
 *
 * The heartbeat interval scales in proportion.
 */
export class Pace {
  readonly #configured: Timing;
  readonly #writesMs: number[] = [];
  #announcedMs = 0;
  #timing: Timing;

  constructor(configured: Timing) {
    this.#configured = configured;
    this.#timing = configured;
  }

  get timing(): Timing {
    return this.#timing;
  }

  /** Records that a write took `ms` from being issued to being durable. */
  wrote(ms: number): void {
    this.#writesMs.push(ms);
    if (this.#writesMs.length > WRITES_KEPT) this.#writesMs.shift();
  }

  /** Adopts the election timeout that the leader has announced. */
  follow(announcedMs: number): void {
    this.#announcedMs = announcedMs;
    this.#set(this.#limit(this.#neededMs(this.#announcedMs)));
  }

  /** Doubles the election timeout. Call when a vote arrives too late. Without a leader, late votes are the only sign of a slow network. */
  backOff(): void {
    this.#set(this.#limit(2 * this.#timing.electionMs));
  }

  /** Updates a leader's timing. Call before sending heartbeats. `rttMs` is the round-trip time to a quorum, or null if unknown. */
  lead(rttMs: number | null): void {
    const { electionMs } = this.#timing;
    const neededMs = this.#neededMs(rttMs === null ? electionMs : ELECTION_PER_MEASURED * rttMs);
    this.#set(this.#limit(Math.min(neededMs, electionMs * GROWTH_MAX)));
  }

  #neededMs(otherMs: number): number {
    return Math.max(this.#configured.electionMs, ELECTION_PER_MEASURED * median(this.#writesMs), otherMs);
  }

  #limit(electionMs: number): number {
    return Math.max(this.#configured.electionMs, Math.min(electionMs, this.#configured.electionMaxMs));
  }

  #set(electionMs: number): void {
    const { heartbeatMs, electionMs: configuredMs } = this.#configured;
    this.#timing = {
      ...this.#configured,
      electionMs,
      heartbeatMs: heartbeatMs * (electionMs / configuredMs),
    };
  }
}

function median(values: readonly number[]): number {
  return [...values].sort((a, b) => a - b)[Math.floor(values.length / 2)] ?? 0;
}

/** The longest pause that a follower accepts. */
export const PAUSE_MS_MAX = 60_000;

/**
 * Tracks the pause in heartbeats that the leader has agreed with one follower. Unless it is busy, it offers one when its whole log is
 * committed. A pause needs no extra messages: the heartbeat that announces a commit carries the offer, and the next append ends the pause.
 *
 *     leader                                    follower
 *     heartbeat, "the next within pauseMs"  ->   adds pauseMs to its election timeout, once
 *     sends nothing until the pause ends   <-   response, "resting"
 *
 * Without that response, the next heartbeat follows at the usual interval, so a lost message is resent as quickly as usual.
 *
 * Both sides count their timeouts from the end of the pause. A silent failure is therefore noticed at most `pauseMs` later than
 * usual. Safety is not affected, because no vote, commit or read relies on time.
 */
export class Quiescence {
  /** The newest heartbeat, and the end of the pause that it offers. */
  #newest: { readonly sentMs: number; hasResponse: boolean; offered: number | null } | null = null;
  #endMs = 0;

  /** The time at which the last agreed heartbeat pause ends. Until then, the follower is expected to be silent. */
  get endMs(): number {
    return this.#endMs;
  }

  /**
   * Records an outgoing heartbeat. Returns `pauseEndMs` if it may offer that pause, and otherwise null. An offer requires that the follower
   * has responded to the previous heartbeat. It also requires a new `sentMs`, because responses identify their heartbeat by it.
   */
  sent(sentMs: number, pauseEndMs: number | null): number | null {
    const mayOffer = this.#newest?.hasResponse === true && sentMs > this.#newest.sentMs;
    this.#newest = { sentMs, hasResponse: false, offered: mayOffer ? pauseEndMs : null };
    return this.#newest.offered;
  }

  /** Records a heartbeat response. Only the newest heartbeat counts, because only that one has the current commit index and read round. */
  responded(sentMs: number, isResting: boolean): void {
    const newest = this.#newest;
    if (newest?.sentMs !== sentMs) return;
    newest.hasResponse = true;
    if (!isResting || newest.offered === null) return;
    // mark: raft: a follower agrees to rest
    this.#endMs = newest.offered;
  }

  /** Ends the pause and withdraws any offer that the follower has not accepted yet. */
  end(nowMs: number): void {
    this.#endMs = Math.min(this.#endMs, nowMs);
    if (this.#newest !== null) this.#newest.offered = null;
  }
}

/** Pauses stay short for this long after an append, because more writes are likely. */
const RECENT_MS = 3_000;
const RECENT_PAUSE_MS_MAX = 1_000;
/** A leader that has appended this many entries within `BUSY_MS` is busy. An occasional write, such as a lease renewal, stays below that. */
const BUSY_APPENDS = 3;
const BUSY_MS = 1_000;

/** Chooses the length of a leader's pauses. A pause saves CPU and traffic, but delays the election if the leader loses power. */
export class PauseSchedule {
  /** The times of the last `BUSY_APPENDS` appends, oldest first. */
  readonly #appendsMs = Array<number>(BUSY_APPENDS).fill(Number.NEGATIVE_INFINITY);

  appended(nowMs: number): void {
    this.#appendsMs.shift();
    this.#appendsMs.push(nowMs);
  }

  /** Returns the end of a pause that begins now, or null while the leader is busy. */
  endMs(nowMs: number, idleHeartbeatMs: number): number | null {
    if (this.#appendsMs.every((atMs) => nowMs - atMs < BUSY_MS)) return null;
    const isRecent = this.#appendsMs.some((atMs) => nowMs - atMs < RECENT_MS);
    const pauseMs = isRecent ? Math.min(idleHeartbeatMs, RECENT_PAUSE_MS_MAX) : idleHeartbeatMs;
    // End at a multiple of the length, so that the leader wakes up once for all followers.
    return (Math.floor(nowMs / pauseMs) + 1) * pauseMs;
  }
}
