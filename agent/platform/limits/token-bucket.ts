import type { Clock } from "../clock.ts";

/** A bucket holds at most `burst` tokens, and gains one every `intervalMs`. A token can stand for anything, such as a packet. */
export interface Rate {
  readonly burst: number;
  readonly intervalMs: number;
}

/** A token bucket, which starts full. It can go into debt, so that work can be charged once its cost is known. */
export class TokenBucket {
  readonly #clock: Clock;
  readonly #rate: Rate;
  /** The time at which the bucket will be full again. */
  #fullMs = Number.NEGATIVE_INFINITY;

  constructor(clock: Clock, rate: Rate) {
    this.#clock = clock;
    this.#rate = rate;
  }

  /** The tokens that are left. Negative while the bucket is in debt. */
  get tokens(): number {
    const { burst, intervalMs } = this.#rate;
    return burst - Math.max(0, this.#fullMs - this.#clock.nowMs()) / intervalMs;
  }

  /** Returns the milliseconds until the bucket holds `tokens`. By default, that is until it is out of debt. */
  waitMs(tokens = 0): number {
    const { burst, intervalMs } = this.#rate;
    return Math.max(0, this.#fullMs - this.#clock.nowMs() - (burst - tokens) * intervalMs);
  }

  /** Takes `tokens`, even if fewer are left. Returns the milliseconds until the bucket is out of debt. */
  take(tokens: number): number {
    this.#fullMs = Math.max(this.#fullMs, this.#clock.nowMs()) + tokens * this.#rate.intervalMs;
    return this.waitMs();
  }

  /** Takes one token. Returns false, and takes nothing, if none is left. */
  tryTake(): boolean {
    if (this.waitMs(1) > 0) return false;
    this.take(1);
    return true;
  }
}
