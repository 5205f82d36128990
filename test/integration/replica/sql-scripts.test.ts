import { mkdtemp, readFile, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import t, { type Test } from "tap";
import { decodeScript, splitScript } from "../../../agent/core/datastore/split-script.ts";
import type { CommandResult } from "../../../agent/core/store/data/types.ts";
import { asKept, runQuery } from "../../harness/store/query.ts";
import { type ServiceNode, ServiceTrio } from "../../harness/store/service-trio.ts";
import { DEADLINE_MS } from "../../harness/until.ts";
import { sampleCounts, sampleStatements } from "./sample-scripts.ts";

/** Tests statement lists whose order and PRAGMAs matter: migrations and dumps, as tools generate them. Any node accepts them. */

const trio = await ServiceTrio.start(t);

function send(
  sql: readonly string[],
  { transaction = false, node = trio.get(1) }: { transaction?: boolean; node?: ServiceNode } = {},
): Promise<CommandResult> {
  const statements = sql.map((each) => ({ sql: each, parameters: [] }));
  return node.sql.execute(statements, { transaction, timeoutMs: DEADLINE_MS });
}

async function requireDone(t: Test, sql: readonly string[], transaction = false): Promise<CommandResult> {
  const results = await send(sql, { transaction });
  t.strictSame(
    results.filter(({ kind }) => kind === "error"),
    [],
  );
  t.equal(results.length, sql.length, "one result per statement");
  return results;
}

/** Runs a query on every node, checks that the results are equal, and returns them. */
async function ask(t: Test, sql: string): Promise<unknown> {
  const all: unknown[] = [];
  for (const { sql: service } of trio.nodes) {
    const statements = [{ sql, parameters: [] }];
    const [result] = await runQuery(service, statements, { level: "linearizable", timeoutMs: DEADLINE_MS });
    all.push(result?.kind === "rows" ? result.values : result);
  }
  const [first] = all;
  t.strictSame(all, [first, first, first], "all nodes return the same result");
  return first;
}

const SHOP = [
  "DROP TABLE IF EXISTS sale",
  "DROP TABLE IF EXISTS till",
  "CREATE TABLE till (id INTEGER PRIMARY KEY, name TEXT)",
  "CREATE TABLE sale (id INTEGER PRIMARY KEY, till INTEGER REFERENCES till(id) ON DELETE CASCADE)",
  "INSERT INTO till VALUES (1, 'front'), (2, 'back')",
  "INSERT INTO sale VALUES (1, 1), (2, 1), (3, 2)",
];
const REBUILD = [
  "CREATE TABLE new_till (id INTEGER PRIMARY KEY, name TEXT, shop TEXT)",
  "INSERT INTO new_till SELECT id, name, NULL FROM till",
  "DROP TABLE till",
  "ALTER TABLE new_till RENAME TO till",
];
const OFF = "PRAGMA foreign_keys=OFF";
const ON = "PRAGMA foreign_keys=ON";
const COUNTS = "SELECT (SELECT count(*) FROM till), (SELECT count(*) FROM sale)";

t.test("a dump that clears the sequences of dropped tables loads", async (t) => {
  const clear = "DELETE FROM sqlite_sequence";
  await requireDone(t, ["BEGIN", "CREATE TABLE plain (a)", clear, "COMMIT", "DROP TABLE plain"]);
  const counted = [
    "CREATE TABLE counted (id INTEGER PRIMARY KEY AUTOINCREMENT)",
    "INSERT INTO counted VALUES (5)",
  ];
  await requireDone(t, ["BEGIN", ...counted, clear, "COMMIT"]);
  t.strictSame(await ask(t, "SELECT count(*) FROM sqlite_sequence"), [[0]], "existing sequences are cleared");
  await requireDone(t, ["INSERT INTO counted VALUES (6)"]);
  await requireDone(t, [clear, "DROP TABLE counted"], true);
  t.strictSame(await ask(t, "SELECT count(*) FROM sqlite_sequence"), [[0]]);
});

t.test("recreating a table with foreign keys off keeps the rows that reference it", async (t) => {
  const forms: readonly (readonly string[])[] = [
    [OFF, "BEGIN", ...REBUILD, "COMMIT", ON],
    [OFF, ...REBUILD, ON],
    [OFF, ...REBUILD],
    ["BEGIN", OFF, ...REBUILD, "COMMIT"],
    // SQLite has foreign keys off by default, and tools rely on that.
    REBUILD,
    ["BEGIN", ...REBUILD, "COMMIT", "SELECT 1"],
    [...REBUILD, ON],
    [...REBUILD, OFF, "UPDATE sale SET till = till", ON],
    // drizzle-kit generates this when several tables change.
    [OFF, "UPDATE sale SET till = till", ON, ...REBUILD, "CREATE INDEX by_till ON sale (till)"],
    ["-- a comment\npragma main.foreign_keys(0);", "begin immediate;", ...REBUILD, "End transaction", ON],
  ];
  for (const [nth, form] of forms.entries()) {
    await requireDone(t, SHOP);
    await requireDone(t, form, nth % 2 === 0);
    t.strictSame(await ask(t, COUNTS), [[2, 3]], form.join("; "));
  }
  await requireDone(t, SHOP);
  const lost = REBUILD.map((sql) => sql.replace("FROM till", "FROM till WHERE id = 1"));
  t.match(await send([...lost, "SELECT 1"], { transaction: true }), {
    length: 4,
    3: { code: "constraint", message: /rowid 3 in .*foreign key: till/ },
  });
  t.match(await send([...lost, "SELECT 1"]), { length: 5, 3: { code: "constraint" }, 4: { code: "undone" } });
  t.match(await send(["INSERT INTO sale VALUES (4, 9)"]), [{ code: "constraint" }], "keys are checked again");
  await requireDone(t, ["DELETE FROM till WHERE id = 1"]);
  t.strictSame(await ask(t, COUNTS), [[1, 1]], "and their actions run");
});

t.test("dropping a table on its own does not delete rows of other tables", async (t) => {
  await requireDone(t, SHOP);
  // Alembic recreates a table this way, with one request per statement.
  for (const sql of REBUILD.slice(0, 2)) await requireDone(t, [sql]);
  const kept = {
    code: "constraint",
    message: /rowid 1 in sale .*foreign key: till.*RENAME TO in one request/,
  };
  t.match(await send(["DROP TABLE till"]), [kept]);
  t.match(await send(["DROP TABLE IF EXISTS main.[till]", "DROP TABLE new_till"]), [
    { code: "undone" },
    kept,
  ]);
  const oldWay = [
    "ALTER TABLE till RENAME TO old_till",
    "CREATE TABLE till (id INTEGER PRIMARY KEY, name TEXT)",
    "INSERT INTO till SELECT * FROM old_till",
    "DROP TABLE old_till",
  ];
  t.match((await send(oldWay)).at(-1), {
    message: /rowid 1 in .* missing row in old_till \(foreign key: till/,
  });
  t.strictSame(await ask(t, COUNTS), [[2, 3]]);
  const [, , make = "", , fill = ""] = SHOP;
  await requireDone(t, ["DROP TABLE IF EXISTS till", make.replace("TABLE", "TABLE IF NOT EXISTS"), fill]);
  t.strictSame(await ask(t, COUNTS), [[2, 3]], "or it is created and filled again");
  t.match(await send(["EXPLAIN DROP TABLE till"]), [{ code: "query-only" }]);
  await requireDone(t, ['ALTER TABLE till RENAME TO "Übergabe"']);
  t.match(await send(['DROP TABLE "Übergabe"']), [{ message: /rowid 1 in .*foreign key: till/ }]);
  await requireDone(t, ['DROP TABLE "Übergabe"', "SELECT 1", "DROP TABLE sale"]);
  await requireDone(t, SHOP.slice(2, 4));
  await requireDone(t, ["DROP TABLE till"]);
  await requireDone(t, ["DROP TABLE sale", "DROP TABLE new_till"]);
});

t.test("a retry gets the original response, even if the write dropped a table", async (t) => {
  await requireDone(t, SHOP);
  const { sql } = trio.get(1);
  const session = { id: await sql.openSession({ timeoutMs: DEADLINE_MS }), sequence: 1 };
  const statements = [
    "DROP TABLE till",
    "DROP TABLE sale",
    ...SHOP.slice(2, 5),
    "SELECT count(*) FROM till",
  ].map((each) => ({ sql: each, parameters: [] }));
  const options = { transaction: false, session, timeoutMs: DEADLINE_MS };
  const first = await sql.execute(statements, options);
  t.match(first, { length: 6, 4: { rowsAffected: 2 }, 5: { values: [[2]] } });
  await requireDone(t, ["DROP TABLE sale"]);
  t.strictSame(await sql.execute(statements, options), asKept(first));
});

t.test("foreign keys are checked when they are switched back on, and a violating row is named", async (t) => {
  await requireDone(t, SHOP);
  const orphans = [OFF, "INSERT INTO sale VALUES (8, 8), (7, 7)", "SELECT 1"];
  const named = /rowid 7 in sale references a missing row in till \(foreign key: till\)/;
  t.match(await send([...orphans, ON, "DELETE FROM sale"], { transaction: true }), {
    length: 4,
    3: { code: "constraint", message: named },
  });
  t.match(await send(orphans, { transaction: true }), {
    length: 3,
    2: { code: "constraint", message: named },
  });
  t.match(await send([...orphans, ON]), {
    0: { code: "undone", message: /not applied.*statement 4 failed/ },
    3: { code: "constraint", message: named },
  });
  t.strictSame(await ask(t, COUNTS), [[2, 3]]);
  await requireDone(t, [
    ...orphans,
    "INSERT INTO till VALUES (7, ''), (8, '')",
    ON,
    "DELETE FROM till WHERE id = 8",
  ]);
  t.strictSame(await ask(t, COUNTS), [[3, 4]], "afterwards they work as usual");
});

t.test("a PRAGMA that its request does not need is rejected, and nothing after it runs", async (t) => {
  await requireDone(t, SHOP);
  const refused = { code: "pragma", message: /no write follows it.*in one request/ };
  t.match(await send([OFF]), [refused]);
  t.match(await send([OFF, "PRAGMA foreign_keys"]), [refused, { code: "undone" }]);
  t.match(await send(["DELETE FROM sale", OFF]), [{ code: "undone" }, refused]);
  for (const lost of [
    "PRAGMA query_only = ON",
    "PRAGMA writable_schema = ON",
    "PRAGMA reverse_unordered_selects = 1",
    "PRAGMA foreign_keys = maybe",
    "SAVEPOINT a",
    "BEGIN",
    "ROLLBACK",
    "CREATE TEMP TABLE kept AS SELECT * FROM sale",
  ]) {
    t.match(await send([lost, "DELETE FROM sale"]), [{ kind: "error" }, { code: "undone" }], lost);
    t.match(await send(["DELETE FROM sale", lost]), [{ code: "undone" }, { kind: "error" }], lost);
  }
  t.match(await send(["BEGIN", "DELETE FROM sale", "ROLLBACK"]), [
    { code: "transaction-control" },
    { code: "undone" },
    { code: "undone" },
  ]);
  t.strictSame(await ask(t, COUNTS), [[2, 3]]);
  await requireDone(t, [ON, "PRAGMA defer_foreign_keys = OFF", "PRAGMA legacy_alter_table=0"]);
});

t.test("a dump loads without a PRAGMA, and half a dump does not", async (t) => {
  await requireDone(t, SHOP.slice(0, 2));
  // Python's iterdump() generates this.
  const dump = [
    "BEGIN TRANSACTION",
    'CREATE TABLE "sale" (id INTEGER PRIMARY KEY AUTOINCREMENT, till INTEGER REFERENCES till(id) ON UPDATE CASCADE)',
    'INSERT INTO "sale" VALUES(1,2)',
    "CREATE TABLE till (id INTEGER PRIMARY KEY, name TEXT)",
    "INSERT INTO \"till\" VALUES(2,'back')",
    "CREATE INDEX by_till ON sale (till)",
    'DELETE FROM "sqlite_sequence"',
    "INSERT INTO \"sqlite_sequence\" VALUES('sale',1)",
    "COMMIT",
  ];
  t.throws(() => splitScript(dump.slice(0, -1).join(";\n")), { code: "not-loadable", message: /COMMIT/ });
  t.throws(() => decodeScript(Buffer.from("SELECT 'Zürich'", "latin1")), { message: /not UTF-8.*iconv/ });
  const virtual = "PRAGMA writable_schema=ON;\nINSERT INTO sqlite_schema VALUES (1)";
  t.throws(() => splitScript(virtual), { code: "not-loadable", message: /FTS5.*sqlite3 new.db < FILE/ });
  const orphan = dump.map((sql) => sql.replace("(1,2)", "(1,3)"));
  t.match((await send(splitScript(orphan.join(";\n")), { transaction: true })).at(-1), {
    code: "constraint",
  });
  for (const load of [splitScript(`${dump.join(";\n")};`), dump]) {
    await requireDone(t, SHOP.slice(0, 2));
    await requireDone(t, load, load !== dump);
    t.strictSame(await ask(t, COUNTS), [[1, 1]]);
  }
  const [begin = "", ...rest] = dump.map((sql) => sql.replace("ON UPDATE", "ON DELETE"));
  const drops = [
    "DROP VIEW IF EXISTS seen",
    "-- Of each till\nDROP TABLE IF EXISTS till",
    "DROP TABLE IF EXISTS sale",
  ];
  for (const nth of [1, 2]) {
    await requireDone(t, [begin, ...drops, ...rest]);
    t.strictSame(await ask(t, COUNTS), [[1, 1]], `replaces the existing data, load ${nth}`);
  }
});

t.test("a column that a write returns has a type that fits all its values", async (t) => {
  await requireDone(t, [...SHOP, "CREATE TABLE item (price DECIMAL)", "INSERT INTO item VALUES (5), (2.5)"]);
  t.match(await send(["UPDATE item SET price = price * 3 RETURNING price"]), [{ types: ["numeric"] }]);
  await requireDone(t, ["DROP TABLE item"]);
});

t.test("text that looks like a PRAGMA does not break other clients' writes", async (t) => {
  await requireDone(t, [...SHOP, "INSERT INTO till (name) VALUES ('pragma_check')"]);
  const refused = "INSERT INTO till (name) SELECT name FROM till WHERE name = 'pragma_check'";
  const done = { kind: "changed", rowsAffected: 1 };
  t.match(await send(["DELETE FROM sale WHERE id = 1", refused, "DELETE FROM sale WHERE id = 2"]), [
    done,
    { code: "pragma-function" },
    done,
  ]);
});

t.test("PRAGMA defer_foreign_keys lasts until the end of its request", async (t) => {
  await requireDone(t, SHOP);
  const childFirst = ["INSERT INTO sale VALUES (4, 4)", "INSERT INTO till VALUES (4, 'new')"];
  t.match(await send(childFirst, { transaction: true }), [{ code: "constraint" }]);
  for (const end of [[], ["PRAGMA defer_foreign_keys=off"]]) {
    await requireDone(t, ["PRAGMA defer_foreign_keys = on", ...childFirst, ...end]);
    await requireDone(t, ["DELETE FROM till WHERE id = 4"]);
  }
  const [orphan] = childFirst;
  for (const end of [[], ["PRAGMA defer_foreign_keys=off"]]) {
    const results = await send(["PRAGMA defer_foreign_keys = on", orphan ?? "", ...end], {
      transaction: true,
    });
    t.match(results.at(-1), { code: "constraint", message: /rowid 4 in .*foreign key: till/ });
  }
  t.match(await send(childFirst, { transaction: true }), [{ code: "constraint" }], "and no longer");
  await requireDone(t, [
    "DROP TABLE sale",
    "CREATE TABLE sale (id INTEGER PRIMARY KEY, till INTEGER REFERENCES till)",
    "INSERT INTO sale VALUES (1, 1), (2, 2)",
  ]);
  await requireDone(t, ["PRAGMA defer_foreign_keys=ON", ...REBUILD, "PRAGMA defer_foreign_keys=OFF"]);
  t.strictSame(await ask(t, COUNTS), [[2, 2]], "one table can replace another in the meantime");
});

t.test("the other PRAGMAs that affect statements apply only within their request", async (t) => {
  await requireDone(t, [
    ...SHOP,
    "CREATE VIEW seen AS SELECT name FROM till",
    "CREATE TABLE checked (a CHECK (a > 0))",
  ]);
  // This was the usual procedure before SQLite's manual advised against it.
  await requireDone(t, [
    "PRAGMA legacy_alter_table=ON",
    OFF,
    "ALTER TABLE till RENAME TO old_till",
    "CREATE TABLE till (id INTEGER PRIMARY KEY, name TEXT, shop TEXT)",
    "INSERT INTO till SELECT id, name, 'a' FROM old_till",
    "DROP TABLE old_till",
    ON,
    "PRAGMA legacy_alter_table=OFF",
  ]);
  t.strictSame(await ask(t, "SELECT name FROM seen"), [["front"], ["back"]]);
  t.match(await ask(t, "SELECT sql FROM sqlite_schema WHERE name = 'sale'"), [[/REFERENCES till\(id\)/]]);
  await requireDone(t, ["ALTER TABLE till RENAME TO renamed"]);
  t.match(await ask(t, "SELECT sql FROM sqlite_schema WHERE name = 'seen'"), [[/FROM "renamed"/]]);
  await requireDone(t, ["PRAGMA ignore_check_constraints=ON", "INSERT INTO checked VALUES (-1)"]);
  t.match(await send(["INSERT INTO checked VALUES (-2)"]), [{ code: "constraint" }]);
  await requireDone(t, ["DROP VIEW seen", "DROP TABLE sale", "DROP TABLE renamed", "DROP TABLE checked"]);
});

t.test(
  "a dump with a double-quoted string is rejected, because its trigger would break every write",
  async (t) => {
    await requireDone(t, SHOP);
    const trigger = (text: string): string =>
      `CREATE TRIGGER names AFTER INSERT ON sale BEGIN INSERT INTO till (name) VALUES (${text}); END`;
    t.match(await send([OFF, "BEGIN", trigger('"sold"'), "COMMIT"], { transaction: true }), {
      2: { message: /trigger "names" would always fail: "sold" is in double quotes/ },
    });
    const wrong = {
      code: "sql-error",
      message: /trigger "names" would always fail: "sold" is in double quotes/,
    };
    await t.rejects(send([trigger('"sold"')]), wrong, "also as a single statement");
    await requireDone(t, [
      trigger('"name"').replace("(name) VALUES", "(name) SELECT").replace('("name")', '"name" FROM till'),
      "DROP TRIGGER names",
    ]);
    await requireDone(t, [OFF, "BEGIN", trigger("'sold'"), "COMMIT"]);
    await requireDone(t, ["INSERT INTO sale VALUES (4, 1)", "DROP TRIGGER names"]);
  },
);

t.test(
  "an error in a transaction is reported at its statement, even if that is rejected up front",
  async (t) => {
    await requireDone(t, SHOP);
    const failing = (sql: string) =>
      send(["DELETE FROM sale", "SELECT 1", sql, "SELECT 2"], { transaction: true });
    for (const wrong of ["VACUUM", "INSERT INTO nowhere VALUES (1)", "SELEC", "PRAGMA query_only=1"])
      t.match(await failing(wrong), { length: 3, 2: { kind: "error" } }, wrong);
    t.strictSame(await ask(t, COUNTS), [[2, 3]]);
  },
);

/** Runs a script as `POST /db/load` does. */
async function runScript(t: Test, text: string): Promise<void> {
  const results = await send(splitScript(text), { transaction: true });
  t.equal(
    results.find(({ kind }) => kind === "error"),
    undefined,
    text.slice(0, 60),
  );
}

t.test("a script that is consistent at its end loads, and so does its dump", async (t) => {
  const directory = await mkdtemp(join(tmpdir(), "trivet-dump-"));
  t.teardown(() => rm(directory, { recursive: true }));
  await runScript(t, "PRAGMA foreign_keys=OFF; DROP TABLE till; DROP TABLE sale;");
  for (const [sample, rows] of [
    ["northwind", 3276],
    ["chinook", 15_607],
  ] as const) {
    const statements = sampleStatements(sample).join(";\n");
    await runScript(t, `PRAGMA foreign_keys=off;\n${statements};\nPRAGMA foreign_keys=on;\n`);
    t.strictSame(await ask(t, sampleCounts(sample)), [[rows]]);
    const path = join(directory, sample);
    await trio.get(0).store.backUp(path, { format: "sql", leaveBytes: 0 });
    const dump = await readFile(path, "utf8");
    const drops = [...dump.matchAll(/^CREATE TABLE (\[.*?\])/gm)].map(([, name]) => `DROP TABLE ${name};`);
    const empty = `PRAGMA foreign_keys=OFF; ${drops.join(" ")}`;
    await runScript(t, empty);
    await runScript(t, dump);
    t.strictSame(await ask(t, sampleCounts(sample)), [[rows]], "from its dump");
    await runScript(t, empty);
  }
});

t.test("a statement that changes more or fewer rows than expected rolls back its request", async (t) => {
  const sell = (node: ServiceNode, sql: string, expect: number, transaction: boolean) => {
    const sale = { sql: "INSERT INTO sale (till) VALUES (1)", parameters: [] };
    const statements = [sale, { sql, parameters: [], expect }, sale];
    return node.sql.execute(statements, { transaction, timeoutMs: DEADLINE_MS });
  };
  await requireDone(t, SHOP);
  const rename = "UPDATE till SET name = 'new'";
  for (const node of trio.nodes) {
    const failed = { kind: "error", code: "unexpected-changes" };
    t.match(await sell(node, `${rename} WHERE id = 3`, 1, true), [{ kind: "changed" }, failed]);
    t.match(await sell(node, `${rename} RETURNING id`, 1, true), [{ kind: "changed" }, failed]);
    t.match(await sell(node, rename, 0, false), [{ code: "undone" }, failed, { code: "undone" }]);
  }
  t.strictSame(await ask(t, "SELECT count(*), (SELECT min(name) FROM till) FROM sale"), [[3, "back"]]);
  const results = await sell(trio.get(1), `WITH a AS (SELECT 1) ${rename} RETURNING name`, 2, false);
  t.match(results, [{ kind: "changed" }, { values: [["new"], ["new"]] }, { kind: "changed" }]);
  t.strictSame(await ask(t, "SELECT count(*) FROM sale"), [[5]]);
  for (const sql of ["SELECT 1", "COMMIT", "DROP TABLE sale", `EXPLAIN ${rename}`])
    await t.rejects(sell(trio.get(1), sql, 0, true), { code: "wrong-shape" }, sql);
});
