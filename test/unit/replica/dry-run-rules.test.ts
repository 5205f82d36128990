import t from "tap";
import { insertedBytesMax, isIndivisible } from "../../../agent/core/replica/member/dry-run-rules.ts";
import { checkProposal, type SqlProposal } from "../../../agent/core/replica/proposal.ts";
import { STATEMENTS_MAX, WRITTEN_BYTES_MAX } from "../../../agent/core/store/data/limits.ts";
import type { SqlStatement } from "../../../agent/core/store/data/types.ts";
import { StoreNode, statement } from "../../harness/store/store-node.ts";

type Sql = string | SqlStatement;

const MIB = 1024 * 1024;

/** The schema of each table for which an INSERT runs code. */
const NOT_PLAIN = {
  triggered: ["CREATE TABLE triggered (a)", "CREATE TRIGGER g AFTER INSERT ON TRIGGERED BEGIN SELECT 1; END"],
  checked: ["CREATE TABLE checked (a check (instr(a, a)))"],
  generated: ["CREATE TABLE generated (a, b AS (instr(a, a)))"],
  computed: ["CREATE TABLE computed (a, b DEFAULT /* , */ (zeroblob(16000000)))"],
  replacing: ["CREATE TABLE replacing (a UNIQUE ON CONFLICT REPLACE)"],
  indexed_: ["CREATE TABLE indexed_ (a)", "CREATE INDEX e ON indexed_ (a, replace(a, 1, 2))"],
  partial: ["CREATE TABLE partial (a)", "CREATE INDEX p ON partial (a) WHERE a LIKE a"],
  words: ["CREATE VIRTUAL TABLE words USING fts5 (a)"],
  viewed: ["CREATE VIEW viewed AS SELECT 1 AS a"],
};

const node = await StoreNode.create();
t.teardown(() => node.remove());
const created = await node.execute([
  "CREATE TABLE t (id INTEGER PRIMARY KEY, a VARCHAR (20) NOT NULL DEFAULT 'check', b REFERENCES t (id))",
  'CREATE TABLE "Ärger" ("select" UNIQUE)',
  'CREATE TABLE "ärger" (a CHECK (a))',
  "CREATE TABLE wide (a, b)",
  ...Array.from({ length: 20 }, (_, nth) => `CREATE INDEX wide${nth} ON wide (a, b)`),
  `CREATE TABLE filled (id INTEGER PRIMARY KEY, b DEFAULT '${"x".repeat(100_000)}')`,
  ...Object.values(NOT_PLAIN).flat(),
]);

function proposalOf(...given: readonly Sql[]): SqlProposal {
  const statements = given.map((sql) => (typeof sql === "string" ? statement(sql) : sql));
  return checkProposal({ kind: "sql", session: null, transaction: false, statements }) as SqlProposal;
}

function skipsDryRun(dataBytes: number, ...statements: readonly Sql[]): boolean {
  return (
    insertedBytesMax(proposalOf(...statements), { schema: node.store.schema, dataBytes }) <= WRITTEN_BYTES_MAX
  );
}

/** `part` repeated `count` times, joined with ||. */
function joined(part: string, count: number): string {
  return Array(count).fill(part).join(" || ");
}

t.test(
  "an INSERT of constants into a plain table skips the dry run, regardless of other tables",
  async (t) => {
    t.notOk(created.find(({ kind }) => kind === "error"));
    for (const sql of [
      "INSERT INTO t VALUES (1, 'SELECT', NULL), (-2.5e3, x'00', CURRENT_TIMESTAMP)",
      "insert or ignore into T (a, b) values (?, ?2); -- SELECT",
      'INSERT INTO ÄRGER ("select") VALUES (:a)',
      `INSERT INTO t VALUES ${Array(4_000).fill("(NULL, 1, TRUE)").join()}`,
    ])
      t.ok(skipsDryRun(1000 * MIB, sql), sql.slice(0, 80));
    const insert = statement("INSERT INTO t (a) VALUES (?)", ["x".repeat(256)]);
    t.ok(skipsDryRun(1000 * MIB, ...Array(STATEMENTS_MAX).fill(insert)));
    t.notOk(skipsDryRun(0, insert, "DELETE FROM t"), "only if all statements qualify");
  },
);

t.test("an INSERT into a table that runs code gets a dry run", async (t) => {
  for (const name of [...Object.keys(NOT_PLAIN), '"ärger"', "unknown", "main.triggered"])
    t.notOk(skipsDryRun(0, `INSERT INTO ${name} (a) VALUES (1)`), name);
  await node.execute(["DROP TRIGGER g"]);
  t.ok(skipsDryRun(0, "INSERT INTO triggered VALUES (1)"), "but not once the trigger is gone");
  await node.reopen();
  t.ok(skipsDryRun(0, "INSERT INTO triggered VALUES (1)"), "nor after a restart");
});

