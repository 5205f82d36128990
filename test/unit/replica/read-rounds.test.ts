import { setImmediate as settle } from "node:timers/promises";
import { t } from "tap";
import { ReadRounds } from "../../../agent/core/datastore/client/read-rounds.ts";
import { Deadline } from "../../../agent/core/replica/deadline.ts";
import { ManualClock } from "../../harness/manual-clock.ts";

function start() {
  const clock = new ManualClock();
  const runs: { readonly remainingMs: number; readonly end: (error?: Error) => void }[] = [];
  const rounds = new ReadRounds(
    clock,
    ({ remainingMs }) =>
      new Promise((resolve, reject) =>
        runs.push({ remainingMs, end: (error) => (error ? reject(error) : resolve()) }),
      ),
  );
  const pass = async (ms = 0): Promise<void> => {
    for (const step of [ms, 0, 0]) await settle().then(() => clock.advance(step));
    await settle();
  };
  return { runs, pass, join: (timeoutMs = 1_000) => rounds.join(new Deadline(clock, timeoutMs)) };
}

t.test("reads share a round, but never one that has started", async (t) => {
  const { runs, pass, join } = start();
  const first = join();
  t.equal(join(), first);
  await pass();
  const second = join();
  t.not(second, first);
  await pass();
  t.equal(join(), second, "the next round waits for the running one");
  runs[0]?.end(new Error("no leader"));
  await t.rejects(first, /no leader/);
  await pass();
  runs[1]?.end();
  await t.resolves(second, "a failure stays within its round");
  t.equal(runs.length, 2);
});

t.test("a read keeps its own timeout, and does not wait long for a stuck round", async (t) => {
  const { runs, pass, join } = start();
  void join(1);
  void join(5_000);
  await pass();
  t.strictSame(
    runs.map(({ remainingMs }) => remainingMs),
    [50, 5_000],
  );
  void join();
  await pass(20);
  t.equal(runs.length, 3);
});
