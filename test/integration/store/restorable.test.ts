import { copyFile } from "node:fs/promises";
import { join } from "node:path";
import { type Test, t } from "tap";
import { clusterDatabase } from "../../../agent/core/datastore/services/cluster-database.ts";
import { ALL_KEYS, keyToString } from "../../../agent/core/store/data/kv.ts";
import { PUT_REQUEST, RANGE_REQUEST, RANGE_RESPONSE } from "../../../agent/core/store/data/kv-messages.ts";
import { quoteName } from "../../../agent/core/store/sql/sql-tokens.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { isTrivetError } from "../../../agent/platform/trivet-error.ts";
import { fc } from "../../harness/fast-check.ts";
import { parameter } from "../../harness/parameter.ts";
import { runQuery } from "../../harness/store/query.ts";
import { ServiceTrio } from "../../harness/store/service-trio.ts";
import { statement } from "../../harness/store/store-node.ts";
import { DEADLINE_MS } from "../../harness/until.ts";

const TIMEOUT = { timeoutMs: DEADLINE_MS };
const CURRENT = { level: "linearizable", ...TIMEOUT } as const;
const SCHEMA = "SELECT type, name, sql FROM sqlite_schema WHERE name NOT GLOB 'sqlite_*' ORDER BY type, name";
const LOAD = { isAdded: false, admitKeys: () => undefined, keptKeys: async () => [] };

/** The ways in which a client can send a list of statements. */
const INTERFACES = ["each", "batch", "migration", "script", "transaction"] as const;
type Request = readonly [way: (typeof INTERFACES)[number], ...statements: string[]];

async function openSite(t: Test) {
  const node = (await ServiceTrio.start(t)).get(0);
  const { sql, store, datastore, directory } = node;
  const disk = { state: "ok", watermarkBytes: 0 } as const;
  const database = clusterDatabase({
    datastore,
    directory,
    ownKinds: [],
    clock: systemClock,
    disk,
    others: () => [],
  });
  const files = t.testdir();
  const execute = (texts: readonly string[], transaction: boolean) =>
    sql.execute(
      texts.map((text) => statement(text)),
      { transaction, ...TIMEOUT },
    );
  const transact = async (texts: readonly string[]) => {
    const statements = texts.map((text) => statement(text));
    const begin = { kind: "begin", key: crypto.randomUUID(), client: "", isReadOnly: false } as const;
    const { ticket } = await sql.transact({ ...begin, statements }, TIMEOUT);
    return (await sql.transact({ kind: "commit", ticket, session: null }, TIMEOUT)).results;
  };
  const read = async (text: string) => (await runQuery(store, [statement(text)], TIMEOUT))[0];
  const backUp = async (name: string) => {
    await database.backUp(join(files, name), { format: "database", ...CURRENT });
    return join(files, name);
  };
  const empty = await backUp("empty");

  /** Resolves with true if the site accepts the request. */
  async function send([way, ...texts]: Request): Promise<boolean> {
    const ways = {
      each: () => execute(texts, false),
      batch: () => execute(texts, true),
      migration: () =>
        execute(["PRAGMA foreign_keys = OFF", "PRAGMA legacy_alter_table = ON", ...texts], true),
      script: () => execute([texts.join(";")], false),
      transaction: () => transact(texts),
    };
    const results = await ways[way]().catch((error) => (isTrivetError(error) ? null : Promise.reject(error)));
    return results?.every(({ kind }) => kind !== "error") === true;
  }

  /** All that a client can see. A query that fails must fail after the restore too. */
  async function contents() {
    const schema = await read(SCHEMA);
    // VACUUM omits this table if it is of no use.
    const counters = await read("SELECT * FROM sqlite_sequence");
    const seen: unknown[] = [
      schema,
      counters?.kind === "rows" ? counters.values : [],
      await read("PRAGMA user_version"),
    ];
    for (const [type, name] of schema?.kind === "rows" ? schema.values : []) {
      // A backup merges the segments of a full-text index.
      if (!/table|view/.test(`${type}`) || /_(data|idx)$/.test(`${name}`)) continue;
      for (const columns of ["*", "rowid", "hex(a), typeof(a)"])
        seen.push([name, await read(`SELECT ${columns} FROM ${quoteName(`${name}`)}`)]);
      seen.push(await read(`SELECT rowid FROM ${quoteName(`${name}`)}('tea')`));
    }
    return seen;
  }

  async function restore(path: string): Promise<void> {
    await copyFile(path, `${path}-sent`);
    await database.load(`${path}-sent`, LOAD);
  }

  /** Restores both kinds of backup: a file for a person, and the replica's own file, which goes to a repository. */
  async function roundTrip(): Promise<{ before: unknown; after: readonly unknown[] }> {
    const before = await contents();
    const exported = await backUp("exported");
    const raw = join(files, "raw");
    {
      await using _ = await database.openSnapshot(CURRENT);
      await copyFile(join(directory, "app.db"), raw);
    }
    const after = [];
    for (const path of [exported, raw]) {
      await restore(path);
      after.push(await contents());
    }
    await restore(empty);
    return { before, after };
  }
  return { send, roundTrip, backUp, restore, kv: node.kv };
}