t.test("any other statement gets a dry run", async (t) => {
  const others = [
    "REPLACE INTO t VALUES (1)",
    "INSERT OR REPLACE INTO t VALUES (1)",
    "INSERT INTO t VALUES (1) ON CONFLICT DO UPDATE SET a = 1",
    "INSERT INTO t VALUES (?) RETURNING a, a",
    "INSERT INTO t VALUES (1) UNION SELECT * FROM endless_view",
    "INSERT INTO t (a) SELECT a FROM endless_view UNION VALUES (1)",
    "INSERT INTO t VALUES (1 IN endless_view)",
    "INSERT INTO t VALUES (? LIKE ?)",
    "INSERT INTO t VALUES (? -> ?)",
    "UPDATE t SET a = 1 WHERE id = 1",
    "DELETE FROM t WHERE id = 1",
    "SELECT 1",
    "INSERT INTO t SELECT * FROM t",
    "INSERT INTO t VALUES ((SELECT 1))",
    "INSERT INTO t VALUES (/**/(sElEcT 1))",
    "WITH c (x) AS (VALUES (1)) INSERT INTO t VALUES (1)",
    "WITH RECURSIVE c (x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c) DELETE FROM t WHERE a IN c",
    "UPDATE t SET a = 1 FROM u",
    "UPDATE t SET a = (SELECT max(a) FROM t)",
    "DELETE FROM t WHERE a IN endless_view",
    "DELETE FROM t WHERE a NOT IN main.endless_view",
    "DELETE FROM t WHERE a IN json_each('[1]')",
    'DELETE FROM t WHERE a IN "endless view"',
    "DELETE FROM t WHERE ?1in endless_view",
    "DELETE FROM t WHERE EXISTS (SELECT 1)",
    "DELETE FROM t RETURNING (SELECT 1)",
    "INSERT INTO t VALUES (instr(?, ?))",
    "INSERT INTO t VALUES (REPLACE (a, b, c), 1)",
    "INSERT INTO t VALUES (zeroblob(16000000))",
    "INSERT INTO t VALUES (randomblob(?))",
    "INSERT INTO t VALUES (hex(hex(a)))",
    "INSERT INTO t VALUES (hex(randomblob(16) || a))",
    'INSERT INTO t VALUES (quote("quote"(a)))',
    "INSERT INTO t VALUES (trim(a, b))",
    "INSERT INTO t VALUES (printf('%1000000d', 1))",
    "UPDATE t SET a = json_set(a, '$.b', 1)",
    "DELETE FROM t WHERE a LIKE b",
    "DELETE FROM t WHERE a LIKE '%' || ?",
    `DELETE FROM t WHERE a GLOB '${"*a".repeat(40)}'`,
    `UPDATE t SET a = ${joined("a", 17)}`,
    `UPDATE t SET a = ${joined("a", 900)}`,
    `UPDATE t SET a = ${joined("'' || a", 10)}`,
    `UPDATE t SET a = b || ${joined("'x'", 900)}`,
    `DELETE FROM t WHERE ${joined("(a)", 17)} = 'x'`,
    `UPDATE t SET a = a IN (${"a + 1, ".repeat(9999)} 1)`,
    `INSERT INTO t VALUES (${joined("?", 1100)})`,
    `INSERT INTO t VALUES (1) ON CONFLICT DO UPDATE SET a = ${joined("a", 17)}`,
    "CREATE TABLE t (a CHECK (a LIKE b))",
    "CREATE INDEX i ON t (instr(a, b))",
    "CREATE TABLE u AS SELECT 1",
    "CREATE TRIGGER g AFTER INSERT ON t BEGIN SELECT 1; END",
  ];
  for (const sql of others) t.notOk(skipsDryRun(0, sql), sql.slice(0, 80));
});

t.test("a plain INSERT gets a dry run if it may write too much", async (t) => {
  const value = [new Uint8Array(1.9 * MIB)];
  t.ok(skipsDryRun(0, statement("INSERT INTO t (a) VALUES (?)", value)));
  t.notOk(skipsDryRun(0, statement("INSERT INTO wide (a) VALUES (?)", value)), "to many indexes");
  const rows = (count: number, row: (nth: number) => string) =>
    Array.from({ length: count }, (_, nth) => row(nth)).join();
  for (const row of [() => "(?1)", () => "(:a)", (nth: number) => `(?${"0".repeat(nth)}1)`]) {
    t.ok(skipsDryRun(0, statement(`INSERT INTO t (a) VALUES ${rows(10, row)}`, value)));
    t.notOk(
      skipsDryRun(0, statement(`INSERT INTO t (a) VALUES ${rows(40, row)}`, value)),
      "by reusing a parameter",
    );
  }
  const filled = "INSERT INTO filled (id) VALUES (NULL)";
  t.ok(skipsDryRun(0, ...Array(100).fill(filled)));
  t.notOk(skipsDryRun(0, ...Array(1_000).fill(filled)), "from a default");
  const scattered = `INSERT INTO wide VALUES ${rows(1_000, () => "(1, 1)")}`;
  t.ok(skipsDryRun(MIB, scattered));
  t.notOk(skipsDryRun(1000 * MIB, scattered), "to many pages of a large database");
});

t.test("only a schema change that cannot be split may block other writes for long", async (t) => {
  const index = "CREATE INDEX i ON t (a)";
  for (const statements of [
    [index, "ALTER TABLE t DROP COLUMN b", "CREATE VIEW v AS SELECT 1", "DROP TABLE t", "ANALYZE", "REINDEX"],
    ["PRAGMA foreign_keys = OFF", "CREATE TABLE u (a)", "INSERT INTO u SELECT a FROM t"],
  ])
    t.ok(isIndivisible(proposalOf(...statements)), statements.join("; "));
  for (const statements of [
    ["UPDATE t SET a = 1"],
    [index, "INSERT INTO t (a) VALUES (1)"],
    ["CREATE TABLE u AS SELECT * FROM endless_view"],
    ["CREATE TABLE u AS VALUES (1 IN endless_view)"],
    ["PRAGMA foreign_keys = OFF", "DELETE FROM t"],
  ])
    t.notOk(isIndivisible(proposalOf(...statements)), statements.join("; "));
});
