import type { Clock } from "../../platform/clock.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { Outgoing } from "./api-request.ts";

/** How long after a request's deadline the API gives up on a service that has not responded. */
const GRACE_MS = 1_000;

/** Settles like `answer`, or rejects with `timeout`. This is a backstop: the service enforces the same deadline with a better error. */
export function withDeadline<T>(clock: Clock, timeoutMs: number, answer: Promise<T>): Promise<T> {
  return new Promise((resolve, reject) => {
    const timer = clock.setTimer(timeoutMs + GRACE_MS, () =>
      reject(
        new TrivetError(
          "timeout",
          `Timed out after ${timeoutMs} ms. The request may or may not have been applied.`,
        ),
      ),
    );
    answer.then(resolve, reject);
    const end = (): void => timer.cancel();
    answer.then(end, end);
  });
}

/** The slowest rate at which a client may read its response. */
export interface ReadingPace {
  /** Extra time that the client gets on top of the time that the rate allows. */
  readonly graceMs: number;
  readonly bytesPerSecondMin: number;
}

/** The minimum rate is below that of any real network. */
export const READING_PACE: ReadingPace = { graceMs: 30_000, bytesPerSecondMin: 16 * 1024 };

/**
 * Closes the connection if the client does not read its response of `bytes` in time. An idle timeout would not catch a client that reads
 * byte by byte, and that client could tie up its share of the memory for unsent responses indefinitely.
 */
export function limitReading(
  outgoing: Outgoing,
  bytes: number,
  { clock, pace }: { readonly clock: Clock; readonly pace: ReadingPace },
): void {
  const timeMs = pace.graceMs + (bytes * 1_000) / pace.bytesPerSecondMin;
  const timer = clock.setTimer(timeMs, () => outgoing.destroy());
  outgoing.on("close", () => timer.cancel());
}
