import type { ManualClock } from "../../harness/manual-clock.ts";
import { MemoryDirectory } from "../../harness/memory-directory.ts";

/** An in-memory disk whose syncs take `syncMs` on the given clock. */
export class SlowDisk extends MemoryDirectory {
  syncMs: number;

  constructor(clock: ManualClock, syncMs: number) {
    super();
    this.syncMs = syncMs;
    this.onCall = ({ operation }) => {
      if (operation !== "sync") return undefined;
      return new Promise((resolve) => void clock.setTimer(this.syncMs, () => resolve(undefined)));
    };
  }
}

/** Advances the clock from timer to timer, and lets the promises of each one settle. */
export async function pass(clock: ManualClock, ms: number): Promise<void> {
  const endMs = clock.nowMs() + ms;
  for (;;) {
    await new Promise((resolve) => setImmediate(resolve));
    const nextMs = clock.nextTimerMs;
    if (nextMs === null || clock.nowMs() + nextMs > endMs) break;
    clock.advance(nextMs);
  }
  clock.advance(endMs - clock.nowMs());
}
