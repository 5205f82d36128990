import { isDeepStrictEqual } from "node:util";
import { t } from "tap";
import type { SqlValue, StoreEntry } from "../../../agent/core/store/data/types.ts";
import { parameter } from "../../harness/parameter.ts";
import { type Rng, seededRng } from "../../harness/rng.ts";
import { transfer } from "../../harness/store/copy-snapshot.ts";
import { commandEntry, entry, type StoreNode, timeOf } from "../../harness/store/store-node.ts";
import { capturing, type Message, messagesOf, streamEntry } from "../../harness/store/stream-node.ts";

const SEEDS = parameter("SEEDS", 2);
const COMMANDS = 200;
const CREATE_W =
  "CREATE TABLE IF NOT EXISTS w (a, b, u UNIQUE ON CONFLICT REPLACE, PRIMARY KEY (a, b)) WITHOUT ROWID";
const SCHEMA = [
  "CREATE TABLE p (id INTEGER PRIMARY KEY, u UNIQUE COLLATE NOCASE, v, n DEFAULT 0, g AS (id * 2), boss REFERENCES p ON DELETE SET NULL ON UPDATE CASCADE)",
  "CREATE TABLE c (id INTEGER PRIMARY KEY, p REFERENCES p ON DELETE CASCADE ON UPDATE CASCADE, o REFERENCES p ON DELETE SET NULL)",
  "CREATE TABLE k (name TEXT NOT NULL COLLATE NOCASE PRIMARY KEY, mail, live, short AS (substr(mail, 2)) UNIQUE)",
  "CREATE UNIQUE INDEX by_mail ON k (lower(mail) DESC, (live + 0)) WHERE k.live > 0",
  CREATE_W,
];
const TABLES = ["p", "c", "k", "w"];
const SCHEMA_CHANGES = [
  ["CREATE TRIGGER touch AFTER UPDATE ON p BEGIN UPDATE p SET n = n + 1 WHERE id = NEW.id; END"],
  ["CREATE TRIGGER born AFTER INSERT ON p BEGIN UPDATE p SET n = 100 WHERE id = NEW.id; END"],
  ["CREATE TRIGGER moved AFTER UPDATE ON c BEGIN UPDATE p SET n = n + 7 WHERE id = NEW.p; END"],
  ["CREATE TRIGGER quiet BEFORE INSERT ON c WHEN NEW.id = 3 BEGIN SELECT RAISE(IGNORE); END"],
  ["DROP TRIGGER touch"],
  ["ALTER TABLE p ADD extra DEFAULT 5"],
  ["ALTER TABLE p DROP extra"],
  ["ALTER TABLE p RENAME extra TO other", "ALTER TABLE p DROP other"],
  ["CREATE UNIQUE INDEX by_v ON p (v)"],
  ["DROP INDEX by_v"],
  ["DROP TABLE w", CREATE_W],
  ["ALTER TABLE w RENAME TO old", CREATE_W, "INSERT INTO w SELECT * FROM old", "DROP TABLE old"],
  [CREATE_W],
  ["ANALYZE"],
];

function drawStatements({ below, pick }: Rng): readonly string[] {
  if (below(12) === 0) return pick(SCHEMA_CHANGES);
  const id = (): number => below(8);
  const value = (): string =>
    pick([
      "NULL",
      `${id()}`,
      `'t${below(3)}'`,
      `'T${below(3)}'`,
      `x'0${below(3)}'`,
      "0.1 + 0.2",
      "json('[1]')",
    ]);
  const parent = (): string => pick(["NULL", `${id()}`]);
  const name = (): string => pick(["'a'", "'A'", "'b'", "'c'", "'d'"]);
  const or = pick(["", "", "OR REPLACE", "OR REPLACE", "OR IGNORE", "OR FAIL"]);
  return [
    pick([
      `INSERT ${or} INTO p (id, u, v, boss) VALUES (${id()}, ${value()}, ${value()}, ${parent()})`,
      `INSERT ${or} INTO p (id, u, v) VALUES (${id()}, ${value()}, ${value()}), (NULL, ${value()}, NULL)`,
      `INSERT INTO p (id, u) VALUES (${id()}, ${value()}) ON CONFLICT DO UPDATE SET v = ${value()}`,
      `UPDATE ${or} p SET u = ${value()} WHERE id > ${below(12)}`,
      `UPDATE ${or} p SET id = ${id()} WHERE id = ${id()}`,
      `UPDATE p SET boss = id WHERE id = ${id()}`,
      `DELETE FROM p WHERE id = ${id()}`,
      `INSERT ${or} INTO c VALUES (${id()}, ${id()}, ${parent()})`,
      `INSERT ${or} INTO k VALUES (${name()}, ${pick(["'m1'", "'M1'", "'m2'", "'xY'", "'Xy'"])}, ${below(2)})`,
      `INSERT ${or} INTO k (rowid, name) VALUES (${below(4)}, ${name()})`,
      `UPDATE ${or} k SET ${pick([`name = ${name()}`, "live = 1", "mail = 'm2'"])} WHERE name = ${name()}`,
      `INSERT ${or} INTO w VALUES (${below(3)}, ${pick(["1", "x'01'", "0.1 + 0.2"])}, ${value()})`,
      `UPDATE ${or} w SET b = ${below(3)}, u = ${value()} WHERE a = ${below(3)}`,
      below(6) === 0 ? `DELETE FROM ${pick(TABLES)}` : "INSERT INTO missing VALUES (1)",
    ]),
  ];
}

