import sqlite from "node-sqlite3-wasm";
import t from "tap";
import { checkStatement } from "../../../agent/core/store/sql/sql-check.ts";
import { StoreNode } from "../../harness/store/store-node.ts";

const SCHEMA = [
  "CREATE TABLE shop (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE)",
  "CREATE TABLE till (shop REFERENCES shop (id), nr INT, note DEFAULT 'x', PRIMARY KEY (shop, nr)) WITHOUT ROWID",
  "CREATE INDEX by_note ON till (note DESC) WHERE note <> ''",
  "CREATE VIEW names AS SELECT name FROM shop",
  "CREATE TRIGGER shop AFTER INSERT ON shop BEGIN SELECT 1; END",
  "INSERT INTO shop (name) VALUES ('a'), ('b')",
  "ANALYZE",
];

/** The queries that tools use to inspect a database. */
const ASKED = [
  "SELECT name FROM sqlite_master WHERE type = 'table' ORDER BY name",
  "SELECT count(*) FROM sqlite_schema",
  "SELECT type, name, tbl_name, sql FROM main.sqlite_master",
  "SELECT name, sql FROM sqlite_schema ORDER BY rowid DESC",
  `SELECT "sqlite_master"."name" FROM "main"."sqlite_master" WHERE "sqlite_master"."type" NOT IN ('table', 'sqlite_master')`,
  "SELECT s.*, p.name FROM sqlite_schema s, pragma_table_xinfo(s.name) AS p WHERE s.type = 'table' AND s.rootpage < 0",
  "SELECT m.name, p.name AS col FROM sqlite_master AS m JOIN pragma_table_info(m.name) p ORDER BY 1, 2",
  "SELECT a.name, b.name AS other FROM sqlite_master a LEFT JOIN sqlite_master b ON b.tbl_name = a.name AND b.type = 'index' WHERE a.type = 'table'",
  "SELECT name FROM (SELECT * FROM sqlite_master UNION ALL SELECT * FROM sqlite_temp_master) WHERE type='table' ORDER BY name",
  "WITH tables AS (SELECT name FROM sqlite_master -- all\n) SELECT (SELECT count(*) FROM sqlite_master WHERE tbl_name = tables.name) FROM tables",
  "SELECT name FROM sqlite_temp_schema",
  "SELECT name FROM 'sqlite_master' LIMIT 1",
  "SELECT tbl, idx, stat FROM sqlite_stat1 ORDER BY tbl, idx",
  "SELECT schema, name, type, ncol, wr, strict FROM pragma_table_list ORDER BY name",
  "SELECT t.name FROM pragma_table_list('till') t",
  "SELECT count(*) FROM pragma_table_list()",
  "SELECT s.name, t.ncol FROM sqlite_schema s JOIN pragma_table_list(s.name) t ON t.wr = 1",
  "SELECT name FROM sqlite_master NOT INDEXED WHERE type = 'view'",
  "SELECT shop.id, m.type FROM shop LEFT JOIN main.sqlite_master AS m ON m.type = 'view'",
  "PRAGMA table_list(shop)",
  "PRAGMA main.table_list = 'names'",
  "PRAGMA temp.table_list",
  'PRAGMA temp.table_info("shop")',
  'PRAGMA main.table_info("shop")',
  "PRAGMA table_xinfo(till)",
  "PRAGMA index_list(till)",
  "PRAGMA index_xinfo(by_note)",
  "PRAGMA foreign_key_list(till)",
  "PRAGMA foreign_key_check",
  "PRAGMA collation_list",
  "PRAGMA compile_options",
  "PRAGMA pragma_list",
  "PRAGMA page_size",
  "PRAGMA user_version",
  "PRAGMA application_id",
  "PRAGMA read_uncommitted",
  "PRAGMA busy_timeout",
  "PRAGMA auto_vacuum",
  "PRAGMA table_info(none)",
  'PRAGMA table_info("sqlite_master")',
  "PRAGMA main.index_list('sqlite_schema')",
];

/** Settings that most programs send when they connect, each with SQLite's response when the setting has no effect. */
const TAKEN = [
  "PRAGMA read_uncommitted = 0",
  "PRAGMA synchronous = OFF",
  "PRAGMA main.cache_size(-2000)",
  "PRAGMA busy_timeout = 5000",
  "PRAGMA temp_store = memory",
  "PRAGMA journal_size_limit = 16384",
  "PRAGMA encoding = 'UTF-8'",
  "PRAGMA recursive_triggers = off",
  "PRAGMA trusted_schema = ON",
  "PRAGMA threads = 0",
  "PRAGMA optimize",
  "PRAGMA shrink_memory",
];

t.test("introspection queries return what SQLite returns", async (t) => {
  const node = await StoreNode.create();
  const plain = new sqlite.Database();
  t.teardown(async () => {
    plain.close();
    await node.remove();
  });
  await node.execute(SCHEMA);
  plain.exec("PRAGMA auto_vacuum = INCREMENTAL");
  for (const sql of SCHEMA) plain.exec(sql);
  plain.exec("CREATE TEMP TABLE used (a); DROP TABLE used");

  for (const sql of ASKED) {
    const rows = plain.all(sql).map((row) => Object.values(row));
    const seen = await node.queryOne(sql);
    t.match(seen, { kind: "rows" }, sql);
    t.strictSame(seen.kind === "rows" && seen.values, rows, sql);
  }
  const ours = (await node.rows("PRAGMA table_list")).map(([, name]) => name);
  t.strictSame(ours.sort(), [
    "names",
    "shop",
    "sqlite_schema",
    "sqlite_stat1",
    "sqlite_stat4",
    "sqlite_temp_schema",
    "till",
  ]);
  t.match(await node.rows("PRAGMA database_list"), [[0, "main", /app\.db$/]]);
  for (const [name, value] of Object.entries({
    journal_mode: "wal",
    synchronous: 1,
    locking_mode: "exclusive",
  }))
    t.strictSame(await node.rows(`PRAGMA ${name}`), [[value]]);
  t.match(await node.rows("PRAGMA schema_version"), [[Number]]);

  for (const sql of TAKEN) {
    const [row] = plain.all(sql);
    const seen = await node.queryOne(sql);
    if (row === undefined) t.match(seen, { kind: "changed", rowsAffected: 0 }, sql);
    else t.match(seen, { columns: Object.keys(row), values: [Object.values(row)] }, sql);
  }
  t.match(await node.queryOne("PRAGMA journal_mode = DELETE"), { values: [["wal"]] }, "the mode stays");
  t.match(await node.queryOne("PRAGMA wal_checkpoint(TRUNCATE)"), { values: [[0, 0, 0]] });
  t.strictSame(await node.rows("PRAGMA synchronous"), [[1]], "nothing of that had an effect");
});

t.test("a schema query may be in the log, where a leader of any version checks it again", async (t) => {
  for (const sql of [
    "SELECT name FROM sqlite_schema",
    "PRAGMA table_list",
    "SELECT * FROM pragma_table_list",
  ]) {
    const check = checkStatement(sql);
    t.match(check, { ok: true, isNodeSpecific: false });
    t.match(check.ok && checkStatement(check.sql), { ok: true, isNodeSpecific: false, isReadOnly: true });
  }
});
