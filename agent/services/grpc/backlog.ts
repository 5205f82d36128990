import type { Scope } from "../../platform/async/scope.ts";
import { type Clock, pause } from "../../platform/clock.ts";
import { fitToMemory } from "../../platform/process/memory-limit.ts";

const BYTES_MAX = fitToMemory(96 * 1024 * 1024);
/**
 * An entry counts as at most this many bytes, which is the size of the largest read response. The watch events of one revision may be
 * larger. Without this cap, they could exceed `BYTES_MAX` on their own and could never be sent.
 */
const ENTRY_BYTES_MAX = fitToMemory(64 * 1024 * 1024);
/** A large response is delayed while more than this many bytes were queued within the last `FRESH_MS` and are still unsent. */
const FRESH_BYTES_MAX = fitToMemory(24 * 1024 * 1024);
const FRESH_MS = 1_000;
const WAIT_MS_MAX = 5 * 60_000;

/** Something that uses memory while it waits for a client. `evict` must disconnect that client. */
export interface Holder {
  evict(): void;
}

/**
 * Limits the memory held for slow clients: partly received requests and unread responses. Over the limit, the client that has been stalled
 * longest is evicted. Refusing new calls instead would let one stuck client lock out all others.
 */
export class Backlog {
  readonly #clock: Clock;
  /** Oldest first. */
  readonly #entries = new Map<Holder, { readonly bytes: number; readonly sinceMs: number }>();
  #bytes = 0;

  constructor(scope: Scope) {
    this.#clock = scope.clock;
    scope.every(WAIT_MS_MAX / 10, () => {
      const oldestMs = scope.clock.nowMs() - WAIT_MS_MAX;
      this.#evictWhile((sinceMs) => sinceMs < oldestMs);
    });
  }

  /** Records that `holder` uses `bytes` until `release`. A repeated call replaces the size, but does not reset the entry's age. */
  hold(holder: Holder, bytes: number): void {
    const { bytes: before = 0, sinceMs = this.#clock.nowMs() } = this.#entries.get(holder) ?? {};
    const counted = Math.min(bytes, ENTRY_BYTES_MAX);
    this.#entries.set(holder, { bytes: counted, sinceMs });
    this.#bytes += counted - before;
    if (this.#bytes > BYTES_MAX) this.#evictWhile(() => this.#bytes > BYTES_MAX);
  }

  release(holder: Holder): void {
    this.#bytes -= this.#entries.get(holder)?.bytes ?? 0;
    this.#entries.delete(holder);
  }

  /** Waits up to `FRESH_MS` for clients to read recent responses, so that a burst of responses does not evict healthy clients. */
  async untilDrained(): Promise<void> {
    const endMs = this.#clock.nowMs() + FRESH_MS;
    while (this.#bytes > FRESH_BYTES_MAX && this.#freshBytes > FRESH_BYTES_MAX && this.#clock.nowMs() < endMs)
      await pause(this.#clock, FRESH_MS / 50);
  }

  get #freshBytes(): number {
    const fromMs = this.#clock.nowMs() - FRESH_MS;
    return this.#entries
      .values()
      .reduce((sum, { bytes, sinceMs }) => sum + (sinceMs > fromMs ? bytes : 0), 0);
  }

  #evictWhile(mustGo: (sinceMs: number) => boolean): void {
    for (const [holder, { sinceMs }] of this.#entries) {
      if (!mustGo(sinceMs)) return;
      this.release(holder);
      holder.evict();
    }
  }
}
