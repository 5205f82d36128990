import { t } from "tap";
import { changeFilter } from "../../../agent/core/membership/change-filter.ts";
import { ManualClock } from "../../harness/manual-clock.ts";

t.test("changeFilter() passes each tick for 5 s after a change, and then every fifth", async (t) => {
  const clock = new ManualClock();
  const hasWork = changeFilter(clock);
  const ticks = (inputs: string, count: number): string =>
    Array.from({ length: count }, () => {
      clock.advance(999);
      return hasWork(inputs) ? "x" : ".";
    }).join("");
  t.equal(ticks("a", 18), "xxxxxx....x....x..");
  t.equal(ticks("b", 8), "xxxxxx..");
});
