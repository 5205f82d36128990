import { setTimeout as delay } from "node:timers/promises";

/** Between two polls, at first. */
export const POLL_MS = 15;
/** A long wait polls less often, as a share of the time waited: each poll costs CPU that other tests need. */
const POLL_SHARE = 0.02;
const POLL_MS_MAX = 250;

/**
 * Resolves with the first value other than null that `look` gives. For what another process does and does not announce:
 * looks again until the deadline.
 */
export async function until<T>(what: string, deadlineMs: number, look: () => Promise<T | null>): Promise<T> {
  const startMs = performance.now();
  for (;;) {
    const found = await look();
    if (found !== null) return found;
    const waitedMs = performance.now() - startMs;
    if (waitedMs > deadlineMs) throw new Error(`Waited ${deadlineMs} ms in vain: ${what}`);
    await delay(Math.min(POLL_MS_MAX, Math.max(POLL_MS, POLL_SHARE * waitedMs)));
  }
}
