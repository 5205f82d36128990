import { LRUCache } from "lru-cache";
import type { Clock } from "./clock.ts";

const KEYS_MAX = 1_000;

/** A token bucket for each key, such as an address. It allows `burst` events at once, and then one every `intervalMs`. */
export class RateLimiter {
  readonly #clock: Clock;
  readonly #rate: { readonly burst: number; readonly intervalMs: number };
  /** The time at which each key's bucket will be full again. */
  readonly #fullMs = new LRUCache<string, number>({ max: KEYS_MAX });

  constructor(clock: Clock, rate: { readonly burst: number; readonly intervalMs: number }) {
    this.#clock = clock;
    this.#rate = rate;
  }

  /** Counts an event. Returns false if the key is over its limit. */
  allows(key: string): boolean {
    const { burst, intervalMs } = this.#rate;
    const nowMs = this.#clock.nowMs();
    const fullMs = Math.max(this.#fullMs.get(key) ?? 0, nowMs);
    // Compare before adding the interval, so that `fullMs - nowMs` is exactly 0 for a full bucket, with no rounding error.
    if (fullMs - nowMs > (burst - 1) * intervalMs) return false;
    this.#fullMs.set(key, fullMs + intervalMs);
    return true;
  }
}
