import { WriteTimes } from "./latency.ts";
import type { HeartbeatRequest } from "./messages.ts";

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

/** The election timeout T is this multiple of a measured latency. See `Pace` for which one. */
const ELECTION_PER_MEASURED = 10;

/**
 * The maximum factor by which the election timeout grows from one heartbeat to the next. The heartbeat interval grows with it, while a
 * follower that misses heartbeats keeps the old timeout. With this limit, the follower can miss three in a row without timing out.
 */
const GROWTH_MAX = 1.25;

/** See `Pace.isUnderSuspicion`. */
const SUSPICION_MS = { quiet: 10_000, max: 300_000 };

/**
 * Adapts the election timeout to the speed of the network and the disks.
 *
 *     leader:    T = 10 x min(its own latency, the latency of a quorum without it)
 *     follower:  T = max(10 x its own write time, the leader's T)
 *
 * So one slow box never raises the timeout of others that could do without it (see `SlowVoters`). T stays between the configured value and
 * `electionMaxMs`, and the heartbeat interval scales in proportion.
 */
export class Pace {
  readonly writes = new WriteTimes();
  readonly #configured: Timing;
  #timing: Timing;
  #isSlow = false;
  /** When this member resigned, and when a leader has last had a high latency since then. */
  #suspicion: { readonly sinceMs: number; lastMs: number } | null = null;

  constructor(configured: Timing) {
    this.#configured = configured;
    this.#timing = configured;
  }

  get timing(): Timing {
    return this.#timing;
  }

  /** The highest latency that the configured election timeout allows for. */
  get normalMsMax(): number {
    return this.#configured.electionMs / ELECTION_PER_MEASURED;
  }

  /** True if this member is known to be much slower than the other voters. */
  get isSlow(): boolean {
    return this.#isSlow;
  }

  /**
   * True for a while after this member was slow as the leader, unless the next leader finds it slow too. The cause may then have been the
   * leader's work itself, which slows down whichever member leads. This member therefore helps no other leader to resign, or leadership
   * would go round in circles. The suspicion ends early once the next leader has shown that it can do that work at a normal latency.
   */
  isUnderSuspicion(nowMs: number): boolean {
    if (this.#suspicion === null) return false;
    const { sinceMs, lastMs } = this.#suspicion;
    return nowMs < Math.min(sinceMs + SUSPICION_MS.max, lastMs + SUSPICION_MS.quiet);
  }

  /** Call when this member stops leading while it is slow. */
  resigned(nowMs: number): void {
    this.#isSlow = true;
    this.#suspicion = { sinceMs: nowMs, lastMs: nowMs };
  }

  /** Adopts the election timeout that the leader has announced, and the leader's verdict on this member. */
  follow(
    {
      electionMs,
      isSlow = false,
      wantsPings,
    }: Pick<HeartbeatRequest, "electionMs" | "isSlow" | "wantsPings">,
    nowMs: number,
  ): void {
    this.#isSlow = isSlow;
    if (isSlow || !this.isUnderSuspicion(nowMs)) this.#suspicion = null;
    if (wantsPings && this.#suspicion !== null) this.#suspicion.lastMs = nowMs;
    this.#set(Math.max(electionMs, ELECTION_PER_MEASURED * this.writes.typicalMs));
  }

  /** Doubles the election timeout. Call when a vote arrives too late. Without a leader, late votes are the only sign of a slow network. */
  backOff(): void {
    this.#set(2 * this.#timing.electionMs);
  }

  /**
   * Updates a leader's timing. Call before sending heartbeats. `rttMs` is the round-trip time to a quorum, and `withoutLeaderMs` is the
   * latency of a quorum without this member. Pass null for a figure that is unknown, which keeps it from changing the timeout.
   */
  lead(rttMs: number | null, withoutLeaderMs: number | null): void {
    const { electionMs } = this.#timing;
    const timeoutFor = (ms: number | null): number => (ms === null ? electionMs : ELECTION_PER_MEASURED * ms);
    const ownMs = Math.max(timeoutFor(rttMs), timeoutFor(this.writes.typicalMs));
    this.#set(Math.min(ownMs, timeoutFor(withoutLeaderMs), electionMs * GROWTH_MAX));
  }

  #set(wantedMs: number): void {
    const { heartbeatMs, electionMs: configuredMs, electionMaxMs } = this.#configured;
    const electionMs = Math.max(configuredMs, Math.min(wantedMs, electionMaxMs));
    this.#timing = {
      ...this.#configured,
      electionMs,
      heartbeatMs: heartbeatMs * (electionMs / configuredMs),
    };
  }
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
