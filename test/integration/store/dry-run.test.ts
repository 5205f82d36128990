import { stat } from "node:fs/promises";
import { join } from "node:path";
import t from "tap";
import { SLOW_CALL_MS } from "../../../agent/core/store/data/limits.ts";
import type { SqlStatement, SqlWrite } from "../../../agent/core/store/data/types.ts";
import type { DryRunResult } from "../../../agent/core/store/store.ts";
import {
  applyAll,
  batchOf,
  ENDLESS,
  ENDLESS_WRITE,
  entry,
  StoreNode,
  sessionEntry,
  sqlWrite,
  statement,
} from "../../harness/store/store-node.ts";
import { DEADLINE_MS } from "../../harness/until.ts";
import { QueryClock } from "./query-clock.ts";

const MIB = 1024 * 1024;
const SHORT_MS = 300;
const SHORT = { timeoutMs: SHORT_MS } as const;

function write(...sql: readonly string[]): readonly SqlStatement[] {
  return sql.map((each) => statement(each));
}

t.test("dryRun() of an endless write", async (t) => {
  const clock = new QueryClock();
  const node = await StoreNode.create({ clock });
  t.teardown(() => node.remove());
  const dryRunBriefly = (...statements: readonly SqlStatement[]): Promise<void> =>
    clock.during(node.store, node.dryRun(statements, SHORT));
  await node.execute(["CREATE TABLE t (a)"]);

  t.test("fails with too-expensive, and every apply() before and after takes effect once", async (t) => {
    const applied = [2, 3].map((index) =>
      applyAll(node.store, [entry(index, [`INSERT INTO t VALUES (${index})`])]),
    );
    const dryRunResult = t.rejects(dryRunBriefly(ENDLESS_WRITE), {
      code: "too-expensive",
      message: /write timed out after 300 ms and was not applied.*Simplify.*smaller writes/,
    });
    const after = [4, 5].map((index) =>
      applyAll(node.store, [entry(index, [`INSERT INTO t VALUES (${index})`])]),
    );
    const other = node.rows("SELECT count(*) FROM t");
    t.match(
      (await Promise.all([...applied, ...after])).flat(2),
      [1, 2, 3, 4].map((lastInsertId) => ({ lastInsertId })),
    );
    await dryRunResult;
    t.same(await other, [[4]], "a query that was queued after it is answered");
    t.same(await node.rows("SELECT a FROM t"), [[2], [3], [4], [5]]);
    t.same(node.store.applied, { index: 5, term: 1 });
  });

  t.test("is detected in any statement of a command, whatever the earlier ones do", async (t) => {
    await node.execute([
      "CREATE TABLE full (id INTEGER PRIMARY KEY AUTOINCREMENT, b)",
      "INSERT INTO full VALUES (9223372036854775807, 0)",
    ]);
    const before = [
      "INSERT INTO missing VALUES (1)",
      "INSERT OR IGNORE INTO full (b) VALUES (1)",
      "CREATE TABLE u (a)",
    ];
    for (const sql of before) {
      await t.rejects(dryRunBriefly(statement(sql), ENDLESS_WRITE), { code: "too-expensive" }, sql);
      await node.rows("SELECT 1");
    }
    const inTransaction = [...write("INSERT INTO missing VALUES (1)"), ENDLESS_WRITE];
    await t.resolves(node.dryRun(inTransaction, { transaction: true }), "ends at its first error");
  });

  t.test("is detected using the command's timestamp", async (t) => {
    const atZero = statement(
      "INSERT INTO t WITH RECURSIVE c (x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c WHERE unixepoch('now') = 0) SELECT count(*) FROM c",
    );
    await t.rejects(dryRunBriefly(atZero), { code: "too-expensive" });
    await node.rows("SELECT 1");
    await t.resolves(node.dryRun([atZero], { timeMs: 1_000 }));
  });

  t.test("that uses too much memory affects nothing else", async (t) => {
    const greedy = statement(
      "INSERT INTO t WITH RECURSIVE c (x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c LIMIT 40) SELECT count(DISTINCT randomblob(x + 9000000)) FROM c",
    );
    await t.rejects(node.dryRun([greedy]), {
      code: "query-failed",
      message: /^The write.* out of memory/,
    });
    t.same(await node.rows("SELECT count(*) FROM t"), [[4]]);
  });

  t.test("that cannot start in time fails with store-busy", async (t) => {
    const slow = node.execute([
      "INSERT INTO t WITH RECURSIVE c (x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c LIMIT 400000) SELECT x FROM c",
    ]);
    const queued = node.dryRun([ENDLESS_WRITE], { timeoutMs: 0.0625 });
    clock.advance(SLOW_CALL_MS);
    await t.rejects(queued, {
      code: "store-busy",
      message: /after 0 ms waiting/,
    });
    t.match(await slow, [{ rowsAffected: 400_000 }]);
  });
});

