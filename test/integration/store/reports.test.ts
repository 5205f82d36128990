import { existsSync, readdirSync, statSync } from "node:fs";
import { join } from "node:path";
import { type Test, t } from "tap";
import { QUERY_MEMORY_MAX, WRITTEN_BYTES_MAX } from "../../../agent/core/store/data/limits.ts";
import { TIME_ZONE, TIME_ZONE_KEY, UTC } from "../../../agent/core/store/data/time-zone.ts";
import type { ReadView } from "../../../agent/core/store/store.ts";
import { runQuery } from "../../harness/store/query.ts";
import { ENDLESS, objectsEntry, StoreNode, statement } from "../../harness/store/store-node.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";
import { SimRandom } from "../../sim/model/sim-random.ts";

/** Three times the page cache, so that a scan reads pages. */
const ROWS = 12_000;
const SUMMARY = "SELECT count(*), sum(id * cents), sum(length(note)) FROM sale";
/** Has the result of `SUMMARY`, after scanning the table many times. */
const SLOW_SUMMARY = `SELECT DISTINCT (SELECT count(*) + 0 * x FROM sale), (SELECT sum(id * cents) + 0 * x FROM sale),
  (SELECT sum(length(note)) + 0 * x FROM sale) FROM (SELECT value AS x FROM json_each('[1,2,3,4,5,6,7,8]'))`;
const ENDLESS_SCAN = statement("SELECT sum(a.cents * b.cents * c.cents) FROM sale a, sale b, sale c");

const insert = (rows: number): string =>
  `INSERT INTO sale (cents, note) WITH RECURSIVE c (x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c LIMIT ${rows})
   SELECT abs(random() % 1000), randomblob(900) FROM c`;

async function createShop(t: Test, rows = ROWS): Promise<StoreNode> {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  await node.execute(["CREATE TABLE sale (id INTEGER PRIMARY KEY, cents, note)", insert(rows)]);
  return node;
}

async function rowsOf(view: ReadView, sql: string) {
  const [result] = await runQuery(view, [statement(sql)], DEADLINE_MS);
  return result?.kind === "rows" ? result.values : result;
}

t.test("while a report runs, writes, reads, checkpoints and backups go on", async (t) => {
  const node = await createShop(t);
  const { store, directory } = node;
  for (const [nth, query] of [ENDLESS_SCAN, ENDLESS].entries()) {
    const caller = new AbortController();
    let isRunning = true;
    const report = runQuery(store, [query], { timeoutMs: 10 * DEADLINE_MS, signal: caller.signal });
    const ended = t.rejects(
      report.finally(() => (isRunning = false)),
      { code: "query-timeout" },
    );
    for (let sale = 1; sale <= 20; sale++)
      await node.execute([`UPDATE sale SET cents = 0 WHERE id = ${500 * sale}`]);
    await node.execute([insert(1)]);
    t.same(await node.rows("SELECT count(*) FROM sale"), [[ROWS + nth + 1]]);
    t.same(await store.checkpoint(), store.applied);
    t.equal(statSync(join(directory, "app.db-wal")).size, 0);
    await store.backUp(join(directory, `backup-${nth}`), { format: "database", leaveBytes: 0 });
    t.ok(isRunning);
    caller.abort();
    await ended;
  }
  const folder = join(directory, "reports");
  await until("the preserved pages are removed", DEADLINE_MS, async () => {
    return !existsSync(folder) || readdirSync(folder).length === 0 || null;
  });
});

t.test("a report sees one moment, and all that was applied before it", async (t) => {
  const node = await createShop(t);
  const move = (by: number) =>
    node.execute([
      `UPDATE sale SET cents = cents + iif(id < 100, ${by}, -${by}) WHERE id < 100 OR id > ${ROWS - 99}`,
    ]);
  const [[total]] = await node.rows("SELECT sum(cents) FROM sale");
  for (let round = 0; round < 2; round++) {
    await node.execute(["UPDATE sale SET cents = cents + 1 WHERE id = 1"]);
    let isRunning = true;
    const totals = "SELECT DISTINCT (SELECT sum(cents) + 0 * a.id FROM sale) FROM sale a WHERE id <= 8";
    const report = node.rows(totals).finally(() => (isRunning = false));
    while (isRunning) await Promise.all([move(7), node.store.checkpoint()]);
    t.same(await report, [[total + round + 1]]);
  }
});

t.test("each view keeps its data, whatever happens to the files and to the store's thread", async (t) => {
  const node = await createShop(t, 3_000);
  const { store } = node;
  const random = SimRandom.forPurpose(1, "views");
  const views: { view: ReadView; expected: unknown }[] = [];
  const some = (): string => `id % ${2 + random.below(40)} = 1`;
  let pin: AsyncDisposable | null = null;
  const events = [
    () => node.execute([insert(1 + random.below(600))]),
    () => node.execute([`UPDATE sale SET cents = cents + 1 WHERE ${some()}`]),
    () => node.execute([`UPDATE sale SET note = randomblob(6000) WHERE ${some()} AND id % 7 = 0`]),
    () => node.execute(["DELETE FROM sale WHERE id > (SELECT max(id) - 500 FROM sale) AND id > 1000"]),
    () => node.dryRun(["DELETE FROM sale"]),
    () => store.checkpoint(),
    () => store.vacuum(),
    async () => {
      await pin?.[Symbol.asyncDispose]();
      pin = pin ? null : await store.openSnapshot();
    },
    // Ending this query replaces the thread.
    () => runQuery(store, [ENDLESS], { timeoutMs: 1 }).catch(() => undefined),
  ];
  for (let round = 0; round < 25; round++) {
    views.push({ view: store.openReadView(), expected: await node.rows(SUMMARY) });
    for (let left = 1 + random.below(3); left > 0; left--) await random.pick(events)();
    for (const { view, expected } of views) t.same(await rowsOf(view, SUMMARY), expected);
    if (views.length > 3) views.splice(random.below(4), 1)[0].view.close();
  }
  for (const { view, expected } of views) {
    t.same(await rowsOf(view, SLOW_SUMMARY), expected);
    t.same(await rowsOf(view, "PRAGMA integrity_check"), [["ok"]]);
  }
});

