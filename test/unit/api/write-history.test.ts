import t from "tap";
import { WriteHistory } from "../../../agent/core/api/observer.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { testScope } from "../../harness/test-scope.ts";

t.test("WriteHistory keeps ten minutes, also across a node's restart", async (t) => {
  const clock = new ManualClock();
  let figures = { commitIndex: 100, count: 0, sumMs: 0 };
  const history = new WriteHistory(testScope(clock), () => figures);
  t.strictSame(history.samples, []);
  figures = { commitIndex: 150, count: 4, sumMs: 10 };
  clock.advance(5_000);
  clock.advance(5_000);
  figures = { ...figures, commitIndex: 0 };
  clock.advance(5_000);
  t.strictSame(history.samples, [
    { atMs: 5_000, writesPerSecond: 10, writeMs: 2.5 },
    { atMs: 10_000, writesPerSecond: 0, writeMs: null },
    { atMs: 15_000, writesPerSecond: null, writeMs: null },
  ]);
  for (let nth = 0; nth < 200; nth++) clock.advance(5_000);
  t.equal(history.samples.length, 120);
});