t.test("dryRun() leaves no trace", async (t) => {
  const [node, never] = await Promise.all([StoreNode.create(), StoreNode.create()]);
  t.teardown(() => Promise.all([node.remove(), never.remove()]));
  const schema = [
    "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, a UNIQUE, b DEFAULT (random()))",
    "CREATE VIRTUAL TABLE f USING fts5 (words)",
    "INSERT INTO t (a) VALUES (1), (2), (3)",
    "INSERT INTO f VALUES ('one two'), ('two three')",
    "CREATE TABLE p (a INTEGER REFERENCES t DEFERRABLE INITIALLY DEFERRED)",
    "CREATE INDEX pa ON p (a)",
    "ANALYZE",
    "PRAGMA user_version = 7",
  ];
  const dryRunResult = write(
    "INSERT INTO t (a) VALUES (10), (11)",
    "INSERT INTO f (words) VALUES ('four')",
    "INSERT INTO f (f) VALUES ('optimize')",
    "INSERT INTO f (f, rank) VALUES ('pgsz', 64)",
    "DELETE FROM f WHERE f MATCH 'one'",
    "INSERT INTO t (a) VALUES (10)",
    "ANALYZE",
    "ALTER TABLE t ADD COLUMN c DEFAULT 5",
    "INSERT INTO t (a) VALUES (12)",
    "CREATE TABLE u AS SELECT * FROM t",
    "DROP TABLE f",
    "CREATE VIRTUAL TABLE f USING fts5 (others)",
    "INSERT INTO f VALUES ('five')",
    "CREATE TRIGGER g AFTER INSERT ON t BEGIN DELETE FROM t; END",
    "INSERT INTO p VALUES (99)",
    "PRAGMA user_version = 8",
    "NONSENSE",
  );
  const after = [
    "SELECT changes(), last_insert_rowid(), random()",
    "INSERT INTO t (a) VALUES (10), (11)",
    "INSERT INTO f (words) VALUES ('four')",
    "INSERT INTO f (f) VALUES ('integrity-check')",
    "SELECT rowid, words FROM f WHERE f MATCH 'one OR four'",
    "PRAGMA user_version",
    "CREATE TABLE u AS SELECT * FROM t",
    "INSERT INTO p VALUES (1)",
    "SELECT * FROM t",
  ];
  for (const sql of schema) t.same(await node.execute([sql]), await never.execute([sql]), sql);
  const before = await node.dump();
  for (const transaction of [false, true, false]) {
    await node.dryRun(transaction ? dryRunResult.slice(0, -1) : dryRunResult, {
      transaction,
    });
    t.same(await node.dump(), before);
  }
  t.ok(node.store.schema.plainTables.has("p"));
  t.notOk(node.store.schema.plainTables.has("u"), "the table never existed");
  for (const sql of after) {
    await node.dryRun(write(sql));
    const result = await node.execute([sql]);
    t.same(result, await never.execute([sql]), sql);
    t.not(result[0]?.kind, "error", sql);
  }
  await node.reopen();
  t.same(await node.dump(), await never.dump());
});

t.test("dryRun() of ANALYZE does not change the plan, and so the order, of the next entry", async (t) => {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  await node.execute([
    "CREATE TABLE p (a, b, x, y)",
    "CREATE INDEX pa ON p (a, x)",
    "CREATE INDEX pb ON p (b, y)",
    "INSERT INTO p SELECT 1, value / 4, value, -value FROM json_each('[0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15]')",
  ]);
  await node.execute(["ANALYZE"]);
  const select = "SELECT x FROM p WHERE a = 1 AND b = 1";
  const byPb = { values: [[7], [6], [5], [4]] };
  t.match(await node.executeOne(select), byPb);
  const shifted = write("UPDATE p SET a = x, b = 1", "ANALYZE");
  await node.dryRun(shifted, { transaction: true });
  t.match(await node.executeOne(select), byPb);
});