t.test("a view's query does not see an entry that overtakes it", async (t) => {
  const node = await createShop(t, 10);
  const view = node.store.openReadView();
  // These keep the thread busy, so that the entry overtakes what is queued behind them.
  const slow =
    "WITH RECURSIVE c (x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c LIMIT 3000) SELECT max(x) FROM c";
  const others = Array.from({ length: 150 }, () => node.rows(slow));
  const counted = rowsOf(view, "SELECT count(*) FROM sale");
  await node.execute(["DELETE FROM sale"]);
  t.same(await counted, [[10]]);
  await Promise.all(others);
});

t.test("a view has its own time and time zone, and no row of an open transaction", async (t) => {
  const node = await createShop(t, 10);
  const setZone = (offsetS: number) => {
    const body = TIME_ZONE.encode({ ...UTC, offsets: [[0, offsetS]] });
    return node.applyNext((index) =>
      objectsEntry(index, [{ kind: "put", key: TIME_ZONE_KEY, body, revision: null }]),
    );
  };
  await setZone(3_600);
  const draft = node.store.openDraft({ timeMs: 0, seed: new Uint8Array(16) });
  const limit = { bytesMax: WRITTEN_BYTES_MAX, mayGrow: true, memoryBytesMax: QUERY_MEMORY_MAX };
  // More than the cache holds, so that its pages reach the WAL.
  await draft.run([{ ...statement(insert(ROWS)), isLogged: true }], {
    limit,
    timeoutMs: DEADLINE_MS,
    blockedMs: () => 0,
  });
  const view = node.store.openReadView();
  await setZone(7_200);
  const ask = "SELECT count(*), unixepoch(0, 'unixepoch', 'localtime'), unixepoch('subsec') FROM sale";
  const first = await rowsOf(view, ask);
  t.match(first, [[10, 3_600]]);
  t.match(await node.rows(ask), [[10, 7_200]]);
  await node.store.checkpoint();
  t.same(await rowsOf(view, ask), first);
});

t.test("a view ends with an error once too much of its data has been overwritten", async (t) => {
  const node = await createShop(t, 0);
  await node.execute(Array(5).fill("INSERT INTO sale (note) VALUES (zeroblob(15000000))"));
  const view = node.store.openReadView();
  await node.execute(["DELETE FROM sale"]);
  t.ok(await node.store.vacuum());
  await t.rejects(rowsOf(view, SUMMARY), { code: "store-busy", message: /changed too much/ });
  t.same(await node.rows("SELECT count(*) FROM sale"), [[0]]);
});

t.test("many views share the pages that are preserved for them", async (t) => {
  const node = await createShop(t, 2_000);
  const views = [];
  for (let nth = 0; nth < 30; nth++) {
    await node.execute([`UPDATE sale SET cents = ${nth} WHERE id = 1`]);
    views.push(node.store.openReadView());
  }
  await node.execute(["UPDATE sale SET cents = -1"]);
  await node.store.checkpoint();
  const folder = join(node.directory, "reports");
  const bytes = readdirSync(folder).reduce((sum, name) => sum + statSync(join(folder, name)).size, 0);
  t.ok(bytes < 1.5 * node.store.dataBytes, `${bytes} bytes`);
  for (const [nth, view] of views.entries())
    t.same(await rowsOf(view, "SELECT (SELECT cents FROM sale WHERE id = 1), min(cents) >= 0 FROM sale"), [
      [nth, 1],
    ]);
});

t.test(
  "more reports than threads, which cannot be interrupted, leave the store's thread to the others",
  async (t) => {
    const node = await createShop(t, 10);
    const caller = new AbortController();
    const options = { timeoutMs: 10 * DEADLINE_MS, signal: caller.signal };
    const ask = () => t.rejects(runQuery(node.store, [ENDLESS], options), { code: "query-timeout" });
    const reports = [];
    // If each of them were evicted in turn, reads would pause for longer than the deadline of these lookups.
    for (let round = 0; round < 3; round++) {
      reports.push(...Array.from({ length: 100 }, ask));
      await node.execute([insert(1)]);
      t.same(await node.rows("SELECT count(*) FROM sale"), [[11 + round]]);
    }
    caller.abort();
    await Promise.all(reports);
  },
);

t.test("closing the store ends its reports", async (t) => {
  const node = await createShop(t);
  const reports = [1, 2, 3].map(() => t.rejects(node.rows(ENDLESS_SCAN.sql), { code: "store-closed" }));
  await node.rows("SELECT 1");
  await node.store.close();
  await Promise.all(reports);
});
