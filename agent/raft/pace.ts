/** All in milliseconds. */
export interface Timing {
  readonly heartbeatMs: number;
  /** T: an election timeout is drawn from [T, 2T). */
  readonly electionMs: number;
  /** What measurement may raise T to. */
  readonly electionMaxMs: number;
  /** Without it, this member offers no pauses while it leads. It still agrees to those of another leader. */
  readonly rest?: RestTiming;
}

/** T is at least this many round trips, and this many writes to the disk. */
const ELECTION_PER_MEASURED = 10;

/**
 * T grows by no more than this from one heartbeat to the next. The heartbeat's interval grows with it, and a follower
 * that missed the news still waits by the old T: so it may miss three in a row before it loses patience.
 */
const GROWTH_MAX = 1.25;

/** Of the last writes, the median counts: a card that stalls once does not slow the cluster down for long. */
const WRITES_KEPT = 15;

/**
 * How long to wait, as far as the configuration allows and the network and the disk need.
 *
 *     T in force = max(configured, 10 x round trip, 10 x write, announced by the leader), at most electionMaxMs
 *
 * The heartbeat's interval is in proportion.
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

  /** In force. */
  get timing(): Timing {
    return this.#timing;
  }

  /** A write has taken `ms`, from when it was handed out until it was durable. */
  wrote(ms: number): void {
    this.#writesMs.push(ms);
    if (this.#writesMs.length > WRITES_KEPT) this.#writesMs.shift();
  }

  /** The leader says what it measures. */
  follow(announcedMs: number): void {
    this.#announcedMs = announcedMs;
    this.#set(this.#limit(this.#neededMs(this.#announcedMs)));
  }

  /** A vote has come after its election timed out. Without a leader, nothing else shows that round trips are that slow. */
  backOff(): void {
    this.#set(this.#limit(2 * this.#timing.electionMs));
  }

  /** Before this member, which leads, sends heartbeats. `rttMs`: to its quorum, null if that is not known. */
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

/**
 * An idle cluster rests: its leader sends fewer heartbeats. The leader agrees on each pause with each follower.
 *
 *     leader                                    follower
 *     heartbeat, "the next within restMs"  ->   adds restMs to its election timeout, this once
 *     sends nothing until the pause ends   <-   answer, "resting"
 *
 * Without that answer, the next heartbeat follows at the usual interval. So a lost message is repeated as soon as without pauses.
 *
 * Both sides count their timeouts from the end of the pause. A silent failure is therefore noticed at most `restMs` later than usual.
 * Safety does not depend on any of this: no vote, commit or read relies on time.
 */
export interface RestTiming {
  /** The leader offers pauses once it has appended nothing for this long. */
  readonly afterMs: number;
  /** The longest pause between two heartbeats; a whole number, at most `REST_MS_MAX`. */
  readonly heartbeatMs: number;
}

/** A follower agrees to no longer pause. */
export const REST_MS_MAX = 60_000;

/** The leader's side of the agreement with one follower. */
export class Rest {
  /** The newest heartbeat, and the pause that it offers. */
  #newest: { readonly sentMs: number; isAnswered: boolean; offered: Pause | null } | null = null;
  #endMs = 0;

  /** When the last agreed pause ends, or ended. Until then the follower's silence means nothing. */
  get endMs(): number {
    return this.#endMs;
  }

  /**
   * A heartbeat leaves, and the leader would like `pause`. Returns it if the heartbeat may offer it: the one before was
   * answered, and `sentMs` tells the answers to the two apart.
   */
  sent(sentMs: number, pause: Pause | null): Pause | null {
    const mayOffer = this.#newest?.isAnswered === true && sentMs > this.#newest.sentMs;
    this.#newest = { sentMs, isAnswered: false, offered: mayOffer ? pause : null };
    return this.#newest.offered;
  }

  /** Only an answer to the newest heartbeat counts: that one carries the present commit index and read round. */
  answered(sentMs: number, isResting: boolean): void {
    const newest = this.#newest;
    if (newest?.sentMs !== sentMs) return;
    newest.isAnswered = true;
    if (!isResting || newest.offered === null) return;
    // mark: raft: a follower agrees to rest
    this.#endMs = newest.offered.endMs;
  }

  /** Ends the pause, and withdraws an offer whose answer is still on its way. */
  end(nowMs: number): void {
    this.#endMs = Math.min(this.#endMs, nowMs);
    if (this.#newest !== null) this.#newest.offered = null;
  }
}

/** What a leader offers with its heartbeats. */
export interface Pause {
  /** As it is announced. */
  readonly restMs: number;
  /** In the leader's time. */
  readonly endMs: number;
}

/** Pauses end at multiples of the interval, so that the leader wakes up once for all followers. */
export function pauseFrom(nowMs: number, { heartbeatMs }: RestTiming): Pause {
  return { restMs: heartbeatMs, endMs: (Math.floor(nowMs / heartbeatMs) + 1) * heartbeatMs };
}
