import t from "tap";
import {
  SCRUB_DELAY_MS,
  SCRUB_PAUSE_MS,
  SCRUB_PERIOD_MS,
  SCRUB_SLICE_PAGES,
} from "../../../agent/core/store/data/limits.ts";
import type { SnapshotFileName } from "../../../agent/core/store/data/snapshot.ts";
import { scrubForever } from "../../../agent/core/store/worker/damage.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { testScope } from "../../harness/test-scope.ts";

/** Databases with the given number of slices. The second file is tiny. */
function scrubScene(slices: number) {
  const clock = new ManualClock();
  const size = { slices };
  let passes = 0;
  let scrubbed = 0;
  const scope = testScope(clock);
  scope.spawn(
    scrubForever(scope, async (name: SnapshotFileName, page: number) => {
      scrubbed += 1;
      const pages = (name === "app.db" ? size.slices : 1) * SCRUB_SLICE_PAGES;
      const next = page + SCRUB_SLICE_PAGES;
      if (next <= pages) return { next, pages };
      if (name === "state.db") passes += 1;
      return { next: null, pages };
    }),
  );
  /** Advances the time from timer to timer, and lets each slice finish before the next. */
  const pass = async (ms: number): Promise<void> => {
    for (let leftMs = ms; leftMs > 0;) {
      const stepMs = Math.min(leftMs, clock.nextTimerMs ?? leftMs);
      clock.advance(stepMs);
      leftMs -= stepMs;
      for (let turn = 0; turn < 3; turn += 1) await null;
    }
  };
  return { size, scope, pass, clock, counts: () => ({ passes, scrubbed }) };
}

t.test("everything is scrubbed soon after startup, and then once per period", async (t) => {
  const { pass, counts } = scrubScene(20);
  await pass(SCRUB_DELAY_MS + 21 * SCRUB_PAUSE_MS);
  t.equal(counts().passes, 1);
  await pass(10 * SCRUB_PERIOD_MS);
  t.equal(counts().passes, 11);
});

t.test("a growing database is scrubbed as often as before", async (t) => {
  const { size, pass, counts } = scrubScene(1);
  await pass(SCRUB_PERIOD_MS);
  const before = counts().passes;
  size.slices = 4_096;
  await pass(10 * SCRUB_PERIOD_MS);
  const { passes } = counts();
  t.ok(passes - before >= 9, `${passes - before} passes in ten periods`);
});

t.test("nothing is scrubbed after the scope has closed", async (t) => {
  const { scope, pass, counts, clock } = scrubScene(20);
  await pass(SCRUB_DELAY_MS);
  await scope.close();
  const { scrubbed } = counts();
  await pass(SCRUB_PERIOD_MS);
  t.equal(counts().scrubbed, scrubbed);
  t.equal(clock.timers, 0);
});
