import { t } from "tap";
import {
  READ_BLOCKING_MS_MIN,
  READ_BLOCKING_SHARE,
  WRITE_WAIT_MS_MAX,
} from "../../../agent/core/store/data/limits.ts";
import { runQuery } from "../../harness/store/query.ts";
import { entry, StoreNode, statement } from "../../harness/store/store-node.ts";
import { DEADLINE_MS } from "../../harness/until.ts";
import { QueryClock } from "./query-clock.ts";

t.test("a series of endless queries blocks writes for less time with each query", async (t) => {
  const clock = new QueryClock();
  const node = await StoreNode.create({ clock });
  t.teardown(() => node.remove());
  const { store } = node;
  const ask = (sql: string): Promise<unknown> =>
    runQuery(store, [statement(sql)], { timeoutMs: DEADLINE_MS });
  await store.apply([entry(1, ["CREATE TABLE t (a)"])]);
  let index = 2;
  let isOver = false;
  const write = async (): Promise<void> => {
    while (!isOver) await store.apply([entry(index++, ["INSERT INTO t VALUES (1)"])]);
  };
  const writing = write();
  const waitedMs: number[] = [];
  for (let nth = 0; nth < 3; nth++) {
    const endless = `WITH RECURSIVE c (x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c) SELECT sum(x) AS a${nth} FROM c`;
    const { message } = await clock.during(store, ask(endless)).then(
      () => new Error("it has ended"),
      (error: Error) => error,
    );
    waitedMs.push(Number(/blocking other writes for (\d+) ms/.exec(message)?.[1]));
    // Reads are now paused. Let the pause pass.
    clock.advance(READ_BLOCKING_MS_MIN / READ_BLOCKING_SHARE);
  }
  await ask("SELECT a FROM t");
  isOver = true;
  await writing;
  const [first = 0, ...others] = waitedMs;
  t.ok(first >= WRITE_WAIT_MS_MAX, `${first} ms`);
  t.ok(
    others.every((ms) => ms >= READ_BLOCKING_MS_MIN && ms < WRITE_WAIT_MS_MAX),
    others.join(),
  );
});

t.test(
  "a write overtakes queries that are queued in the worker, and they all get their own result",
  async (t) => {
    const clock = new QueryClock();
    const node = await StoreNode.create({ clock });
    t.teardown(() => node.remove());
    const { store } = node;
    await store.apply([entry(1, ["CREATE TABLE t (a)"])]);
    const slow =
      "WITH RECURSIVE c (x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c WHERE x < 50000) SELECT max(x) FROM c";
    const queries = Array.from({ length: 100 }, (_, nth) =>
      runQuery(store, [statement(`SELECT ${nth}, count(*), (${slow}) FROM t`)], {
        timeoutMs: DEADLINE_MS,
      }),
    );
    const writing = store.apply([entry(2, ["INSERT INTO t VALUES (1)"])]);
    // The store makes way for the write at its first check after `SLOW_CALL_MS`.
    await clock.tick(store);
    await clock.tick(store);
    await writing;
    const rows = (await Promise.all(queries)).map(([result]) =>
      result?.kind === "rows" ? result.values[0] : [],
    );
    t.strictSame(
      rows.map((row) => row?.[0]),
      [...rows.keys()],
    );
    t.strictSame(
      [...new Set(rows.map((row) => row?.[1]))].sort(),
      [0, 1],
      "some ran before the write, and some after",
    );
  },
);
