import { join } from "node:path";
import { DatabaseSync } from "node:sqlite";
import { t } from "tap";
import { openSession } from "../../../agent/core/datastore/services/services.ts";
import { type SqlService, selectRows } from "../../../agent/core/datastore/sql-service.ts";
import { Deadline } from "../../../agent/core/replica/deadline.ts";
import { COPIES } from "../../../agent/core/store/data/published.ts";
import type { SqlStatement } from "../../../agent/core/store/data/types.ts";
import { withUnjournaled } from "../../../agent/core/store/engine/sqlite-connection.ts";
import { loadSqliteWasm } from "../../../agent/core/store/engine/sqlite-wasm.ts";
import { readChunks } from "../../../agent/core/store/worker/prepare-load.ts";
import { formatValues, type Value } from "../../../agent/desk/apps/table-lists.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { describeBlob, type List, type TableSchema } from "../../../agent/protocol/apps/release.ts";
import { packRows } from "../../../agent/protocol/apps/rows-blob.ts";
import { defineGuards, dropGuards } from "../../../agent/services/apps/tables/guards.ts";
import { internal, transact } from "../../../agent/services/apps/tables/internal-sql.ts";
import { switchTables } from "../../../agent/services/apps/tables/switch-tables.ts";
import { TableCopy } from "../../../agent/services/apps/tables/table-copy.ts";
import { newDirectory } from "../../harness/bundle.ts";
import { DEADLINE_MS } from "../../harness/until.ts";
import { MemberSet } from "../replica/member-set.ts";

/** The switch of a published table touches only the rows that a comparison has found. These tests try to make that comparison miss one. */

type Rows = readonly (readonly Value[])[];
type Sql = Pick<SqlService, "execute" | "query">;

const members = await MemberSet.open();
t.teardown(() => members.end());
const { sql, datastore } = await members.start("a", ["a"]);
const wasm = await loadSqliteWasm();
const blobs = new Map<string, Buffer>();

/** The many columns make the slices short, so that a thousand rows fill several. */
const PADDING = Array.from({ length: 17 }, (_, nth) => `pad_${nth}`);
const ROWS = 1_100;

function schemaOf(type: "TEXT" | "REAL" | "INTEGER", key: readonly string[]): TableSchema {
  const others = ["shop", "cents", ...PADDING].map((name) => ({ name, type: "INTEGER" as const }));
  const columns = [{ name: "sku", type }, ...others].map((column) => ({ ...column, isRequired: false }));
  return { columns, key: [...key] };
}

async function toList(rows: Rows, schema = schemaOf("TEXT", ["sku"])): Promise<List> {
  const blob = await packRows(
    schema,
    rows.map((row) => `+${formatValues(row)}`),
  );
  const full = describeBlob(blob);
  blobs.set(full.sha256, blob);
  return { for: {}, ...schema, rows: rows.length, full, patch: null };
}

function rowsOf(centsOf: (nth: number) => number): Rows {
  return Array.from({ length: ROWS }, (_, nth) => [`sku ${1_000 + nth}`, 1, centsOf(nth)]);
}

async function load(name: string, list: List): Promise<TableCopy> {
  const copy = await TableCopy.open(sql, name);
  await copy.load(list, async ({ sha256 }) => blobs.get(sha256) ?? Buffer.alloc(0));
  return copy;
}

async function publish(
  name: string,
  list: List,
  service: Sql = sql,
  assertWanted = (): void => undefined,
): Promise<void> {
  const table = { name, list, copy: await load(name, list), mayTakeOver: false };
  await switchTables(service, [table], { isThorough: false, assertWanted });
}

function select(query: string): ReturnType<typeof selectRows> {
  return selectRows(sql, query, { level: "linearizable", timeoutMs: DEADLINE_MS });
}

async function offered(name: string): Promise<ReadonlySet<string>> {
  return toSet((await select(`SELECT sku, shop, cents FROM ${name} WHERE removed_at IS NULL`)) as Rows);
}

function toSet(rows: Rows): ReadonlySet<string> {
  return new Set(rows.map(formatValues));
}

function run(...statements: readonly string[]): ReturnType<typeof transact> {
  return transact(
    sql,
    statements.map((each) => internal(each)),
  );
}

/** Returns the real service, which calls `act` once before the first write that has a statement like `pattern`. */
function before(pattern: RegExp, act: (statements: readonly SqlStatement[]) => Promise<unknown>): Sql {
  let isDue = true;
  return {
    query: sql.query,
    async execute(statements, options) {
      if (isDue && statements.some((statement) => pattern.test(statement.sql))) {
        isDue = false;
        await act(statements);
      }
      return sql.execute(statements, options);
    },
  };
}

