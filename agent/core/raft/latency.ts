/** The latest measurements of a duration, in milliseconds. */
class Samples {
  readonly #countMax: number;
  /** Oldest first. */
  #latest: readonly number[] = [];
  #sorted: readonly number[] = [];

  constructor(countMax: number) {
    this.#countMax = countMax;
  }

  get count(): number {
    return this.#latest.length;
  }

  add(ms: number): void {
    this.#latest = [...this.#latest, ms].slice(-this.#countMax);
    this.#sorted = this.#latest.toSorted((a, b) => a - b);
  }

  clear(): void {
    this.#latest = this.#sorted = [];
  }

  /** Returns null if there is no sample. */
  quantile(share: number): number | null {
    return this.#sorted[Math.floor(share * this.#sorted.length)] ?? null;
  }
}

/** With one sample for each heartbeat, this covers three seconds by default. */
const ROUND_TRIPS_KEPT = 20;
/** Fewer samples than this are too few to compare members by. */
const ROUND_TRIPS_MIN = 8;
/** Samples are at least this share of a heartbeat interval apart, so that a burst of messages counts as one. */
const SPACING = 2 / 3;

/**
 * Measures the round trips to one member. It keeps quantiles instead of a mean, because a link that loses packets is either as fast as
 * ever or very slow. A lost message counts as answered by the next response.
 */
export class RoundTrips {
  readonly #samples = new Samples(ROUND_TRIPS_KEPT);
  /** The sampled messages that have no response yet, oldest first. */
  #open: { readonly sentMs: number; readonly dueMs: number }[] = [];
  #sampledMs = Number.NEGATIVE_INFINITY;
  #wasAway = false;

  /** A third of the round trips take at least this long. Null before the first response. */
  get typicalMs(): number | null {
    return this.#samples.quantile(2 / 3);
  }

  /** Nine tenths of the round trips take at most this long. Null before the first response. */
  get worstMs(): number | null {
    return this.#samples.quantile(0.9);
  }

  get hasEnoughSamples(): boolean {
    return this.#samples.count >= ROUND_TRIPS_MIN;
  }

  /** How long the oldest message has been without a response, or 0. */
  waitedMs(nowMs: number): number {
    return nowMs - (this.#open[0]?.sentMs ?? nowMs);
  }

  /**
   * Records a message whose response will echo `sentMs`. Its round trip counts from `dueMs`, when it should have been sent, so that a
   * sender that is short of CPU sees its own delay.
   */
  sent(sentMs: number, heartbeatMs: number, dueMs = sentMs): void {
    if (sentMs - this.#sampledMs < SPACING * heartbeatMs) return;
    this.#sampledMs = sentMs;
    if (this.#open.length < ROUND_TRIPS_KEPT) this.#open.push({ sentMs, dueMs: Math.min(dueMs, sentMs) });
  }

  /** Records a response. Duplicate and reordered responses have no effect. */
  echoed(sentMs: number, nowMs: number): void {
    if (sentMs > nowMs) return;
    const answered = this.#open.filter((each) => each.sentMs <= sentMs);
    this.#open = this.#open.slice(answered.length);
    const isFlapping = this.#wasAway && this.#samples.count < ROUND_TRIPS_KEPT;
    if (answered.length < ROUND_TRIPS_KEPT || isFlapping) {
      for (const { dueMs } of answered) this.#samples.add(nowMs - dueMs);
      return;
    }
    // A single outage says nothing about the member's speed now.
    this.#wasAway = true;
    this.#samples.clear();
    this.#samples.add(nowMs - sentMs);
  }
}

/** Most of this many writes must be slow for the disk to count as slow, because every SD card stalls now and then. */
const WRITES_KEPT = 5;

/** Measures how long this member's writes take from being issued to being durable. */
export class WriteTimes {
  readonly #samples = new Samples(WRITES_KEPT);
  #sampledMs = Number.NEGATIVE_INFINITY;

  get typicalMs(): number {
    return this.#samples.quantile(1 / 2) ?? 0;
  }

  get worstMs(): number {
    return this.#samples.quantile(3 / 4) ?? 0;
  }

  /** The time at which the newest sample ended. */
  get sampledMs(): number {
    return this.#sampledMs;
  }

  /** Ignores a write that overlaps the last sample, so that one stall counts once, however many writes have waited for it. */
  wrote(issuedMs: number, nowMs: number): void {
    if (issuedMs < this.#sampledMs) return;
    this.#sampledMs = nowMs;
    this.#samples.add(nowMs - issuedMs);
  }
}
