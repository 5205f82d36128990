import { setTimeout as delay } from "node:timers/promises";
import { parameter } from "./parameter.ts";

/**
 * How long a test waits for something that a healthy agent does within seconds. Longer deadlines are multiples of it. Only a failing test
 * waits this long, so it is generous. On a very slow machine, raise it with `TEST_DEADLINE_MS`.
 */
export const DEADLINE_MS = parameter("DEADLINE_MS", 90_000);

/** The initial polling interval. */
export const POLL_MS = 15;
/**
 * A long wait polls less often, as a share of the time waited. That share is the error of a time that is measured with `until`. The runner
 * raises it for tests that run side by side, because each poll costs CPU that the others need.
 */
const POLL_SHARE = parameter("POLL_PERCENT", 2) / 100;
const POLL_MS_MAX = 30_000 * POLL_SHARE;

/**
 * Polls `poll` until it returns a value other than null, or the deadline passes. Use it for changes that another process does not
 * announce.
 */
export async function until<T>(what: string, deadlineMs: number, poll: () => Promise<T | null>): Promise<T> {
  const startMs = performance.now();
  for (;;) {
    const pollStartMs = performance.now();
    const found = await poll();
    if (found !== null) return found;
    const waitedMs = performance.now() - startMs;
    if (waitedMs > deadlineMs) throw new Error(`Timed out after ${deadlineMs} ms: ${what}`);
    // A poll that starts a process would otherwise keep a core busy.
    const pollMs = performance.now() - pollStartMs;
    await delay(Math.min(POLL_MS_MAX, Math.max(POLL_MS, POLL_SHARE * waitedMs, 2 * pollMs)));
  }
}
