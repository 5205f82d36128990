import { execFile } from "node:child_process";
import { mkdtemp, open, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setImmediate } from "node:timers/promises";
import { promisify } from "node:util";
import { t } from "tap";
import { SLOW_CALL_MS } from "../../../agent/core/store/data/limits.ts";
import { openSqliteStore } from "../../../agent/core/store/worker/sqlite-store.ts";
import { StallTimer } from "../../../agent/core/store/worker/stall-timer.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { runQuery } from "../../harness/store/query.ts";
import { ENDLESS, entry, logOf, StoreNode, statement } from "../../harness/store/store-node.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const faultyWorker = new URL("../../harness/store/faulty-worker.ts", import.meta.url);

t.test("StallTimer counts from the first request or the last response", async (t) => {
  const clock = new ManualClock();
  const silence = new StallTimer(clock);
  clock.advance(5);
  t.equal(silence.ms, 0);
  silence.addWork();
  clock.advance(5);
  silence.addWork();
  t.equal(silence.ms, 5);
  silence.progress(false);
  clock.advance(3);
  t.equal(silence.ms, 3);
  silence.progress(false);
  clock.advance(2);
  t.equal(silence.ms, 2);
  silence.progress(true);
  clock.advance(2);
  t.equal(silence.ms, 0);
});

t.test("a store with a hung disk counts as silent until it resumes, even if callers give up", async (t) => {
  const node = await StoreNode.create({ workerUrl: faultyWorker });
  t.teardown(() => node.remove());
  const { store } = node;
  await store.apply(logOf("CREATE TABLE t (a)", "INSERT INTO t VALUES (1)"));
  await store.checkpoint();
  t.equal(store.silentMs, 0);
  const pipe = join(node.directory, "pipe");
  await promisify(execFile)("mkfifo", [pipe]);
  const faults = join(node.directory, "faults");
  await writeFile(faults, "hang");
  const hanging = Promise.all([store.apply([entry(3, ["INSERT INTO t VALUES (2)"])]), store.checkpoint()]);
  // Opening a pipe blocks until its other end is open. That is the worker, which then hangs until the pipe is closed.
  const worker = await open(pipe, "w");
  // Take the responses that the worker sent before it hung.
  await setImmediate();
  const query = (): Promise<unknown> => runQuery(store, [statement("SELECT a FROM t")], { timeoutMs: 50 });
  const isSilentFor = (ms: number): Promise<true> =>
    until(`silent for ${ms} ms`, DEADLINE_MS, async () => (store.silentMs > ms ? true : null));
  await isSilentFor(100);
  await t.rejects(query());
  const silentMs = store.silentMs;
  t.ok(silentMs > 100, "a caller that gives up does not count as a response");
  await until("it counts as hung", DEADLINE_MS, async () => (store.hungMs > 300 ? true : null));
  await rm(faults);
  await worker.close();
  await hanging;
  await runQuery(store, [statement("SELECT a FROM t")], { timeoutMs: DEADLINE_MS });
  await until("everything is answered", DEADLINE_MS, async () => (store.silentMs === 0 ? true : null));
});

t.test("opening a store has no timeout", async (t) => {
  const directory = await mkdtemp(join(tmpdir(), "trivet-store-"));
  t.teardown(() => rm(directory, { recursive: true }));
  const pipe = join(directory, "pipe");
  const faults = join(directory, "faults");
  await promisify(execFile)("mkfifo", [pipe]);
  await writeFile(faults, "hang");
  const clock = new ManualClock();
  const logger = { log: () => undefined };
  const opening = openSqliteStore({ directory, clock, logger, workerUrl: faultyWorker });
  const worker = await open(pipe, "w");
  clock.advance(3_600_000);
  await rm(faults);
  await worker.close();
  const store = await opening;
  t.equal(store.applied.index, 0);
  await store.close();
});

t.test("a store does not count as silent during a slow query", async (t) => {
  const clock = new ManualClock();
  const node = await StoreNode.create({ clock });
  t.teardown(() => node.remove());
  const { store } = node;
  const endless = t.rejects(runQuery(store, [ENDLESS], { timeoutMs: 2_000 }), {
    code: "query-timeout",
  });
  clock.advance(SLOW_CALL_MS);
  await until("the query has started", DEADLINE_MS, async () => (store.silentMs === 0 ? true : null));
  clock.advance(2_000 - 2 * SLOW_CALL_MS);
  t.equal(store.silentMs, 0);
  clock.advance(SLOW_CALL_MS);
  await endless;
  t.equal(store.silentMs, 0, "the query's duration does not count against the next thread");
  clock.advance(1);
  await until("the next thread", DEADLINE_MS, async () => (store.silentMs === 0 ? true : null));
});

t.test(
  "a store that works on a long entry is silent, but not hung",
  { skip: process.platform !== "linux" },
  async (t) => {
    const node = await StoreNode.create();
    t.teardown(() => node.remove());
    const { store } = node;
    // Closing the store ends it.
    store.apply([entry(1, [ENDLESS.sql])]).catch(() => undefined);
    await until("it has worked for long", DEADLINE_MS, async () =>
      store.hungMs === 0 && store.silentMs > 1_500 ? true : null,
    );
    t.pass();
  },
);