const table = fc.constantFrom("p", "c", '"v w"', "f");
const column = fc.constantFrom("a", '"b"', '"left"');
const value = fc.constantFrom(
  "NULL",
  "1",
  "2",
  "'1'",
  "2.5",
  "9e999",
  "-9223372036854775808",
  "'tea'",
  `'{"x":1}'`,
  "x'00ff'",
  "CAST(x'41ff00' AS TEXT)",
  "zeroblob(9000)",
);
const kind = fc.constantFrom(
  "",
  "TEXT",
  "INT",
  "REAL NOT NULL DEFAULT 1",
  "ANY UNIQUE",
  "TEXT COLLATE NOCASE",
  "TEXT DEFAULT 5",
  "INT REFERENCES p",
  "INT REFERENCES p (a) ON DELETE CASCADE",
  "ANY REFERENCES gone",
  "INT CHECK (a <> 2)",
  "INT AS (a * 2) STORED",
  "INT AS (a || 'x')",
  "TEXT AS (a ->> 'x')",
  "TEXT AS (nullif(a, 1)) NOT NULL",
);
const key = fc.constantFrom("a", "a ANY PRIMARY KEY", "a INTEGER PRIMARY KEY AUTOINCREMENT", "a TEXT UNIQUE");

function sql(parts: TemplateStringsArray, ...holes: fc.Arbitrary<string>[]): fc.Arbitrary<string> {
  return fc.tuple(...holes).map((texts) => String.raw(parts, ...texts));
}

const create = sql`CREATE TABLE ${table} (${key}, "b" ${kind}) ${fc.constantFrom("", "", "STRICT", "WITHOUT ROWID")}`;
const insert = sql`INSERT INTO ${table} (a) VALUES (${value})`;
const change = fc.oneof(
  create,
  insert,
  sql`INSERT OR REPLACE INTO ${table} (a, b) VALUES (${value}, ${value})`,
  sql`UPDATE ${table} SET ${column} = ${value}`,
  sql`DELETE FROM ${table} WHERE a = ${value}`,
  sql`DROP TABLE ${table}`,
  sql`DROP TABLE ${table}; ${create}`,
  sql`ALTER TABLE ${table} ADD COLUMN "left" ${kind}`,
  sql`ALTER TABLE ${table} DROP COLUMN ${column}`,
  sql`ALTER TABLE ${table} RENAME COLUMN ${column} TO ${column}`,
  sql`ALTER TABLE ${table} RENAME TO ${fc.oneof(table, fc.constantFrom("total_changes", "'pragma_x'"))}`,
  sql`CREATE ${fc.constantFrom("", "UNIQUE")} INDEX ${fc.constantFrom("i", "j")} ON ${table} (${fc.oneof(column, fc.constant("lower(a)"))})`,
  sql`DROP INDEX ${fc.constantFrom("i", "j")}`,
  sql`CREATE VIEW ${fc.constantFrom("v", "u")} AS SELECT ${column} FROM ${table}`,
  sql`CREATE TRIGGER t AFTER INSERT ON ${table} BEGIN UPDATE ${table} SET ${column} = ${column}; END`,
  sql`CREATE VIRTUAL TABLE ${fc.constantFrom("f", "f", "_trivet")} USING fts5 (a ${fc.constantFrom("", ", b", ", content = p", ", content = ''")})`,
  sql`CREATE VIRTUAL TABLE words USING fts5vocab (${table}, row)`,
  sql`CREATE TABLE ${table} AS SELECT * FROM ${table}`,
  fc.constantFrom("ANALYZE", "PRAGMA user_version = 7", "PRAGMA ignore_check_constraints = ON"),
);
const request = fc
  .tuple(fc.constantFrom(...INTERFACES), fc.array(change, { minLength: 1, maxLength: 2 }))
  .map(([way, texts]): Request => [way, ...texts]);
