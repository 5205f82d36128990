import { join } from "node:path";
import { DatabaseSync } from "node:sqlite";
import { setTimeout as delay } from "node:timers/promises";
import { t } from "tap";
import { HASH_ROWS } from "../../../agent/core/store/command.ts";
import { transfer } from "../../harness/store/copy-snapshot.ts";
import { commandEntry, entry, logOf, StoreNode, timeOf } from "../../harness/store/store-node.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const hashEntry = (index) => commandEntry(index, { ...HASH_ROWS, timeMs: timeOf(index) });

async function createNode(t) {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  return node;
}

async function untilHash({ store }, index) {
  const { hash } = await until("the hash", DEADLINE_MS, async () => store.rowsHashAt(index));
  return Buffer.from(hash).toString("hex");
}

async function hashNow(node) {
  await node.applyNext(hashEntry);
  return untilHash(node, node.store.applied.index);
}

const WIDE = Array.from({ length: 2_000 }, (_, nth) => `c${nth}`);
const SCHEMA = [
  "CREATE TABLE t (a, b)",
  "INSERT INTO t VALUES (1, 'x')",
  "CREATE TABLE keyed (k PRIMARY KEY, v) WITHOUT ROWID",
  "INSERT INTO keyed VALUES ('k', 1)",
  'CREATE TABLE odd (rowid, "a ""b", c AS (json_extract(rowid, \'$.a\')))',
  "INSERT INTO odd (rowid) VALUES ('{}')",
  "CREATE VIRTUAL TABLE words USING fts5 (body)",
  "INSERT INTO words VALUES ('tea')",
  `CREATE TABLE wide (${WIDE})`,
  "INSERT INTO wide DEFAULT VALUES",
];

t.test("the hash is of the rows at its entry, however the entries were batched and committed", async (t) => {
  const log = logOf(...SCHEMA);
  const index = log.length + 1;
  const together = await createNode(t);
  const results = await together.store.apply([...log, hashEntry(index), entry(index + 1, ["DELETE FROM t"])]);
  t.equal(results.length, index + 1);
  t.notMatch(JSON.stringify(results), /"error"/);
  const apart = await createNode(t);
  for (const each of log) {
    await apart.store.apply([each]);
    await apart.store.checkpoint();
  }
  await apart.reopen();
  t.equal(apart.store.rowsHashAt(index), null, "there is none before the entry is applied");
  t.equal(await hashNow(apart), await untilHash(together, index));
  t.strictSame(await together.rows("SELECT * FROM t"), [], "later entries are applied meanwhile");
});

t.test("every kind of difference changes the hash", async (t) => {
  const node = await createNode(t);
  await node.execute(SCHEMA);
  const seen = new Set([await hashNow(node)]);
  t.ok(seen.has(await hashNow(node)), "but an entry that changes no row does not");
  for (const change of [
    "UPDATE t SET a = 1.0",
    "UPDATE t SET a = '1'",
    "UPDATE t SET a = CAST('1' AS BLOB)",
    "UPDATE t SET a = ''",
    "UPDATE t SET a = NULL",
    "UPDATE t SET a = CAST(x'ff' AS TEXT)",
    "UPDATE t SET a = CAST(x'fe' AS TEXT)",
    "UPDATE t SET a = 9007199254740992",
    "UPDATE t SET a = 9007199254740993",
    "UPDATE t SET a = 'ab', b = 'c'",
    "UPDATE t SET a = 'a', b = 'bc'",
    "UPDATE t SET a = zeroblob(100000) || 'a'",
    "UPDATE t SET a = zeroblob(100000) || 'b'",
    "UPDATE t SET rowid = 2",
    "UPDATE keyed SET v = 2",
    "UPDATE odd SET _rowid_ = 2",
    "UPDATE words SET body = 'coffee'",
    "UPDATE wide SET c1999 = 1",
    "CREATE INDEX by_b ON t (b)",
  ]) {
    t.not((await node.executeOne(change)).kind, "error");
    const hash = await hashNow(node);
    t.notOk(seen.has(hash), change);
    seen.add(hash);
  }
});

t.test(
  "there is no hash while an older snapshot is open, or after a snapshot has replaced the rows",
  async (t) => {
    const node = await createNode(t);
    await node.execute(SCHEMA);
    const snapshot = await node.store.openSnapshot();
    await t.rejects(hashNow(node), /an older snapshot is still in use/);
    await snapshot.close();
    await hashNow(node);
    const other = await createNode(t);
    await transfer(node.store, other.store);
    await transfer(other.store, node.store);
    t.throws(() => node.store.rowsHashAt(node.store.applied.index), /the replica has changed/);
  },
);

t.test("a baseline survives restarts and snapshots, but not another writer", async (t) => {
  const node = await createNode(t);
  await node.execute(SCHEMA);
  await node.reopen();
  t.equal(node.store.baseline.index, 0);
  const confirm = () => node.store.confirmRows(1);
  await confirm();
  await node.reopen();
  t.equal(node.store.baseline.index, 1);
  const other = await createNode(t);
  await transfer(node.store, other.store);
  t.strictSame(other.store.baseline, node.store.baseline);

  for (const [writer, sql] of Object.entries({
    "a release without baselines": "UPDATE _trivet_meta SET value = value + 1 WHERE key = 'opened'",
    "another SQLite":
      "UPDATE _trivet_meta SET value = json_set(value, '$.sqlite', '4') WHERE key = 'baseline'",
  })) {
    await confirm();
    await node.reopenAfter(async () => {
      using database = new DatabaseSync(join(node.directory, "state.db"));
      database.exec(sql);
    });
    t.equal(node.store.baseline.index, null, writer);
    await node.store.acceptDamage();
    await node.reopen();
    t.equal(node.store.baseline.index, null, "also after a restart");
  }
});

t.test(
  "a backup waits for the hashing, and a new comparison does not wait for an abandoned one",
  async (t) => {
    const node = await createNode(t);
    await node.execute(SCHEMA);
    await node.applyNext(hashEntry);
    // This shares the hashing's snapshot, and so resolves once that is open.
    await (await node.store.openSnapshot()).close();
    await node.execute(["DELETE FROM t"]);
    await node.applyNext(hashEntry);
    const { index } = node.store.applied;
    await node.execute(["DELETE FROM keyed"]);
    await using snapshot = await node.store.openCurrentSnapshot();
    t.equal(snapshot.position.index, index + 1);
    t.not(node.store.rowsHashAt(index), null);
  },
);

t.test("a backup waits until an earlier backup has let go of its older snapshot", async (t) => {
  const node = await createNode(t);
  await node.execute(SCHEMA);
  const older = await node.store.openSnapshot();
  await node.execute(["DELETE FROM t"]);
  const [snapshot] = await Promise.all([
    node.store.openCurrentSnapshot(),
    delay(300).then(() => older.close()),
  ]);
  t.equal(snapshot.position.index, node.store.applied.index);
  await snapshot.close();
});
