import type { Clock } from "../../../platform/clock.ts";
import { WRITE_WAIT_MS_MAX } from "../data/limits.ts";

/**
 * Measures how long the worker has had work without making progress. A report from the worker resets the timer. A call that times out does
 * not reset it, because the worker may still be stuck: a thread that is blocked on disk I/O cannot be terminated.
 */
export class StallTimer {
  readonly #clock: Pick<Clock, "nowMs">;
  /** The time at which the worker last made progress, or received work after being idle. Null while there is no work. */
  #sinceMs: number | null = null;
  #activity = { seen: "", sinceMs: Number.NEGATIVE_INFINITY };

  constructor(clock: Pick<Clock, "nowMs">) {
    this.#clock = clock;
  }

  get ms(): number {
    return this.#sinceMs === null ? 0 : this.#clock.nowMs() - this.#sinceMs;
  }

  /**
   * Returns how long the worker has been stalled without its thread running at all. `activity` returns a string that changes whenever the
   * thread runs. It is sampled once per call, so the result is only as precise as the interval between calls.
   */
  hungMs(activity: () => string): number {
    const { ms } = this;
    // `activity` makes system calls, so skip it until the worker has been silent for unusually long.
    if (ms < WRITE_WAIT_MS_MAX) return 0;
    const seen = activity();
    const nowMs = this.#clock.nowMs();
    if (seen !== this.#activity.seen) this.#activity = { seen, sinceMs: nowMs };
    return Math.min(ms, nowMs - this.#activity.sinceMs);
  }

  addWork(): void {
    this.#sinceMs ??= this.#clock.nowMs();
  }

  /** Restarts the timer because the worker made progress, or stops it if no work is left (`isIdle`). */
  progress(isIdle: boolean): void {
    this.#sinceMs = isIdle ? null : this.#clock.nowMs();
  }
}
