import { execFile } from "node:child_process";
import { mkdir, mkdtemp, readdir, readFile, rm, stat, truncate, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { promisify } from "node:util";
import t, { type Test } from "tap";
import { type CommandResult, sessionIdOf } from "../../../agent/core/store/data/types.ts";
import { splitStatements } from "../../../agent/core/store/sql/sql-shape.ts";
import { tokenizeSql } from "../../../agent/core/store/sql/sql-tokens.ts";
import { prepareLoad, readChunks } from "../../../agent/core/store/worker/prepare-load.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { needPrograms } from "../../harness/programs.ts";
import { transfer } from "../../harness/store/copy-snapshot.ts";
import { load, loadEntry } from "../../harness/store/load-database.ts";
import {
  applyAll,
  commandEntry,
  StoreNode,
  sessionEntry,
  statement,
  timeOf,
} from "../../harness/store/store-node.ts";

needPrograms("sqlite3");

/** One schema object of each kind, and values that are easily corrupted in transit. */
const EVERYTHING = [
  'CREATE TABLE "odd ""name" (rowid TEXT, "the, column" ANY)',
  `INSERT INTO "odd ""name" VALUES ('a', 1.0), ('b', 9007199254740993), ('c', x''), ('d', NULL), ('e', 1e308), ('f', 'it''s')`,
  "CREATE TABLE parent (id INTEGER PRIMARY KEY, name TEXT UNIQUE COLLATE NOCASE)",
  "CREATE TABLE child (of REFERENCES parent ON DELETE CASCADE, doubled INT AS (of * 2) STORED, CHECK (of < 100))",
  "INSERT INTO parent VALUES (1, 'one'), (-5, 'five')",
  "INSERT INTO child VALUES (1), (-5), (NULL)",
  "DELETE FROM child WHERE of = 1",
  "CREATE TABLE counted (id INTEGER PRIMARY KEY AUTOINCREMENT, what)",
  "INSERT INTO counted (what) VALUES (1), (2), (3)",
  "DELETE FROM counted WHERE id > 1",
  "CREATE TABLE flat (key TEXT PRIMARY KEY, value) WITHOUT ROWID",
  "INSERT INTO flat VALUES ('b', 2), ('a', 1), ('no UTF-8', CAST(x'41ff27ed' AS TEXT)), ('€ 🙂', '€ 🙂')",
  "CREATE VIRTUAL TABLE words USING fts5 (body)",
  "INSERT INTO words (rowid, body) VALUES (7, 'a stand with three legs'), (9, 'never wobbles')",
  "CREATE VIRTUAL TABLE names USING fts5 (name, content = 'parent', content_rowid = 'id')",
  "INSERT INTO names (names) VALUES ('rebuild')",
  "CREATE INDEX partial ON parent (name) WHERE id > 0",
  "CREATE VIEW seen AS SELECT name FROM parent",
  "CREATE TRIGGER counts AFTER INSERT ON parent BEGIN INSERT INTO counted (what) VALUES (new.name); END",
  "PRAGMA user_version = 12",
];

async function createNode(t: Test, sql: readonly string[] = []): Promise<StoreNode> {
  const node = await StoreNode.create();
  t.teardown(() => node.remove());
  for (const each of sql) {
    const [result] = await node.execute([each]);
    if (result?.kind === "error") throw new Error(`${each}: ${result.message}`);
  }
  return node;
}

async function createEverything(t: Test): Promise<StoreNode> {
  const node = await createNode(t, EVERYTHING);
  await node.execute([statement("INSERT INTO flat VALUES ('nul', ?)", ["before\0behind"])]);
  await node.execute([statement("INSERT INTO flat VALUES ('lines', ?)", ["one\r\ntwo"])]);
  return node;
}

async function temporaryPath(t: Test): Promise<string> {
  const directory = await mkdtemp(join(tmpdir(), "trivet-backup-"));
  t.teardown(() => rm(directory, { recursive: true }));
  return join(directory, "backup");
}

const DATABASE = { format: "database", leaveBytes: 0 } as const;

/** Counts the chunks of unfinished loads. It uses dbstat, because a query may not name their table. */
const CHUNKS_LEFT = "SELECT sum(ncell) FROM dbstat WHERE name GLOB '_triv*_load'";

/** The contents without the tables' page numbers, which a restore changes. */
async function contentOf(node: StoreNode): Promise<Record<string, unknown>> {
  return { ...(await node.dump()), sqlite_schema: null };
}

t.test("backUp() creates an ordinary database that can be restored unchanged", async (t) => {
  const node = await createEverything(t);
  const expected = await contentOf(node);
  const path = await temporaryPath(t);
  await node.store.backUp(path, DATABASE);
  const bytes = await readFile(path);
  t.equal(bytes.indexOf("_trivet_"), -1, "it contains no internal tables");
  t.strictSame([...bytes.subarray(18, 20)], [1, 1], "it needs no write-ahead log");
  t.strictSame(await readdir(join(path, "..")), ["backup"], "no other file is left next to it");

  const other = await createNode(t, ["CREATE TABLE old (a PRIMARY KEY)", "INSERT INTO old VALUES (1)"]);
  await prepareLoad(path, systemClock, { leaveBytes: 0 });
  t.match(await load(other, path), [{ kind: "changed", rowsAffected: Number }]);
  t.strictSame(await contentOf(other), expected);
  t.strictSame(await other.rows("PRAGMA user_version"), [[12]]);
  t.strictSame(await other.rows("SELECT rowid FROM words WHERE words MATCH 'legs'"), [[7]]);
  t.strictSame(await other.rows("SELECT rowid FROM names WHERE names MATCH 'five'"), [[-5]]);
  t.strictSame(await other.rows(CHUNKS_LEFT), [[0]]);

  for (const each of [node, other]) {
    await each.execute(["INSERT INTO parent VALUES (3, 'three')", "INSERT INTO words VALUES ('legs again')"]);
    t.match(
      await each.executeOne("INSERT INTO child VALUES (77)"),
      { code: "constraint" },
      "keys are checked",
    );
    t.match(await each.executeOne("DELETE FROM words_data"), { kind: "error" }, "indexes are protected");
  }
  t.strictSame(await contentOf(other), await contentOf(node), "and it continues like the original");
  t.strictSame(await other.rows("SELECT max(id) FROM counted"), [[4]]);
  await other.reopen();
  t.strictSame(await contentOf(other), await contentOf(node));
});

t.test("a database can be added to the existing data", async (t) => {
  const path = await temporaryPath(t);
  const source = await createEverything(t);
  await source.store.backUp(path, DATABASE);
  await prepareLoad(path, systemClock, { leaveBytes: 0 });
  const own = [
    "CREATE TABLE own (id INTEGER PRIMARY KEY AUTOINCREMENT)",
    "INSERT INTO own VALUES (41)",
    "PRAGMA user_version = 3",
  ];
  const node = await createNode(t, own);
  t.match(await load(node, path, true), [{ kind: "changed", rowsAffected: Number }]);
  t.strictSame(await node.rows("SELECT id FROM own"), [[41]]);
  t.strictSame(await node.rows("PRAGMA user_version"), [[3]]);
  t.strictSame(await node.rows("SELECT name, seq FROM sqlite_sequence ORDER BY name"), [
    ["counted", 3],
    ["own", 41],
  ]);
  for (const table of ["flat", "parent", "child", "counted", '"odd ""name"', "seen", "words"]) {
    const sql = `SELECT * FROM ${table}`;
    t.strictSame(await node.rows(sql), await source.rows(sql), table);
  }

  const before = await node.dump();
  t.match(await load(node, path, true), [{ kind: "error", message: /table .* already exists/ }]);
  t.strictSame(await node.dump(), before, "nothing was changed");
  t.strictSame(await node.rows(CHUNKS_LEFT), [[0]]);
});

t.test("backUp() as SQL recreates the same data", async (t) => {
  const node = await createEverything(t);
  const path = await temporaryPath(t);
  await node.store.backUp(path, { ...DATABASE, format: "sql" });
  const sql = await readFile(path, "utf8");
  t.notMatch(sql, /\r/, "sqlite3 would strip a carriage return at the end of a line");
  const statements = splitStatements(tokenizeSql(sql));
  t.match(statements, { 0: "PRAGMA foreign_keys=OFF", 1: "BEGIN TRANSACTION" });
  t.equal(statements.at(-1), "COMMIT");
  const other = await createNode(t);
  const results = await other.execute(statements.slice(2, -1), true);
  t.strictSame(
    results.filter(({ kind }) => kind === "error"),
    [],
  );
  t.strictSame(await other.rows("PRAGMA user_version"), [[12]]);
  // Like `sqlite3 .dump`, the backup omits rowids that are not columns.
  for (const table of ["flat", "parent", "child", "counted", "sqlite_sequence", '"odd ""name"']) {
    const sql = `SELECT * FROM ${table}`;
    t.strictSame(await other.rows(sql), await node.rows(sql), table);
  }
  const bytes = "SELECT hex(key), typeof(value), hex(value) FROM flat";
  t.strictSame(await other.rows(bytes), await node.rows(bytes), "text with arbitrary bytes is preserved");
  t.strictSame(await other.rows("SELECT rowid FROM words WHERE words MATCH 'legs'"), [[7]]);
});

t.test("backUp() as SQL omits the sequences of dropped tables", async (t) => {
  const counted = "CREATE TABLE counted (id INTEGER PRIMARY KEY AUTOINCREMENT)";
  const node = await createNode(t, [counted, "INSERT INTO counted VALUES (1)", "DROP TABLE counted"]);
  const path = await temporaryPath(t);
  await node.store.backUp(path, { ...DATABASE, format: "sql" });
  t.notMatch(await readFile(path, "utf8"), /sqlite_sequence/, "a new database has none");
});

t.test("backUp() leaves deleted rows out", async (t) => {
  const series = "WITH n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 2000)";
  const node = await createNode(t, [
    "CREATE TABLE card (number TEXT UNIQUE)",
    "CREATE VIRTUAL TABLE note USING fts5 (body)",
    `${series} INSERT INTO card SELECT iif(i % 10, 'secret', 'public') || i FROM n`,
    "INSERT INTO note SELECT number FROM card",
    "ANALYZE",
    "DELETE FROM card WHERE number GLOB 'secret*'",
    "DELETE FROM note WHERE body GLOB 'secret*'",
  ]);
  const path = await temporaryPath(t);
  await node.store.backUp(path, DATABASE);
  const text = await readFile(path, "latin1");
  t.equal(text.match(/secret/g)?.length, undefined);
  t.ok(text.includes("public1990"));
  t.equal((await stat(path)).mode & 0o777, 0o600);
});

t.test("vacuum() releases free pages, and updates the checksums", async (t) => {
  const blobs = "SELECT randomblob(1000000) FROM (VALUES (1), (2), (3))";
  const node = await createNode(t, [
    `CREATE TABLE old AS ${blobs}`,
    `CREATE TABLE kept AS ${blobs}`,
    "DROP TABLE old",
  ]);
  const before = await node.dump();
  const snapshot = await node.store.openSnapshot();
  t.notOk(await node.store.vacuum(), "not while a snapshot is read");
  await snapshot.close();
  t.ok(await node.store.vacuum());
  t.ok((await stat(join(node.directory, "app.db"))).size < 3_200_000);
  await node.reopen();
  await t.resolves(transfer(node.store, (await createNode(t)).store), "no page looks damaged");
  t.strictSame(await node.dump(), before);
});

t.test("dryRun() rejects a write that grows the database when it must not", async (t) => {
  const node = await createNode(t, ["CREATE TABLE t AS SELECT zeroblob(100000) AS a"]);
  const dryRun = (sql: string) => node.dryRun([sql], { mayGrow: false });
  await t.rejects(dryRun("UPDATE t SET a = zeroblob(200000)"), { code: "disk-full" });
  for (const sql of ["UPDATE t SET a = NULL", "DELETE FROM t", "DROP TABLE t"])
    await t.resolves(dryRun(sql), sql);
});

t.test("dryRun() takes no more memory than the smallest member has", async (t) => {
  const node = await createNode(t);
  const sorted =
    "WITH n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 400) SELECT zeroblob(100000) || i FROM n ORDER BY 1";
  const write = [statement(`CREATE TABLE t AS ${sorted}`)];
  await t.rejects(node.dryRun(write, { memoryBytesMax: 32 * 2 ** 20 }), {
    code: "query-failed",
  });
  await t.resolves(node.dryRun(write));
});

t.test("backUp() leaves no file behind if it fails", async (t) => {
  const node = await createNode(t, ["CREATE TABLE t (a)"]);
  const path = await temporaryPath(t);
  await t.rejects(node.store.backUp(path, { ...DATABASE, leaveBytes: 2 ** 60 }), { code: "no-backup-space" });
  await t.rejects(node.store.backUp(`${path}/missing/file`, DATABASE), { code: "backup-failed" });
  t.strictSame(await readdir(join(path, "..")), []);
});

t.test("prepareLoad() refuses what a node could not load", async (t) => {
  const path = await temporaryPath(t);
  const refuse = async (content: Uint8Array | string, code: string): Promise<void> => {
    await writeFile(path, content);
    await t.rejects(prepareLoad(path, systemClock, { leaveBytes: 0 }), { code });
    t.strictSame(await readdir(join(path, "..")), ["backup"], "no other file is left next to it");
  };
  await refuse("SQLite format 3\0, it says", "not-a-database");
  const node = await createNode(t, [
    "CREATE TABLE t (a UNIQUE)",
    "WITH n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 2000) INSERT INTO t SELECT hex(randomblob(50)) || i FROM n",
  ]);
  await node.store.backUp(path, DATABASE);
  const sound = await readFile(path);
  await refuse(sound.subarray(0, sound.length / 2), "not-a-database");
  const torn = Buffer.from(sound);
  torn.fill(7, 5 * 4096, 6 * 4096);
  await refuse(torn, "not-a-database");
  // Make the header claim UTF-16.
  torn.writeUInt32BE(2, 56);
  await refuse(torn, "not-loadable");
  // Another program could create such a schema.
  const named = Buffer.from(
    sound.toString("latin1").replace("CREATE TABLE t (a UNIQUE)", "CREATE TABLE t (a UN1QUE)"),
    "latin1",
  );
  await writeFile(path, named);
  await prepareLoad(path, systemClock, { leaveBytes: 0 }).catch((error) => t.match(error, { code: String }));
});

t.test("a database with another layout is loaded, and can shrink", async (t) => {
  const rows =
    "CREATE TABLE t (a UNIQUE); INSERT INTO t SELECT hex(randomblob(500)) FROM generate_series(1, 500)";
  for (const layout of [
    "page_size = 512",
    "page_size = 65536; PRAGMA journal_mode = WAL",
    "auto_vacuum = FULL",
  ]) {
    const path = await temporaryPath(t);
    await promisify(execFile)("sqlite3", [path, `PRAGMA ${layout}; ${rows}`]);
    // First, because the clock's timers do not keep the process alive.
    const node = await createNode(t);
    await prepareLoad(path, systemClock, { leaveBytes: 0 });
    t.match(await load(node, path), [{ kind: "changed", rowsAffected: 500 }], layout);
    await node.execute(["DELETE FROM t"]);
    t.ok(await node.store.vacuum());
    t.ok((await stat(join(node.directory, "app.db"))).size < 100_000, "the file has shrunk");
  }
});

t.test("prepareLoad() names the features that would not work here", async (t) => {
  const node = await createNode(t);
  const shop =
    "CREATE TABLE till (id INTEGER PRIMARY KEY); CREATE TABLE sale (id INTEGER PRIMARY KEY, till REFERENCES till)";
  const trigger = (text: string): string =>
    `CREATE TRIGGER "my log" AFTER INSERT ON sale BEGIN INSERT INTO till VALUES (length(${text})); END`;
  for (const [sql, message] of [
    [
      "INSERT INTO sale VALUES (1, NULL), (7, 9)",
      /rowid 7 in sale references a missing row in till \(foreign key: till\).*foreign_key_check/,
    ],
    [
      'CREATE VIEW lost AS SELECT * FROM gone; CREATE VIEW v AS SELECT "a" AS kind FROM sale',
      /view "v" would always fail: "a" is in double/,
    ],
    [trigger('"sold"'), /trigger "my log" would always fail: "sold" is in double quotes/],
    ['CREATE TABLE c (a CHECK (a <> "x"))', /no such column: "x".*Statement: CREATE TABLE c/],
    ['CREATE INDEX i ON sale (till) WHERE till = "x"', /"x".*Statement: CREATE INDEX i/],
    [
      "CREATE INDEX i ON sale (till); INSERT INTO till VALUES (5); INSERT INTO sale VALUES (1, 5); PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = 'CREATE INDEX i ON sale (id)' WHERE name = 'i'",
      /Table sale is inconsistent.*REINDEX/,
    ],
    ["CREATE TABLE huge AS SELECT zeroblob(17000000)", /row in huge exceeds the limit of 16 MiB/],
    ["CREATE TRIGGER spy AFTER INSERT ON sale BEGIN DELETE FROM _trivet_meta; END", /reserved/],
    // Trivet accepts this schema, so its backups can have it.
    ["CREATE TABLE p (k); CREATE TABLE c (a REFERENCES p (k)); INSERT INTO c VALUES (1)", null],
    [`${trigger("'sold'")}; CREATE VIEW lost AS SELECT * FROM gone`, null],
  ] as const) {
    const path = await temporaryPath(t);
    await promisify(execFile)("sqlite3", [path, `${shop}; ${sql}`]);
    const loading = prepareLoad(path, systemClock, { leaveBytes: 0 });
    if (message !== null) await t.rejects(loading, { code: "not-loadable", message }, sql);
    else await loading.then(() => load(node, path));
  }
  t.match(await node.executeOne("INSERT INTO sale VALUES (1, NULL)"), { rowsAffected: 1 });
});

t.test("a database that cannot be loaded leaves the old one unchanged on every node", async (t) => {
  const nodes = [await createNode(t, ["CREATE TABLE t (a)", "INSERT INTO t VALUES (1)"])];
  nodes.push(await createNode(t, ["CREATE TABLE t (a)", "INSERT INTO t VALUES (1)"]));
  const path = await temporaryPath(t);
  await writeFile(path, "no database");
  for (const node of nodes) {
    const before = await node.dump();
    t.match(await load(node, path), [{ kind: "error", code: "not-a-database" }]);
    t.strictSame(await node.dump(), before);
    await node.execute(["INSERT INTO t VALUES (2)"]);
    t.strictSame(await node.rows("SELECT a FROM t"), [[1], [2]]);
    t.strictSame(await node.rows(CHUNKS_LEFT), [[0]]);
  }
  const [one, other] = nodes;
  t.strictSame(one?.store.digest, other?.store.digest);
});

t.test("an interrupted load changes nothing, and a copy of the node can finish it", async (t) => {
  const source = await createEverything(t);
  const path = await temporaryPath(t);
  await source.store.backUp(path, DATABASE);
  const node = await createNode(t, ["CREATE TABLE t (a)"]);
  const before = await node.dump();
  const id = node.store.applied.index + 1;
  await node.applyNext(sessionEntry);
  for await (const chunk of readChunks(path)) await node.applyNext(loadEntry(id, 1, chunk));
  await node.reopen();
  t.strictSame(await node.dump(), before);

  const follower = await createNode(t);
  await transfer(node.store, follower.store);
  for (const each of [node, follower]) {
    await each.applyNext(loadEntry(id, 2, null));
    t.strictSame((await each.dump())["flat"], (await source.dump())["flat"]);
  }
  t.strictSame(await follower.dump(), await node.dump());
  t.strictSame(follower.store.digest, node.store.digest);
  const again = await node.applyNext(loadEntry(id, 2, null));
  t.match(again, [{ kind: "changed", rowsAffected: Number }], "a retry is answered and does nothing");
  t.strictSame((await node.dump())["flat"], (await source.dump())["flat"]);
});

t.test("a database is assembled as its chunks arrive, or else by the final entry", async (t) => {
  const source = await createNode(t, ["CREATE TABLE t (a)", "INSERT INTO t VALUES (randomblob(600000))"]);
  const path = await temporaryPath(t);
  await source.store.backUp(path, DATABASE);
  const chunks = await Array.fromAsync(readChunks(path));
  const node = await createNode(t);
  const assembled = join(node.directory, "load.db");
  const mishaps: Record<string, () => Promise<unknown>> = {
    "the final entry has nothing left to write": async () =>
      t.ok((await readFile(assembled)).equals(await readFile(path))),
    "the file is lost": () => rm(assembled),
    "the file is cut short": () => truncate(assembled, 4096),
    "the node restarts": () => node.reopen(),
  };
  for (const [what, mishap] of Object.entries(mishaps)) {
    await node.execute(["DROP TABLE IF EXISTS t"]);
    const id = node.store.applied.index + 1;
    await node.applyNext(sessionEntry);
    for (const [nth, chunk] of chunks.entries()) await node.applyNext(loadEntry(id, nth + 1, chunk));
    await mishap();
    await node.applyNext(loadEntry(id, chunks.length + 1, null));
    t.strictSame(await node.rows("SELECT hex(a) FROM t"), await source.rows("SELECT hex(a) FROM t"), what);
  }

  const id = node.store.applied.index + 1;
  await node.applyNext(sessionEntry);
  await node.applyNext(loadEntry(id, 1, chunks[0] ?? null));
  await node.applyNext((index) =>
    commandEntry(index, { kind: "open-session", owner: "client", timeMs: timeOf(index) + 11 * 60_000 }),
  );
  t.notMatch((await readdir(node.directory)).join(), /load/, "an abandoned load leaves no file");
});

t.test("a load cancels another unfinished load", async (t) => {
  const source = await createNode(t, ["CREATE TABLE t (a)", "INSERT INTO t VALUES (1)"]);
  const path = await temporaryPath(t);
  await source.store.backUp(path, DATABASE);
  const node = await createNode(t, ["CREATE TABLE old (a)"]);
  const before = await node.dump();
  const ids = [1, 2].map((nth) => node.store.applied.index + nth);
  for (const _ of ids) await node.applyNext(sessionEntry);
  const [earlier = 0, later = 0] = ids;
  for (const id of ids)
    for await (const chunk of readChunks(path)) await node.applyNext(loadEntry(id, 1, chunk));
  t.match(await node.applyNext(loadEntry(earlier, 2, new Uint8Array(9))), [{ code: "load-superseded" }]);
  t.match(await node.applyNext(loadEntry(earlier, 3, null)), [{ code: "load-superseded" }]);
  t.strictSame(await node.dump(), before);
  t.match(await node.applyNext(loadEntry(later, 2, null)), [{ kind: "changed", rowsAffected: 1 }]);
  t.strictSame(await node.rows("SELECT a FROM t"), [[1]]);
});

for (const owner of ["client", "node"] as const)
  t.test(
    `the chunks of a ${owner}'s interrupted restore are removed by the next one, or after ten minutes`,
    async (t) => {
      const node = await createNode(t);
      const begin = async (bytes: number): Promise<CommandResult> => {
        const index = node.store.applied.index + 1;
        const open = { kind: "open-session", owner, timeMs: timeOf(index) } as const;
        await node.applyNext(() => commandEntry(index, open));
        return node.applyNext(loadEntry(sessionIdOf(open, index), 1, new Uint8Array(bytes)));
      };
      const chunksAfter = async (minutes: number): Promise<unknown> => {
        await node.applyNext((index) =>
          commandEntry(index, {
            kind: "open-session",
            owner: "client",
            timeMs: timeOf(index) + minutes * 60_000,
          }),
        );
        return node.rows(CHUNKS_LEFT);
      };
      await begin(100_000);
      t.match(await begin(9), [{ rowsAffected: 100_000 }], "the sender learns how much space is free again");
      t.strictSame([await chunksAfter(9), await chunksAfter(11)], [[[1]], [[0]]]);
    },
  );

t.test("a restore ends the snapshot that reads the old file", async (t) => {
  const path = await temporaryPath(t);
  await (await createEverything(t)).store.backUp(path, DATABASE);
  const node = await createNode(t, ["CREATE TABLE old (a)"]);
  const snapshot = await node.store.openSnapshot();
  await load(node, path);
  await t.rejects(snapshot.read("app.db", 0, 1), { code: "snapshot-gone" });
  const added = await createNode(t);
  const reading = await added.store.openSnapshot();
  await load(added, path, true);
  await t.resolves(reading.read("app.db", 0, 1), "a database that is added does not");
  const follower = await createNode(t);
  await transfer(node.store, follower.store);
  t.strictSame(await follower.dump(), await node.dump());
});

t.test("a restore that is killed at any sync or rename is repeated from the log", async (t) => {
  const path = await temporaryPath(t);
  await (await createEverything(t)).store.backUp(path, DATABASE);
  const node = await StoreNode.create({ workerUrl: new URL("./copying-worker.ts", import.meta.url) });
  t.teardown(() => node.remove());
  const id = node.store.applied.index + 1;
  await node.applyNext(sessionEntry);
  for await (const chunk of readChunks(path)) await node.applyNext(loadEntry(id, 1, chunk));
  const end = loadEntry(id, 2, null)((await node.store.checkpoint()).index + 1);
  const copies = `${node.directory}-killed`;
  await mkdir(copies);
  t.teardown(() => rm(copies, { recursive: true }));
  await node.store.apply([end]);
  const expected = await node.dump();
  const wasRestored = new Set<boolean>();
  for (const name of await readdir(copies)) {
    const killed = await StoreNode.open(join(copies, name));
    wasRestored.add("flat" in (await killed.dump()));
    if (killed.store.applied.index < end.index) await applyAll(killed.store, [end]);
    t.strictSame(
      [await killed.dump(), killed.store.digest],
      [expected, node.store.digest],
      `at call ${name}`,
    );
    await t.resolves((await killed.store.openSnapshot()).close(), "no page looks damaged");
    t.notMatch((await readdir(killed.directory)).join(), /restored|load/);
    await killed.remove();
  }
  t.equal(wasRestored.size, 2, "some were killed before the swap, and some after it");
});