const history = fc.tuple(
  fc.array(create, { minLength: 4, maxLength: 4 }),
  fc.array(insert, { minLength: 6, maxLength: 6 }),
  fc.array(request, { minLength: 1, maxLength: 80, size: "max" }),
);

const site = await openSite(t);

const ACCEPTED: Record<string, readonly Request[]> = {
  "a view that has lost its column": [
    [
      "batch",
      'CREATE TABLE "shelf"("sku", "left")',
      'CREATE VIEW "short" AS SELECT "sku" FROM "shelf" WHERE "left" < 5',
    ],
    ["batch", 'DROP TABLE "shelf"', 'CREATE TABLE "shelf"("sku", "units")'],
  ],
  "a row without its parent": [
    ["batch", "CREATE TABLE q (a)", "CREATE UNIQUE INDEX j ON q (a)", "CREATE TABLE d (a REFERENCES q (a))"],
    ["batch", "INSERT INTO q VALUES (1)", "INSERT INTO d VALUES (1)", "DROP INDEX j"],
    ["batch", "DROP TABLE q"],
  ],
  "a generated column that cannot be computed": [
    [
      "batch",
      "CREATE TABLE p (a)",
      "INSERT INTO p VALUES ('{')",
      "ALTER TABLE p ADD COLUMN b TEXT AS (a ->> 'x')",
    ],
  ],
};

for (const [name, requests] of Object.entries(ACCEPTED))
  await t.test(`a backup with ${name} restores`, async (t) => {
    for (const each of requests) t.ok(await site.send(each), each.join());
    const { before, after } = await site.roundTrip();
    t.strictSame(after, [before, before]);
  });

await t.test("a site refuses a change after which no backup would restore", async (t) => {
  t.ok(await site.send(["batch", "CREATE TABLE p (a DEFAULT 'pragma_x')"]));
  for (const way of INTERFACES)
    for (const text of [
      "ALTER TABLE p RENAME TO 'pragma_x'",
      "ALTER TABLE p ADD COLUMN b CHECK (b IN (1, 2))",
      "CREATE VIRTUAL TABLE _trivet USING fts5 (a)",
    ])
      t.notOk(await site.send([way, text]), `${way}: ${text}`);
  const { before, after } = await site.roundTrip();
  t.strictSame(after, [before, before]);
});

await t.test("whatever a site accepts, its backups restore equal", async (t) => {
  let accepted = 0;
  const property = fc.asyncProperty(history, async ([tables, rows, requests]) => {
    await site.send(["each", ...tables, ...rows]);
    for (const each of requests) if (await site.send(each)) accepted += 1;
    const { before, after } = await site.roundTrip();
    t.strictSame(after, [before, before]);
  });
  await fc.assert(property, { numRuns: parameter("RUNS", 5), endOnFailure: true });
  t.ok(accepted > 20, `${accepted} requests were accepted`);
});

await t.test(
  "a restore keeps the bound claims, although Kubernetes has not started on this box",
  async (t) => {
    const put = (key: string, value = "") =>
      site.kv.write("put", PUT_REQUEST.encode({ key: Buffer.from(key), value: Buffer.from(value) }), TIMEOUT);
    await put("/old");
    const path = await site.backUp("keys");
    const kept = [
      "namespaces/shop",
      "persistentvolumeclaims/shop/data",
      "persistentvolumes/pvc-1",
      "pods/shop/db-0",
    ];
    for (const key of kept) await put(`/registry/${key}`, "volumeName: pvc-1");
    for (const key of ["persistentvolumeclaims/shop/pending", "pods/other/web"])
      await put(`/registry/${key}`);
    await site.restore(path);
    const found = await site.kv.read({ kind: "kv-range", request: RANGE_REQUEST.encode(ALL_KEYS) }, CURRENT);
    const keys =
      found.kind === "kv-range" &&
      RANGE_RESPONSE.decode(found.response).kvs.map(({ key }) => keyToString(key));
    t.strictSame(keys, ["/old", ...kept.map((key) => `/registry/${key}`)]);
  },
);
