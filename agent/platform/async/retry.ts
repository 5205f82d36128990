import { type Clock, pause } from "../clock.ts";
import type { Random } from "../random.ts";

/** The callback of `retry` returns this to request another attempt. */
export const AGAIN = Symbol("again");

/**
 * Calls `attempt` until it returns a result other than `AGAIN`, and resolves with that result. `backoff` sets the waits between attempts (a
 * number is a fixed wait in ms). Rejects if an attempt rejects, or with the signal's reason if `signal` aborts before the next attempt.
 */
export async function retry<T>(
  { clock, signal }: { readonly clock: Clock; readonly signal?: AbortSignal },
  backoff: Backoff | number,
  attempt: () => Promise<T | typeof AGAIN>,
): Promise<T> {
  for (;;) {
    const result = await attempt();
    if (result !== AGAIN) return result;
    await pause(clock, typeof backoff === "number" ? backoff : backoff.nextMs(), signal);
  }
}

/**
 * Exponential backoff: the wait doubles from `minMs` up to `maxMs`, and each wait is shortened by up to half at random. Once the total time
 * waited reaches `late.afterMs`, the upper limit becomes `late.maxMs`.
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

  /** Returns the next wait. `atMostMs` caps this wait only, not later ones. */
  nextMs(atMostMs = Number.POSITIVE_INFINITY): number {
    const maxMs = this.#waitedMs < this.#late.afterMs ? this.#maxMs : this.#late.maxMs;
    const longestMs = Math.min(maxMs, atMostMs, this.#minMs * 2 ** Math.min(this.#attempts, 30));
    const ms = longestMs * (1 - this.#random.float() / 2);
    this.#attempts += 1;
    this.#waitedMs += ms;
    return ms;
  }

  /** Starts again with the shortest wait. */
  reset(): void {
    this.#attempts = 0;
    this.#waitedMs = 0;
  }
}
