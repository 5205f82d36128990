import type { Clock } from "../../platform/clock.ts";
import { TokenBucket } from "../../platform/limits/token-bucket.ts";

/** A site may keep the collector busy for this long at once. Over time it gets an equal share, but at least `min` and at most `max`. */
const TIME = { burstMs: 10_000, min: 0.05, max: 0.5 };
const DAY_MS = 86_400_000;

export interface ShareLimits {
  /** The number of sites that the collector serves. */
  readonly sites: number;
  readonly bytesPerDay: number;
}

/**
 * What one key of one site may use of the collector's time and of the database's disk. Work is charged once it is done. A site in debt is
 * *set aside*: it keeps its data, and the collector ignores it until it has earned the debt back.
 */
export class SiteShare {
  readonly #time: TokenBucket;
  readonly #disk: TokenBucket;

  constructor(clock: Clock, { sites, bytesPerDay }: ShareLimits) {
    const share = Math.min(Math.max(1 / sites, TIME.min), TIME.max);
    this.#time = new TokenBucket(clock, { burst: TIME.burstMs, intervalMs: 1 / share });
    this.#disk = new TokenBucket(clock, { burst: bytesPerDay, intervalMs: DAY_MS / bytesPerDay });
  }

  /** The time that the site may still use at once. */
  get leftMs(): number {
    return this.#time.tokens;
  }

  /** How long the site is set aside, or 0. */
  get waitMs(): number {
    return Math.max(this.#time.waitMs(), this.#disk.waitMs());
  }

  /** What the site has used up, or null if it is not set aside. */
  get exceeded(): string | null {
    if (this.#disk.waitMs() > 0) return "the database's disk";
    return this.#time.waitMs() > 0 ? "the collector's time" : null;
  }

  charge(ms: number, bytes = 0): void {
    this.#time.take(ms);
    this.#disk.take(bytes);
  }
}
