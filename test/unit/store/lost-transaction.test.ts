import { readFile } from "node:fs/promises";
import { join } from "node:path";
import t, { type Test } from "tap";
import type { CommandResult, SqlStatement } from "../../../agent/core/store/data/types.ts";
import { checkStatement } from "../../../agent/core/store/sql/sql-check.ts";
import { applyAll, entry, StoreNode, statement } from "../../harness/store/store-node.ts";

const countingWorker = new URL("../../harness/store/faulty-worker.ts", import.meta.url);

/** With this schema, an INSERT into `full` without an explicit rowid would make SQLite roll back the whole transaction. */
const EXHAUSTED = [
  "CREATE TABLE full (a INTEGER PRIMARY KEY AUTOINCREMENT, b)",
  "INSERT INTO full VALUES (9223372036854775807, 0)",
] as const;
const INTO_FULL = "INSERT INTO full (b) VALUES (1)";
/** This statement does lose the transaction, because SQLite recompiles it for the value of the parameter. */
const LOSES = statement("INSERT INTO full (b) SELECT b FROM full LIMIT ?", [5]);
const FAILED = { kind: "error", code: "rowid-exhausted" } as const;

async function createNode(t: Test): Promise<StoreNode> {
  const node = await StoreNode.create({ workerUrl: countingWorker });
  t.teardown(() => node.remove());
  return node;
}

async function countWorkers(node: StoreNode): Promise<number> {
  const starts = await readFile(join(node.directory, "starts"), "utf8");
  return starts.split("\n").length - 1;
}

function kindsOf(results: CommandResult): readonly string[] {
  return results.map(({ kind }) => kind);
}

t.test("an INSERT that runs out of rowids affects nothing else", async (t) => {
  const node = await createNode(t);
  await node.execute([...EXHAUSTED, "CREATE TABLE u (a)"]);

  await t.test("between other entries", async (t) => {
    const log = Array.from({ length: 20 }, (_, nth) => [
      entry(2 + 2 * nth, [INTO_FULL]),
      entry(3 + 2 * nth, [`INSERT INTO u VALUES (${nth})`]),
    ]).flat();
    const results = await applyAll(node.store, log);
    for (const result of results.filter((_, nth) => nth % 2 === 0)) t.match(result, [FAILED]);
    t.same(await node.rows("SELECT count(*), count(DISTINCT a) FROM u"), [[20, 20]]);
  });

  await t.test("between other statements, with any conflict clause", async (t) => {
    const failing = ["", "OR IGNORE", "OR FAIL", "OR REPLACE", "OR ABORT"].map(
      (conflict) => `INSERT ${conflict} INTO full (b) VALUES (1), (2)`,
    );
    const statements = failing.flatMap((sql) => [sql, "INSERT INTO u VALUES ('between')"]);
    const results = await node.execute([...statements, `${INTO_FULL} RETURNING b`]);
    t.same(kindsOf(results), [...failing.flatMap(() => ["error", "changed"]), "error"]);
    t.same(await node.rows("SELECT count(*) FROM u WHERE a = 'between'"), [[failing.length]]);
  });

  await t.test("in a transaction, which is rolled back", async (t) => {
    const results = await node.execute(["INSERT INTO u VALUES ('undone')", INTO_FULL], true);
    t.match(results, [{ kind: "changed" }, FAILED]);
    t.same(await node.rows("SELECT count(*) FROM u WHERE a = 'undone'"), [[0]]);
  });

  await t.test("after schema changes that succeeded, failed or were rolled back", async (t) => {
    for (const [change, kind] of [
      ["CREATE TABLE v (a)", "changed"],
      ["CREATE TABLE v (a)", "error"],
      ["CREATE TABLE w AS SELECT abs(-9223372036854775808)", "error"],
      ["CREATE INDEX i ON u (a)", "changed"],
      ["ANALYZE", "changed"],
      ["ALTER TABLE u ADD COLUMN b", "changed"],
      ["DROP INDEX i", "changed"],
    ] as const) {
      const results = await node.execute([INTO_FULL, change, INTO_FULL, "INSERT INTO u (a) VALUES (0)"]);
      t.same(kindsOf(results), ["error", kind, "error", "changed"], change);
    }
    t.match(await node.execute(["CREATE TABLE w (a)", INTO_FULL], true), [{ kind: "changed" }, FAILED]);
    t.match(await node.execute([INTO_FULL]), [FAILED]);
    t.match(await node.execute(["CREATE TABLE w (a)", INTO_FULL]), [{ kind: "changed" }, FAILED]);
  });

  await t.test("by a trigger", async (t) => {
    await node.execute([`CREATE TRIGGER g AFTER DELETE ON v BEGIN ${INTO_FULL}; END`]);
    await node.execute(["INSERT INTO v VALUES (1)"]);
    t.match(await node.execute(["DELETE FROM v"]), [FAILED]);
    t.same(await node.rows("SELECT a FROM v"), [[1]]);
  });

  t.equal(await countWorkers(node), 1);
});

t.test("a lost transaction restarts the worker, and no entry is lost or applied twice", async (t) => {
  const node = await createNode(t);
  const other = await createNode(t);
  const log = [
    entry(1, ["CREATE VIRTUAL TABLE f USING fts5 (a)", "CREATE TABLE u (a)", ...EXHAUSTED]),
    // The second of these entries commits the first, in the middle of a batch.
    entry(2, ["INSERT INTO f VALUES ('one')"]),
    entry(3, ["INSERT INTO f VALUES ('two')"]),
    entry(4, ["INSERT INTO u VALUES (1)", LOSES, "INSERT INTO u VALUES (2)"]),
    entry(5, ["INSERT INTO f VALUES ('three')"]),
  ];
  await node.store.apply(log.slice(0, 1));
  const atOnce = await applyAll(node.store, log.slice(1));
  t.same(atOnce.map(kindsOf), [["changed"], ["changed"], ["changed", "error", "changed"], ["changed"]]);
  t.match(atOnce[2]?.[1], FAILED);
  t.equal(await countWorkers(node), 2);

  const byOne: CommandResult[] = [];
  for (const each of log) byOne.push(...(await applyAll(other.store, [each])));
  t.same(atOnce, byOne.slice(1));
  t.same(node.store.digest, other.store.digest);
  await node.reopen();
  t.same(node.store.applied, { index: 5, term: 1 });
  t.same(await node.rows("SELECT a FROM f"), [["one"], ["two"], ["three"]]);
  t.same(await node.rows("SELECT a FROM u"), [[1], [2]]);
});

t.test("dryRun() rejects a statement that would restart the worker on every node", async (t) => {
  const node = await createNode(t);
  await node.execute([...EXHAUSTED, "CREATE TABLE u (a)"]);
  const dryRun = (...statements: readonly SqlStatement[]) => node.dryRun(statements);
  t.match(checkStatement(LOSES.sql), { traits: { insert: null } }, "such a statement gets a dry run");
  const create = statement("CREATE TABLE w (a)");
  await t.rejects(dryRun(create, LOSES), { code: "too-expensive", message: /out of rowids/ });
  await t.resolves(dryRun(create, statement(INTO_FULL), statement("INSERT INTO u VALUES (1)")));
  t.same(await node.rows("SELECT count(*) FROM u"), [[0]]);
  t.match(await node.execute([INTO_FULL, "CREATE TABLE w (a)"]), [FAILED, { kind: "changed" }]);
  t.equal(await countWorkers(node), 2, "only the dry run restarted a worker");
});