t.test("dryRun() of a batch", async (t) => {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  await node.execute(["CREATE TABLE t (a)"]);
  await node.applyNext(sessionEntry);
  const id = node.store.applied.index;
  const command = (sql: string | SqlStatement, sequence?: number) =>
    sqlWrite([sql], false, sequence === undefined ? null : { id, sequence });
  const insert = command("INSERT INTO t VALUES (1)");
  /** A batch also ends once it has run for a while, so a starved thread may stop before `expected`. */
  const untilEnd = async (
    writes: readonly SqlWrite[],
    expected: number,
    options = {},
  ): Promise<DryRunResult> => {
    for (let attempt = 1; ; attempt++) {
      const result = await node.dryRunBatch(batchOf(0, writes), options);
      if (result.error !== null || result.passed >= expected || attempt === 20) return result;
    }
  };

  t.test("runs each command on the changes of the earlier ones, and names the one that fails", async (t) => {
    const endlessAfterInsert = command(
      "INSERT INTO t WITH RECURSIVE c (x) AS (SELECT 1 UNION ALL SELECT x FROM c WHERE EXISTS (SELECT 1 FROM t)) SELECT count(*) FROM c",
    );
    t.strictSame(await untilEnd([endlessAfterInsert, insert], 2), { passed: 2, error: null });
    t.match(await untilEnd([insert, insert, endlessAfterInsert, insert], 3, { blockedMs: () => 9_000 }), {
      passed: 2,
      error: { code: "too-expensive", message: /blocking other writes/ },
    });
    t.same(await node.rows("SELECT count(*) FROM t"), [[0]]);
  });

  t.test("refuses results that a session could not keep, if the command asks for that", async (t) => {
    const read = (bytes: number) => ({ ...command(`SELECT zeroblob(${bytes})`), mustFitSession: true });
    t.match(await untilEnd([command("SELECT zeroblob(5000)"), read(4000), read(5000)], 3), {
      passed: 2,
      error: { code: "result-too-large" },
    });
  });

  t.test("ends after a command that is large or changes the schema", async (t) => {
    for (const sql of ["INSERT INTO t VALUES (zeroblob(9000000))", "CREATE TABLE u (a)"])
      t.strictSame(await untilEnd([insert, command(sql), insert], 2), { passed: 2, error: null }, sql);
  });

  t.test("runs a session's second write only if the real batch would", async (t) => {
    const first = command("INSERT INTO t VALUES (2)", 2);
    const retries = [first, command(ENDLESS_WRITE, 2), command(ENDLESS_WRITE, 1)];
    t.strictSame(await untilEnd(retries, 3), { passed: 3, error: null });
    t.match(await untilEnd([first, command(ENDLESS_WRITE, 3)], 2, { blockedMs: () => 9_000 }), {
      passed: 1,
      error: { code: "too-expensive" },
    });
  });

  t.test("skips a command that its session has answered", async (t) => {
    const hasResponse = (sequence: number) =>
      node.store.hasResponse({ id, sequence }, 0, { timeoutMs: DEADLINE_MS });
    await node.applyNext((index) => entry(index, ["INSERT INTO t VALUES (1)"], false, { id, sequence: 1 }));
    t.strictSame([await hasResponse(1), await hasResponse(2)], [true, false]);
    t.strictSame(await node.dryRunBatch(batchOf(0, [command(ENDLESS_WRITE, 1)])), { passed: 1, error: null });
  });

  t.test("writes nothing to disk, and keeps the uncommitted entries", async (t) => {
    await node.store.checkpoint();
    await node.execute(["INSERT INTO t VALUES (2)"]);
    await node.dryRun(["DELETE FROM t"]);
    t.same(await node.rows("SELECT a FROM t"), [[1], [2]]);
    t.equal((await stat(join(node.directory, "app.db-wal"))).size, 0);
  });

  t.test("fails in a closed store", async (t) => {
    await node.store.close();
    t.match(await node.dryRunBatch(batchOf(0, [insert])), { passed: 0, error: { code: "store-closed" } });
  });
});

t.test("dryRun() does not wait for the end of an endless query", async (t) => {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  const query = t.rejects(node.rows(ENDLESS.sql), { code: "store-closed" });
  await t.resolves(node.dryRun(["CREATE TABLE t (a)"]));
  await node.store.close();
  await query;
});

t.test("dryRun() is not blamed for the time in which the process was frozen", async (t) => {
  const clock = new QueryClock();
  const node = await StoreNode.create({ clock });
  t.teardown(() => node.remove());
  await node.execute(["CREATE TABLE t (a)"]);
  const dryRun = node.dryRun([ENDLESS_WRITE], { timeoutMs: 5_000, blockedMs: () => 8_000 });
  await clock.tick(node.store);
  clock.jump(8_000);
  await t.rejects(clock.during(node.store, dryRun), {
    code: "store-busy",
    message: /was not running.*Try again/,
  });
});

