import { t } from "tap";
import { QUERY_EVICTION_MS, SLOW_CALL_MS } from "../../../agent/core/store/data/limits.ts";
import { runQuery } from "../../harness/store/query.ts";
import { ENDLESS, entry, StoreNode, statement } from "../../harness/store/store-node.ts";
import { DEADLINE_MS } from "../../harness/until.ts";
import { QueryClock } from "./query-clock.ts";

t.test(
  "a query that cannot be interrupted holds up a write briefly, and not at all the next time",
  async (t) => {
    const clock = new QueryClock();
    const node = await StoreNode.create({ clock });
    t.teardown(() => node.remove());
    const { store } = node;
    await node.execute(["CREATE TABLE t (a)"]);
    const caller = new AbortController();
    const ask = () => runQuery(store, [ENDLESS], { timeoutMs: DEADLINE_MS, signal: caller.signal });
    const startMs = clock.nowMs();
    const first = t.rejects(ask(), { code: "query-timeout" });
    await clock.during(store, node.execute(["INSERT INTO t VALUES (1)"]));
    const waitedMs = Math.round(clock.nowMs() - startMs);
    t.ok(waitedMs <= QUERY_EVICTION_MS.contended + 2 * SLOW_CALL_MS, `${waitedMs} ms`);
    const second = t.rejects(ask(), { code: "query-timeout" });
    // The clock stands still now, so nothing would evict the query.
    t.match(await node.execute(["INSERT INTO t VALUES (2)"]), [{ rowsAffected: 1 }]);
    caller.abort();
    await Promise.all([first, second]);
  },
);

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