/** Returns the steps that go through many rows of a table or of its copy. A client may not EXPLAIN these statements, so it uses an empty twin. */
async function findScans(
  name: string,
  { columns, key }: TableSchema,
  statements: readonly SqlStatement[],
): Promise<readonly string[]> {
  const own = await select(
    `SELECT sql FROM sqlite_schema WHERE tbl_name = '${name}' AND type <> 'trigger' AND sql NOT NULL`,
  );
  const copy = await TableCopy.open(sql, name);
  const definitions = columns.map((column) => `${column.name} ${column.type}`);
  const steps = withUnjournaled(wasm, ":memory:", (twin) => {
    twin.run(`CREATE TABLE ${COPIES} (name PRIMARY KEY, state)`);
    twin.run(`CREATE TABLE ${copy.name} (${definitions}, PRIMARY KEY (${key})) STRICT, WITHOUT ROWID`);
    twin.run(`CREATE TABLE ${copy.changedKeys} (${key})`);
    for (const [definition] of own) twin.run(String(definition));
    const readers = statements.filter((each) => each.sql.includes(copy.name));
    return readers.flatMap((each) =>
      twin.readRows(`EXPLAIN QUERY PLAN ${each.sql}`).map((step) => String(step.at(-1))),
    );
  });
  const reads = new RegExp(`^(?:SCAN|SEARCH) (?:${name}|${copy.name}|_row|_other)\\b`);
  return steps.filter((step) => reads.test(step) && !/(?:sku|rowid)=\?\)$/.test(step));
}

const SWITCH = /^DROP TRIGGER/;
const LATER_SLICE = /\(_rowid_\) > /;

for (const [name, schema, skuOf] of [
  ["texts", schemaOf("TEXT", ["sku"]), (nth) => `\ufeff'é\0${nth}`],
  ["reals", schemaOf("REAL", ["sku"]), (nth) => (nth + 0.5) / 7],
  ["rowids", schemaOf("INTEGER", ["sku"]), (nth) => -(2n ** 62n) + BigInt(nth)],
  ["pairs", schemaOf("TEXT", ["shop", "sku"]), (nth) => String(nth >> 1)],
] satisfies [string, TableSchema, (nth: number) => Value][])
  t.test(`rows change, go and return in every slice, with ${name} as keys`, async (t) => {
    const version = (shift: number): Rows =>
      Array.from({ length: ROWS }, (_, nth) => [
        skuOf(nth),
        nth % 2,
        (nth + shift) % 3 === 0 ? null : 1,
      ]).filter((_, nth) => (nth + shift) % 4 !== 0);
    await publish(name, await toList(version(0), schema));
    await publish(name, await toList(version(1), schema));
    t.strictSame(await offered(name), toSet(version(1)));

    await run(
      `CREATE TABLE ${name}_sale (sku, shop, FOREIGN KEY (${schema.key}) REFERENCES ${name})`,
      `CREATE INDEX ${name}_removed ON ${name} (removed_at)`,
      `CREATE TRIGGER ${name}_follow AFTER UPDATE ON ${name} BEGIN SELECT 1 FROM ${name} LIMIT 1; END`,
    );
    await publish(name, await toList(version(2), schema));
    let scans: readonly string[] | undefined;
    const explain = async (statements: readonly SqlStatement[]): Promise<void> => {
      scans = await findScans(name, schema, statements);
    };
    await publish(name, await toList(version(3), schema), before(SWITCH, explain));
    t.strictSame(await offered(name), toSet(version(3)));
    t.strictSame(scans, [], "the switch finds each row by its whole key");
  });

t.test("a release also mends rows that differ from the one before it", async (t) => {
  const list = await toList(rowsOf(() => 1));
  await publish("drifted", list);
  await transact(sql, dropGuards("drifted"));
  await run(
    "UPDATE drifted SET cents = 9 WHERE sku = 'sku 1100'",
    "UPDATE drifted SET removed_at = 'once' WHERE sku = 'sku 1199'",
    "DELETE FROM drifted WHERE sku = 'sku 1200'",
    "INSERT INTO drifted (sku) VALUES (x'00')",
    ...defineGuards({ name: "drifted", list }),
  );
  const rows = rowsOf((nth) => (nth === 0 ? 2 : 1));
  await publish("drifted", await toList(rows));
  t.strictSame(await offered("drifted"), toSet(rows));
});