t.test("dryRun() of expressions that cost far more than their text", async (t) => {
  const clock = new QueryClock();
  const node = await StoreNode.create({ clock });
  t.teardown(() => node.remove());
  await node.execute(["CREATE TABLE t (a)"]);
  const slow = "INSERT INTO t VALUES (instr(hex(zeroblob(8000000)), hex(zeroblob(4000000)) || '1'))";
  await t.rejects(clock.during(node.store, node.dryRun([statement(slow)], SHORT)), { code: "too-expensive" });
  const columns = Array.from({ length: 40 }, (_, nth) => `c${nth}`);
  await node.execute([`CREATE TABLE wide (${columns.join(", ")})`]);
  const large = `INSERT INTO wide VALUES (${columns.map(() => "hex(zeroblob(8000000))").join(", ")})`;
  await t.rejects(node.dryRun([statement(large)]), {
    code: "query-failed",
    message: /out of memory/,
  });
  t.same(await node.rows("SELECT count(*) FROM t"), [[0]], "the store still works");
});

t.test("dryRun() aborts a write that exceeds its size limit, and leaves the store unaffected", async (t) => {
  const store = await StoreNode.create();
  t.teardown(() => store.remove());
  await store.execute([
    "CREATE TABLE t (id INTEGER PRIMARY KEY, b, n)",
    "INSERT INTO t WITH RECURSIVE c (x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c LIMIT 2000) SELECT x, x, 0 FROM c",
  ]);
  const before = await store.dump();
  const tooMuch = {
    code: "too-expensive",
    message: /not applied: it would write more than 64 MiB to disk. Change fewer rows per request/,
  };
  const text = "x".repeat(MIB);
  await t.rejects(store.dryRun([statement("UPDATE t SET b = ?", [text])]), tooMuch);
  t.same(await store.dump(), before);
  const log = await stat(join(store.directory, "app.db-wal"));
  t.ok(log.size < 16 * MIB, `the write-ahead log keeps ${log.size} bytes of it`);

  const some = statement("UPDATE t SET b = ? WHERE id <= 30", [text]);
  await t.resolves(store.dryRun([some]));
  await t.rejects(store.dryRun([some], { bytesMax: 16 * MIB }), {
    ...tooMuch,
    message: /write more than 16 MiB/,
  });
  t.match(await store.execute([some, "UPDATE t SET b = 0"]), [{ rowsAffected: 30 }, { rowsAffected: 2000 }]);
  t.match(await store.queryOne("PRAGMA integrity_check"), { values: [["ok"]] });
});

t.test("dryRun() counts data that is rewritten repeatedly", async (t) => {
  const store = await StoreNode.create();
  t.teardown(() => store.remove());
  await store.execute([
    "CREATE TABLE t (id INTEGER PRIMARY KEY, b, n)",
    "INSERT INTO t VALUES (1, zeroblob(16000000), 0)",
  ]);
  // Vary the length, because a value of the same length would be updated in place.
  const rows = Array.from({ length: 2000 }, (_, nth) => `(1, 0, '${"x".repeat(nth % 2)}')`).join(",");
  const upsert = statement(`INSERT INTO t VALUES ${rows} ON CONFLICT (id) DO UPDATE SET n = excluded.n`);
  await t.rejects(store.dryRun([upsert]), { code: "too-expensive", message: /64 MiB/ });
});

t.test(
  "apply() commits a transaction that has spilled a lot, and keeps the write-ahead log short",
  async (t) => {
    const store = await StoreNode.create();
    t.teardown(() => store.remove());
    await store.execute(["CREATE TABLE t (b)"]);
    const large = Array.from({ length: 60 }, (_, nth) =>
      entry(nth + 2, ["INSERT INTO t VALUES (zeroblob(8000000))"]),
    );
    let longest = 0;
    for (const each of large) {
      await store.store.apply([each]);
      longest = Math.max(longest, (await stat(join(store.directory, "app.db-wal"))).size);
    }
    t.ok(longest < 48 * MIB, `${longest} bytes`);
  },
);

t.test("a CREATE or DROP that does nothing does not reload the schema", async (t) => {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  let index = 0;
  const isReadAfter = async (...statements: readonly string[]): Promise<boolean> => {
    const { schema } = node.store;
    await node.store.apply([entry(++index, statements)]);
    return node.store.schema !== schema;
  };
  for (const sql of [
    "CREATE TABLE IF NOT EXISTS t (a)",
    "CREATE INDEX IF NOT EXISTS i ON t (a)",
    "DROP TABLE IF EXISTS t",
  ])
    t.strictSame([await isReadAfter(sql), await isReadAfter(sql)], [true, false], sql);
  t.ok(await isReadAfter("DROP TABLE IF EXISTS t", "CREATE TABLE t (a)"));
  t.ok(await isReadAfter("ANALYZE"));
});
