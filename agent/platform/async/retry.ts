import type { Random } from "../random.ts";

/**
 * Waits between attempts that double from `minMs` to `maxMs`, each shortened by up to half at random. Once there was `late.afterMs` of them,
 * they are up to `late.maxMs`.
 */
export class Backoff {
  readonly #minMs: number;
  readonly #maxMs: number;
  readonly #random: Random;
  readonly #late: { readonly afterMs: number; readonly maxMs: number };
  #attempts = 0;
  #waitedMs = 0;

  constructor(
    minMs: number,
    maxMs: number,
    random: Random,
    late = { afterMs: Number.POSITIVE_INFINITY, maxMs },
  ) {
    this.#minMs = minMs;
    this.#maxMs = maxMs;
    this.#random = random;
    this.#late = late;
  }

  /** `atMostMs`: where this time something shorter is right. */
  nextMs(atMostMs = Number.POSITIVE_INFINITY): number {
    const maxMs = this.#waitedMs < this.#late.afterMs ? this.#maxMs : this.#late.maxMs;
    const longestMs = Math.min(maxMs, atMostMs, this.#minMs * 2 ** Math.min(this.#attempts, 30));
    const ms = longestMs * (1 - this.#random.float() / 2);
    this.#attempts += 1;
    this.#waitedMs += ms;
    return ms;
  }

  /** The next wait is the shortest again. */
  reset(): void {
    this.#attempts = 0;
    this.#waitedMs = 0;
  }
}