t.test("a trigger that changes a row which the release leaves alone fails the switch", async (t) => {
  await publish("cheated", await toList(rowsOf(() => 1)));
  await run(
    "CREATE TABLE log (cents)",
    "CREATE TRIGGER follow AFTER UPDATE ON cheated BEGIN INSERT INTO log VALUES (1); END",
  );
  for (const body of [
    "UPDATE OR IGNORE /* */ 'Cheated' SET cents = 9 WHERE sku = 'sku 1200'",
    "UPDATE cheated SET cents = 9 WHERE sku = 'sku 1200'",
    "DELETE FROM [cheated] WHERE sku = 'sku 1200'",
    "REPLACE INTO cheated (sku) VALUES ('rum')",
  ]) {
    await run("DROP TRIGGER IF EXISTS cheat", `CREATE TRIGGER cheat AFTER INSERT ON log BEGIN ${body}; END`);
    await t.rejects(
      publish("cheated", await toList(rowsOf((nth) => (nth === ROWS - 1 ? 2 : 1)))),
      /changes its rows/,
      body,
    );
  }
});

t.test("a trigger that skips an insert, an update or a deletion fails the switch", async (t) => {
  await publish(
    "skipped",
    await toList([
      ["tea", 1, 1],
      ["jam", 1, 1],
    ]),
  );
  const next = await toList([
    ["tea", 1, 2],
    ["rum", 1, 1],
  ]);
  for (const event of ["INSERT", "UPDATE", "DELETE"]) {
    const condition = event === "INSERT" ? "NEW.sku = 'rum'" : "1";
    await run(
      "DROP TRIGGER IF EXISTS skip",
      `CREATE TRIGGER skip BEFORE ${event} ON skipped WHEN ${condition} BEGIN SELECT RAISE(IGNORE); END`,
    );
    await t.rejects(publish("skipped", next), /changes its rows/, event);
  }
});

t.test("a comparison is void after", async (t) => {
  const first = await toList(rowsOf(() => 1));
  const rows = rowsOf((nth) => (nth === 0 ? 2 : 1));
  const next = await toList(rows);
  const giveUp = async (): Promise<never> => {
    throw new Error("the box has died");
  };
  const restore = async (): Promise<void> => {
    const path = join(newDirectory("backup"), "edited.db");
    const schema = await select("SELECT sql FROM sqlite_schema WHERE tbl_name = 'raced' AND sql NOT NULL");
    {
      using backup = new DatabaseSync(path);
      backup.exec(`${schema[0]}; INSERT INTO raced (sku) VALUES ('rum'); ${schema.slice(1).join(";")}`);
    }
    const deadline = new Deadline(systemClock, DEADLINE_MS);
    const id = await openSession(datastore, "node", deadline);
    for (const [nth, chunk] of [...(await Array.fromAsync(readChunks(path))), null].entries())
      await datastore.write({ kind: "load", session: { id, sequence: nth + 1 }, chunk }, deadline);
  };
  const mishaps: Record<string, () => Promise<unknown>> = {
    "another box's comparison": () =>
      t.rejects(publish("raced", next, before(/^INSERT/, giveUp)), /has died/),
    "another box's load": async () => load("raced", await toList(rowsOf(() => 3))),
    "a restore of other rows under the same guards": restore,
  };
  for (const [what, mishap] of Object.entries(mishaps))
    for (const moment of [LATER_SLICE, SWITCH]) {
      await publish("raced", first);
      await t.rejects(publish("raced", next, before(moment, mishap)), { code: "conflict" }, what);
      await publish("raced", next);
      t.strictSame(await offered("raced"), toSet(rows));
    }
});

t.test("a release that is withdrawn during the comparison does not take effect", async (t) => {
  const rows = rowsOf(() => 1);
  await publish("withdrawn", await toList(rows));
  const wanted = new AbortController();
  const service = before(LATER_SLICE, async () => wanted.abort());
  await t.rejects(
    publish("withdrawn", await toList(rowsOf(() => 2)), service, () => wanted.signal.throwIfAborted()),
  );
  t.strictSame(await offered("withdrawn"), toSet(rows));
});

t.test("more changes than a comparison collects all take effect", async (t) => {
  const { columns, key } = schemaOf("INTEGER", ["sku"]);
  const schema = { columns: columns.slice(0, 1), key };
  await publish("many", await toList([[-1]], schema));
  await publish(
    "many",
    await toList(
      Array.from({ length: 60_001 }, (_, nth) => [nth]),
      schema,
    ),
  );
  t.strictSame(await select("SELECT count(*), min(sku) FROM many"), [[60_001, 0]]);
});
