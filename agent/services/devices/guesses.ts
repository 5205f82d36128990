import { LRUCache } from "lru-cache";
import type { Clock } from "../../platform/clock.ts";
import { RateLimiter } from "../../platform/limits/rate-limiter.ts";
import type { TokenBucket } from "../../platform/limits/token-bucket.ts";

/** Wrong passwords for one name. `new` has room for one from each address of a usual network. */
const RATES = { new: { burst: 300, intervalMs: 1_000 }, known: { burst: 20, intervalMs: 6_000 } };
const ADDRESSES_MAX = 10_000;
/** How long an address counts as one that has failed, and how long the guessing is reported. */
const REMEMBERED_MS = 600_000;

/**
 * Limits the wrong passwords for each name, from however many addresses they come. A lockout would let a guesser shut out the real device,
 * so the addresses are in three classes, each with a limit of its own:
 *
 * - An address that has logged in with this name before has a limit all to itself.
 * - An address that has sent a wrong password lately shares one with all such addresses.
 * - The others share the third. A guesser can use it up only for as long as it finds new addresses.
 */
export class Guesses {
  readonly #clock: Clock;
  readonly #failures: Readonly<Record<keyof typeof RATES, RateLimiter>>;
  /** Keyed by name and address. */
  readonly #proven = new LRUCache<string, true>({ max: ADDRESSES_MAX });
  readonly #failedMs = new LRUCache<string, number>({ max: ADDRESSES_MAX });
  /** When each name's limit was last reached. */
  readonly #limitedMs = new Map<string, number>();

  constructor(clock: Clock) {
    this.#clock = clock;
    this.#failures = { new: new RateLimiter(clock, RATES.new), known: new RateLimiter(clock, RATES.known) };
  }

  /** The names whose limit was reached lately. */
  get attacked(): readonly string[] {
    for (const [name, atMs] of this.#limitedMs) if (!this.#isRecent(atMs)) this.#limitedMs.delete(name);
    return [...this.#limitedMs.keys()];
  }

  /** Returns false if a password from this address must not be checked now, whether it is right or wrong. `name` must be a token's. */
  allows(name: string, address: string): boolean {
    if (this.#bucketOf(name, address).waitMs(1) === 0) return true;
    this.#limitedMs.set(name, this.#clock.nowMs());
    return false;
  }

  /** Records the result of a check. */
  count(name: string, address: string, isRight: boolean): void {
    if (isRight) this.#proven.set(`${name} ${address}`, true);
    else {
      this.#bucketOf(name, address).take(1);
      this.#failedMs.set(`${name} ${address}`, this.#clock.nowMs());
    }
  }

  #bucketOf(name: string, address: string): TokenBucket {
    const key = `${name} ${address}`;
    if (this.#proven.has(key)) return this.#failures.known.bucketOf(key);
    return this.#failures[this.#isRecent(this.#failedMs.get(key)) ? "known" : "new"].bucketOf(name);
  }

  #isRecent(atMs = Number.NEGATIVE_INFINITY): boolean {
    return this.#clock.nowMs() - atMs < REMEMBERED_MS;
  }
}
