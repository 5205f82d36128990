import { setFlagsFromString } from "node:v8";
import type { Timeout } from "../async/scope.ts";

/** How far the heap may grow between full garbage collections while large buffers flow. */
const GROWTH_PERCENT = 200;
/** This restores V8's own choice, which keeps an idle agent small. */
const DEFAULT_PERCENT = 0;
const PAUSE_MS = 5_000;

/**
 * Call this for each large buffer. V8 counts discarded buffers as growth, and by default lets a small heap grow so little that it would
 * collect after every few of them, which takes more CPU than the work itself. `reset` ends the growth once the calls pause.
 */
export function letHeapGrow(reset: Timeout): void {
  setGrowth(GROWTH_PERCENT);
  reset.set(PAUSE_MS, () => setGrowth(DEFAULT_PERCENT));
}

function setGrowth(percent: number): void {
  setFlagsFromString(`--heap-growing-percent=${percent}`);
}
