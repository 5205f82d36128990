import { LRUCache } from "lru-cache";
import { INDIVISIBLE_DRY_RUN_MS } from "./dry-run-rules.ts";

/** While another writer waits, a transaction may be open for this long. A running statement may add `WRITE_WAIT_MS_MAX`. */
const CONTENDED_MS_MAX = 4_000;
/** The limit while nobody waits. It is long enough for a person at a prompt. */
export const OPEN_MS_MAX = 300_000;
/**
 * For `STALL_MEMORY_MS` after a client has run into `CONTENDED_MS_MAX`, it may keep other writers waiting only this long between two requests.
 * So it cannot hold the lock most of the time, and its healthy transactions are not affected.
 */
const SILENCE_MS_MAX = 500;
const STALL_MEMORY_MS = 30_000;
const CLIENTS_KEPT = 256;

/** What the limits of a transaction depend on. Times are on the monotonic clock. */
export interface Timing {
  readonly client: string;
  /** When it got the write lock. */
  readonly sinceMs: number;
  /** When the leader finished its last request. */
  respondedMs: number;
  /** How long its statements have run as part of a migration. Up to `INDIVISIBLE_DRY_RUN_MS` of that do not count as being open. */
  migratedMs: number;
}

/** Decides how long the leader waits for the client of a transaction. */
export class TimeLimits {
  /** When each client has last run into `CONTENDED_MS_MAX`. */
  readonly #stalledMs = new LRUCache<string, number>({ max: CLIENTS_KEPT });

  /** Returns the time that the transaction has left, or the reason why it must be rolled back. */
  check(
    { client, sinceMs, respondedMs, migratedMs }: Timing,
    { nowMs, isContended }: { readonly nowMs: number; readonly isContended: boolean },
  ): { readonly leftMs: number } | { readonly reason: string } {
    const limitMs = isContended ? CONTENDED_MS_MAX : OPEN_MS_MAX;
    const leftMs = sinceMs + limitMs + Math.min(migratedMs, INDIVISIBLE_DRY_RUN_MS) - nowMs;
    const when = isContended ? " while other writers were waiting" : "";
    if (leftMs <= 0) {
      if (isContended) this.#stalledMs.set(client, nowMs);
      return { reason: `it was open for longer than the limit of ${limitMs / 1000} s${when}` };
    }
    const hasStalled = nowMs - (this.#stalledMs.get(client) ?? Number.NEGATIVE_INFINITY) < STALL_MEMORY_MS;
    if (!isContended || !hasStalled) return { leftMs };
    const silenceLeftMs = respondedMs + SILENCE_MS_MAX - nowMs;
    if (silenceLeftMs > 0) return { leftMs: Math.min(leftMs, silenceLeftMs) };
    return {
      reason: `its client, which has recently been too slow, was silent for longer than the limit of ${SILENCE_MS_MAX / 1000} s${when}`,
    };
  }
}
