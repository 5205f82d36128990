import type { Clock } from "../platform/clock.ts";
import { fitToMemory } from "../platform/memory-limit.ts";

const BYTES_MAX = fitToMemory(96 * 1024 * 1024);
/**
 * The size of the largest read response. The events of one revision can be larger and must still get through, so they count as this much.
 */
const ENTRY_BYTES_MAX = fitToMemory(64 * 1024 * 1024);
/** New large responses wait while this many bytes younger than `FRESH_MS` are unsent. */
const FRESH_BYTES_MAX = fitToMemory(24 * 1024 * 1024);
const FRESH_MS = 1_000;
const WAIT_MS_MAX = 5 * 60_000;

/**
 * Limits the memory held for slow clients: partly received requests and unread responses. Over the limit, the client that has been stalled
 * longest is evicted. Refusing new calls instead would let one stuck client lock out all others.
 */
export class Backlog {
  readonly #clock: Clock;
  /** The entries, oldest first, keyed by the function that evicts each. */
  readonly #evictions = new Map<() => void, { readonly bytes: number; readonly sinceMs: number }>();
  #bytes = 0;

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  /** Waits up to `FRESH_MS` for clients to read recent responses, so that a burst of responses does not evict healthy clients. */
  async untilDrained(): Promise<void> {
    const endMs = this.#clock.nowMs() + FRESH_MS;
    while (this.#bytes > FRESH_BYTES_MAX && this.#freshBytes > FRESH_BYTES_MAX && this.#clock.nowMs() < endMs)
      await new Promise<void>((resolve) => this.#clock.setTimer(FRESH_MS / 50, resolve));
  }

  get #freshBytes(): number {
    const fromMs = this.#clock.nowMs() - FRESH_MS;
    return [...this.#evictions.values()].reduce(
      (sum, { bytes, sinceMs }) => sum + (sinceMs > fromMs ? bytes : 0),
      0,
    );
  }

  /** Counts `bytes` until `wait` settles. `onEvicted` must make it settle. */
  async hold<T>(bytes: number, wait: Promise<T>, onEvicted: () => void): Promise<T> {
    const counted = Math.min(bytes, ENTRY_BYTES_MAX);
    const release = (): void => {
      timer.cancel();
      if (this.#evictions.delete(evict)) this.#bytes -= counted;
    };
    const evict = (): void => {
      release();
      onEvicted();
    };
    const timer = this.#clock.setTimer(WAIT_MS_MAX, evict);
    this.#evictions.set(evict, { bytes: counted, sinceMs: this.#clock.nowMs() });
    this.#bytes += counted;
    for (const evictOldest of this.#evictions.keys()) {
      if (this.#bytes <= BYTES_MAX) break;
      evictOldest();
    }
    try {
      return await wait;
    } finally {
      release();
    }
  }
}
