import { setImmediate as nextTurn } from "node:timers/promises";
import type { ManualClock } from "../../harness/manual-clock.ts";

/** Advances `clock` from timer to timer, and lets streams and TLS run in between, until `isDone`. Throws after `limitMs` on that clock. */
export async function runUntil(
  clock: ManualClock,
  isDone: () => boolean,
  limitMs = 3_600_000,
): Promise<void> {
  for (const endMs = clock.nowMs() + limitMs; ; clock.advance(clock.nextTimerMs ?? limitMs)) {
    for (let turn = 0; turn < 4; turn++) await nextTurn();
    if (isDone()) return;
    if (clock.nowMs() >= endMs) throw new Error(`Not done after ${limitMs} ms.`);
  }
}

/** Like `runUntil`, until `promise` has settled. */
export async function settle<T>(clock: ManualClock, promise: Promise<T>): Promise<T> {
  let isSettled = false;
  const done = (): void => {
    isSettled = true;
  };
  promise.then(done, done);
  await runUntil(clock, () => isSettled);
  return promise;
}

/** Returns a function that delivers its nth message once for each delay in `fates[n]`, and later messages once after 10 ms. */
export function lossyLink<T>(
  clock: ManualClock,
  fates: readonly (readonly number[])[],
  deliver: (message: T) => void,
) {
  let nth = 0;
  return (message: T): void => {
    for (const delayMs of fates[nth++] ?? [10]) clock.setTimer(delayMs, () => deliver(message));
  };
}
