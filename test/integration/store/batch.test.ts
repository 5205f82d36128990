import t, { type Test } from "tap";
import type { BatchCommand, CommandResult, SqlWrite } from "../../../agent/core/store/data/types.ts";
import { asKept } from "../../harness/store/query.ts";
import {
  batchOf,
  commandEntry,
  StoreNode,
  sessionEntry,
  sqlWrite,
  statement,
} from "../../harness/store/store-node.ts";

async function createNode(t: Test): Promise<StoreNode> {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  await node.execute(["CREATE TABLE t (a UNIQUE)"]);
  return node;
}

/** Applies a batch, and returns the results of its writes. */
async function apply(
  { store }: StoreNode,
  writes: readonly SqlWrite[],
  session: BatchCommand["session"] = null,
): Promise<readonly CommandResult[]> {
  const index = store.applied.index + 1;
  const [[result] = []] = await store.apply([commandEntry(index, { ...batchOf(index, writes), session })]);
  if (result?.kind !== "batch") throw new Error(JSON.stringify(result));
  return result.results;
}

const insert = (value: string): string => `INSERT INTO t VALUES (${value})`;
const outcomesOf = (results: readonly CommandResult[]): readonly string[] =>
  results.map((each) => each.map((result) => (result.kind === "error" ? result.code : result.kind)).join());

t.test("a write that fails leaves the others of its batch alone", async (t) => {
  const node = await createNode(t);
  const writes = [[insert("1")], [insert("2"), insert("1")], [insert("3")]].map((sql) => sqlWrite(sql, true));
  t.strictSame(outcomesOf(await apply(node, writes)), ["changed", "changed,constraint", "changed"]);
  t.same(await node.rows("SELECT a FROM t"), [[1], [3]]);
});

t.test("a write sees neither the counters nor the random numbers of the previous one", async (t) => {
  const node = await createNode(t);
  const draw = sqlWrite([insert("random()")]);
  const results = await apply(node, [draw, draw, sqlWrite(["SELECT last_insert_rowid(), changes()"])]);
  t.strictSame(outcomesOf(results), ["changed", "changed", "rows"]);
  t.match(results[2], [{ values: [[0, 0]] }]);
});

t.test("each write has its own limit on results, and a batch stops once its results are large", async (t) => {
  const node = await createNode(t);
  const select = (bytes: number): SqlWrite => sqlWrite([`SELECT zeroblob(${bytes})`]);
  const results = await apply(node, [select(2e6), select(9e5), select(9e5), sqlWrite([insert("1")])]);
  t.strictSame(outcomesOf(results), ["result-too-large", "rows", "rows"]);
  t.same(await node.rows("SELECT a FROM t"), []);
});

t.test(
  "a repeated batch is applied once, and loses only the results that are too large to keep",
  async (t) => {
    const node = await createNode(t);
    await node.applyNext(sessionEntry);
    const session = { id: node.store.applied.index, sequence: 1 };
    const writes = [3_000, 5_000, 3_000].map((bytes) =>
      sqlWrite([`${insert(`randomblob(${bytes})`)} RETURNING a`]),
    );
    const first = await apply(node, writes, session);
    await node.reopen();
    const again = await apply(node, writes, session);
    t.strictSame(outcomesOf(again), ["rows", "answer-too-large", "rows"]);
    t.same([again[0], again[2]], [asKept(first[0] ?? []), asKept(first[2] ?? [])]);
    t.same(await node.rows("SELECT count(*) FROM t"), [[3]]);
  },
);

t.test("a client's session guards its write in whichever batch it arrives", async (t) => {
  const node = await createNode(t);
  await node.applyNext(sessionEntry);
  const guarded = (id: number): SqlWrite => sqlWrite([insert("NULL")], false, { id, sequence: 1 });
  const id = node.store.applied.index;
  const plain = sqlWrite([insert("NULL")]);
  t.strictSame(outcomesOf(await apply(node, [guarded(id), guarded(99), guarded(id)])), [
    "changed",
    "session-expired",
    "changed",
  ]);
  await apply(node, [plain, guarded(id)]);
  t.same(await node.rows("SELECT count(*) FROM t"), [[2]]);
});

t.test("a write that loses SQLite's transaction fails alone", async (t) => {
  const node = await createNode(t);
  await node.execute([
    "CREATE TABLE full (a INTEGER PRIMARY KEY AUTOINCREMENT, b)",
    "INSERT INTO full VALUES (9223372036854775807, 0)",
  ]);
  const loses = statement("INSERT INTO full (b) SELECT b FROM full LIMIT ?", [5]);
  const writes = [insert("1"), loses, insert("2")].map((sql) => sqlWrite([sql]));
  t.strictSame(outcomesOf(await apply(node, writes)), ["changed", "rowid-exhausted", "changed"]);
  t.same(await node.rows("SELECT a FROM t"), [[1], [2]]);
});
