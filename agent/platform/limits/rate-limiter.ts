import { LRUCache } from "lru-cache";
import type { Clock } from "../clock.ts";
import { type Rate, TokenBucket } from "./token-bucket.ts";

const KEYS_MAX = 1_000;

/** A `TokenBucket` for each key, such as an address. Only the most recently used keys are remembered. */
export class RateLimiter {
  readonly #clock: Clock;
  readonly #rate: Rate;
  readonly #buckets = new LRUCache<string, TokenBucket>({ max: KEYS_MAX });

  constructor(clock: Clock, rate: Rate) {
    this.#clock = clock;
    this.#rate = rate;
  }

  /** Counts an event. Returns false if the key is over its limit. */
  allows(key: string): boolean {
    return this.bucketOf(key).tryTake();
  }

  bucketOf(key: string): TokenBucket {
    const known = this.#buckets.get(key);
    if (known !== undefined) return known;
    const bucket = new TokenBucket(this.#clock, this.#rate);
    this.#buckets.set(key, bucket);
    return bucket;
  }
}
