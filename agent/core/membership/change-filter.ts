import type { Clock } from "../../platform/clock.ts";

/** After a change, a task runs on every tick for this long, because more changes often follow. After that it runs at this interval. */
const STEADY_MS = 5_000;
/** Ticks are not exact. Without this margin, a run that is due would often be left to the next tick. */
const MARGIN_MS = 500;

/**
 * Returns a filter that lets a periodic task skip its work while the cluster is steady. On each tick, the task passes a summary of its
 * inputs, and works only if the filter returns true. A change that the summary misses, such as a timeout, is handled within `STEADY_MS`.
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