type Row = Readonly<Record<string, unknown>>;

/** A reader's copy of the tables. It needs no schema: it takes the key's columns from the messages. */
class Replay {
  /** The tables whose last message was a reset. */
  readonly stale = new Set<string>();
  readonly #tables = new Map(TABLES.map((table) => [table, new Map<string, Row>()]));
  last = 0;

  add({ id, topic, payload }: Message): void {
    if (id !== ++this.last) throw new Error(`message ${id} follows ${this.last - 1}`);
    const table = topic.replace("$rows/", "");
    const { op, key, row, column, value } = JSON.parse(payload);
    const rows = this.#tables.get(table);
    const keyOf = (from: Row): string => JSON.stringify(Object.keys(key).map((column) => from[column]));
    if (op === "reset") {
      rows?.clear();
      this.stale.add(table);
      return;
    }
    if (op === "add column")
      for (const [name, old] of rows ?? []) rows?.set(name, { ...old, [column.name]: value });
    if (key === undefined) return;
    rows?.delete(keyOf(key));
    if (row) rows?.set(keyOf(row), row);
  }

  rowsOf(table: string): readonly string[] {
    return [...(this.#tables.get(table)?.values() ?? [])].map((row) => JSON.stringify(row)).sort();
  }
}

/** Reads the table without SQLite's JSON functions. */
async function rowsOf(node: StoreNode, table: string): Promise<readonly string[]> {
  const result = await node.queryOne(`SELECT * FROM ${table}`);
  if (result.kind !== "rows") return [];
  const toJson = (value: SqlValue) =>
    value instanceof Uint8Array ? { hex: Buffer.from(value).toString("hex").toUpperCase() } : value;
  const toRow = (values: readonly SqlValue[]) =>
    Object.fromEntries(values.map((value, nth) => [result.columns[nth], toJson(value)]));
  return result.values.map((values) => JSON.stringify(toRow(values))).sort();
}

for (let seed = 1; seed <= SEEDS; seed++)
  t.test(`replaying the stream gives the tables, on every node: seed ${seed}`, async (t) => {
    const rng = seededRng(seed);
    const node = await capturing(t, SCHEMA, ...TABLES);
    const other = await capturing(t, SCHEMA, ...TABLES);
    const replay = new Replay();
    const apply = async (create: (index: number) => StoreEntry, isSkipped = false): Promise<void> => {
      const result = await node.applyNext(create);
      if (isSkipped) await transfer(node.store, other.store);
      else if (!isDeepStrictEqual(await other.applyNext(create), result))
        throw new Error("the results differ");
      for (const message of await messagesOf(node, replay.last)) replay.add(message);
    };
    for (let nth = 0; nth < COMMANDS; nth++) {
      const statements = Array.from({ length: 1 + rng.below(3) }, () => drawStatements(rng)).flat();
      const isAtomic = rng.below(3) === 0;
      // Only one node makes dry runs and restarts, so neither may leave a trace.
      await other.dryRun(statements, { transaction: isAtomic });
      if (rng.below(100) === 0) await other.reopen();
      await apply((index) => entry(index, statements, isAtomic), rng.below(100) === 0);
      for (const table of [...replay.stale]) await apply(streamEntry({ kind: "scan", table }));
      replay.stale.clear();
      for (const table of TABLES) {
        const found = replay.rowsOf(table);
        const wanted = await rowsOf(node, table);
        if (!isDeepStrictEqual(found, wanted))
          return void t.strictSame(found, wanted, `${table} after ${statements.join("; ")}`);
      }
    }
    t.ok(replay.last > COMMANDS / 2, `${replay.last} messages`);
    t.strictSame(await messagesOf(other), await messagesOf(node));
    t.strictSame([other.store.stream, other.store.digest], [node.store.stream, node.store.digest]);
  });

t.test(
  "a key with NULL gets its rowid from the entry that raises the format, also after a restart",
  async (t) => {
    const node = await capturing(t, ["CREATE TABLE tag (id TEXT PRIMARY KEY)"], "tag");
    const add = async (id: string) => {
      await node.execute([`INSERT INTO tag VALUES (${id})`]);
      return (await messagesOf(node)).at(-1)?.payload;
    };
    t.equal(
      await add("NULL"),
      '{"op":"insert","key":{"id":null},"row":{"id":null}}',
      "as an older box has it",
    );
    await node.applyNext((index) =>
      commandEntry(index, { kind: "upgrade", timeMs: timeOf(index), format: 2 }),
    );
    await node.reopen();
    t.equal(await add("NULL"), '{"rowid":2,"op":"insert","key":{"id":null},"row":{"id":null}}');
    t.equal(await add("'a'"), '{"op":"insert","key":{"id":"a"},"row":{"id":"a"}}');
  },
);
