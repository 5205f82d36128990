import type { Clock } from "../platform/clock.ts";

/** A task keeps running for this long after a change, because one change often leads to another. It then runs only this often. */
const STEADY_MS = 5_000;
/** Ticks are not exact. Without this margin, a run that is due would often be left to the next tick. */
const MARGIN_MS = 500;

/**
 * Lets a periodic task skip its work while the cluster is steady. The task passes a summary of its inputs on each tick, and does its work
 * only if the result is true. A change that the summary misses, such as the end of a waiting period, is handled within `STEADY_MS`.
 */
export function changeFilter(clock: Pick<Clock, "nowMs">): (inputs: string) => boolean {
  let last = { inputs: "", changedMs: clock.nowMs(), ranMs: 0 };
  return (inputs) => {
    const nowMs = clock.nowMs();
    const changedMs = inputs === last.inputs ? last.changedMs : nowMs;
    const isDue = nowMs - changedMs < STEADY_MS || nowMs - last.ranMs > STEADY_MS - MARGIN_MS;
    if (isDue) last = { inputs, changedMs, ranMs: nowMs };
    return isDue;
  };
}
