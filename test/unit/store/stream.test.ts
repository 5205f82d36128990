import { readFile } from "node:fs/promises";
import { join } from "node:path";
import { t } from "tap";
import { STREAM_AGE_MS } from "../../../agent/core/store/data/limits.ts";
import type { SqlValue } from "../../../agent/core/store/data/types.ts";
import { load } from "./load-database.ts";
import { commandEntry, type StoreNode, sqlCommand, timeOf } from "./store-node.ts";
import { capturing, messagesOf, streamEntry } from "./stream-node.ts";

const SALE = "CREATE TABLE Sale (id INTEGER PRIMARY KEY, what)";
const RESET = '{"op":"reset"}';

/** Runs the statements as one command, and returns the payloads of its messages. */
async function payloadsOf(node: StoreNode, ...statements: readonly string[]): Promise<readonly string[]> {
  const { revision } = node.store.stream;
  await node.execute(statements);
  return (await messagesOf(node, revision)).map(({ payload }) => payload);
}

function insertMany(count: number, what = "'tea'"): string {
  return `WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ${count}) INSERT INTO sale (what) SELECT ${what} FROM n`;
}

t.test("a change becomes a message", async (t) => {
  const node = await capturing(t, [SALE], "sale");
  t.match(await node.executeOne("INSERT INTO sale VALUES (70, 'tea'), (7, 'tea')"), {
    lastInsertId: 7,
    rowsAffected: 2,
  });
  t.match(await messagesOf(node), [
    { id: 1, atMs: timeOf(2), topic: "$rows/Sale", payload: RESET },
    { id: 2, atMs: timeOf(3), payload: '{"op":"insert","key":{"id":70},"row":{"id":70,"what":"tea"}}' },
  ]);
  t.strictSame(
    await payloadsOf(node, "UPDATE sale SET id = 8 WHERE id = 7", "DELETE FROM sale WHERE id = 8"),
    ['{"op":"update","key":{"id":7},"row":{"id":8,"what":"tea"}}', '{"op":"delete","key":{"id":8}}'],
  );
  const values = {
    "9223372036854775807": "9223372036854775807",
    "x'ff00'": '{"hex":"FF00"}',
    "json('[1]')": '"[1]"',
    "char(0)": '"\\u0000"',
  };
  for (const [sql, json] of Object.entries(values))
    t.strictSame(await payloadsOf(node, `REPLACE INTO sale VALUES (1, ${sql})`), [
      `{"op":"insert","key":{"id":1},"row":{"id":1,"what":${json}}}`,
    ]);
  t.strictSame(await payloadsOf(node, "INSERT INTO sale VALUES (2, zeroblob(9000000))"), [
    '{"op":"insert","key":{"id":2},"row":{"id":2},"truncated":true}',
  ]);
  t.strictSame(
    await payloadsOf(node, "INSERT INTO sale VALUES (3, 1), (3, 2)"),
    [],
    "a failed statement leaves no message",
  );
});

t.test("a reset says that rows have changed without messages", async (t) => {
  const node = await capturing(
    t,
    [SALE, "CREATE TABLE item (id INTEGER PRIMARY KEY, sale REFERENCES sale ON DELETE CASCADE)"],
    "sale",
    "item",
  );
  await node.execute(["INSERT INTO sale VALUES (1, 'tea')", "INSERT INTO item VALUES (5, 1)"]);
  const harmless = [
    "CREATE INDEX by_what ON sale (what)",
    "CREATE TABLE other (a)",
    "ALTER TABLE other ADD b",
    "ALTER TABLE sale DROP missing",
  ];
  t.strictSame(await payloadsOf(node, ...harmless), []);
  t.strictSame(await payloadsOf(node, "ALTER TABLE sale ADD cents"), [RESET]);

  const path = join(t.testdir(), "backup.db");
  await node.store.backUp(path, { format: "database", leaveBytes: 0 });
  t.notMatch(await readFile(path, "latin1"), /_trivet_|\$rows/, "a backup has neither triggers nor messages");
  t.strictSame(await payloadsOf(node, "DROP TABLE sale"), ['{"op":"delete","key":{"id":5}}', RESET]);
  t.strictSame(
    [...node.store.schema.captured],
    [
      ["item", "$rows/item"],
      ["sale", null],
    ],
  );
  await node.execute(["DROP TABLE item", "DROP TABLE other"]);
  for (const isAdded of [true, false]) {
    const { revision } = node.store.stream;
    t.match(await load(node, path, isAdded), [{ kind: "changed" }]);
    await node.execute(["DELETE FROM item"]);
    await node.reopen();
    t.strictSame(
      (await messagesOf(node, revision)).map(({ payload }) => payload),
      [RESET, RESET, '{"op":"delete","key":{"id":5}}'],
    );
  }
});

t.test("only an ordinary table with a key can be captured", async (t) => {
  const wide = `CREATE TABLE wide (id INTEGER PRIMARY KEY, ${Array.from({ length: 400 }, (_, nth) => `c${nth}`)})`;
  const odd = `CREATE TABLE "it's a/b" ("x""y" PRIMARY KEY)`;
  const schema = [
    odd,
    wide,
    "CREATE TABLE heap (a)",
    "CREATE VIEW v AS SELECT 1",
    "CREATE VIRTUAL TABLE text USING fts5 (a)",
  ];
  const node = await capturing(t, schema, "it's a/b");
  for (const table of [
    "missing",
    "wide",
    "heap",
    "v",
    "text",
    "text_data",
    "_trivet_stream",
    "sqlite_schema",
  ])
    t.match(
      await node.applyNext(streamEntry({ kind: "capture", table, isOn: true })),
      [{ code: "not-capturable" }],
      table,
    );
  await node.reopen();
  t.strictSame([...node.store.schema.captured], [["it's a/b", "$rows/it's a%2Fb"]]);
  await node.execute([`INSERT INTO "it's a/b" VALUES (1)`]);
  t.match((await messagesOf(node)).at(-1), { id: 2, topic: "$rows/it's a%2Fb" });
  t.strictSame(await node.rows("SELECT name FROM sqlite_temp_schema"), [], "the triggers are hidden");

  await node.applyNext(streamEntry({ kind: "configure", tables: ["later"], limitBytes: 2 ** 20 }));
  t.strictSame(
    await payloadsOf(node, `INSERT INTO "it's a/b" VALUES (2)`),
    [],
    "the setting replaces the list",
  );
  t.strictSame(
    await payloadsOf(node, "CREATE TABLE later (id PRIMARY KEY)"),
    [RESET],
    "the setting may name a future table",
  );
});

t.test("the widest table that can be captured works", async (t) => {
  const names = Array.from({ length: 400 }, (_, nth) => `c${nth}`);
  const node = await capturing(
    t,
    [`CREATE TABLE t (${names}, PRIMARY KEY (${names.slice(0, 16)}), UNIQUE (${names}))`],
    "t",
  );
  const payloads = await payloadsOf(
    node,
    `INSERT INTO t VALUES (${names.map(() => 1)})`,
    "UPDATE t SET c0 = 2",
    "DELETE FROM t",
  );
  t.strictSame(
    payloads.map((each) => JSON.parse(each).op),
    ["insert", "update", "delete"],
  );
});

t.test("a table that is rebuilt in one request sends only resets", async (t) => {
  const node = await capturing(t, [SALE, insertMany(3)], "sale");
  const rebuild = [
    "CREATE TABLE copy AS SELECT * FROM sale",
    "DROP TABLE sale",
    SALE,
    "INSERT INTO sale SELECT * FROM copy",
  ];
  t.strictSame(await payloadsOf(node, ...rebuild), [RESET, RESET]);
  t.equal((await payloadsOf(node, insertMany(1))).length, 1);
});

t.test("unusual schemas are captured correctly", async (t) => {
  const cases: Record<string, readonly [schema: readonly string[], write: string, wanted: string]> = {
    "a generated unique column": [
      [
        "CREATE TABLE old (id INTEGER PRIMARY KEY, a, b, g AS (a || b) UNIQUE)",
        "INSERT INTO old VALUES (1, 'a', 'z'), (2, 'b', 'z')",
      ],
      "UPDATE OR REPLACE old SET a = 'a', id = 9 WHERE id = 2",
      "update 2, delete 1",
    ],
    "a default that conflicts": [
      [
        "CREATE TABLE old (id INTEGER PRIMARY KEY, a NOT NULL DEFAULT 'x' UNIQUE)",
        "INSERT INTO old (id) VALUES (1)",
      ],
      "REPLACE INTO old VALUES (2, NULL)",
      "insert 2, delete 1",
    ],
    "an indexed expression that can fail": [
      [
        "CREATE TABLE old (id INTEGER PRIMARY KEY, doc)",
        "CREATE UNIQUE INDEX u ON old (doc ->> 'id') WHERE json_valid(doc)",
        "CREATE TRIGGER u AFTER DELETE ON old BEGIN SELECT 1; END",
        `INSERT INTO old VALUES (1, '{"id": 1}')`,
      ],
      `REPLACE INTO old VALUES (2, 'plain'), (3, '{"id":1}')`,
      "insert 2, insert 3, delete 1",
    ],
    "a cascade that puts the row back": [
      [
        "CREATE TABLE old (id INTEGER PRIMARY KEY)",
        "CREATE TABLE child (id REFERENCES old ON DELETE CASCADE)",
        "CREATE TRIGGER back AFTER DELETE ON child BEGIN INSERT INTO old VALUES (1); END",
        "INSERT INTO old VALUES (1)",
        "INSERT INTO child VALUES (1)",
      ],
      "DELETE FROM old WHERE id = 1",
      "insert 1",
    ],
  };
  for (const [name, [schema, write, wanted]] of Object.entries(cases)) {
    const payloads = await payloadsOf(await capturing(t, schema, "old"), write);
    t.equal(
      payloads
        .map((each) => JSON.parse(each))
        .map(({ op, key }) => `${op} ${key.id}`)
        .join(", "),
      wanted,
      name,
    );
  }
});

t.test("a table is resent in pieces, in the order of its key", async (t) => {
  const ids = Array.from({ length: 6_000 }, (_, nth) => nth + 1);
  const pair = "CREATE TABLE pair (id, what, PRIMARY KEY (what COLLATE NOCASE, id DESC)) WITHOUT ROWID";
  const fill = "INSERT INTO pair SELECT id, iif(id % 2, 'a', 'B') FROM sale";
  const node = await capturing(t, [SALE, insertMany(ids.length), pair, fill], "sale", "pair");
  const orders = { SALE: ids, pair: [1, 0].flatMap((rest) => ids.filter((id) => id % 2 === rest).reverse()) };
  for (const [table, wanted] of Object.entries(orders)) {
    const [counts, { revision }] = [[] as SqlValue[], node.store.stream];
    for (let after: readonly SqlValue[] = []; counts.at(-1) !== 0; ) {
      const [result] = await node.applyNext(streamEntry({ kind: "resend", table, after }));
      const [count = 0, ...next] = result?.kind === "rows" ? (result.values[0] ?? []) : [];
      counts.push(count);
      after = next;
    }
    t.ok(counts.length > 2, `${counts}`);
    t.equal(
      (await messagesOf(node, revision + 1)).map(({ payload }) => JSON.parse(payload).key.id).join(),
      wanted.join(),
    );
  }
});

t.test("on a full disk, the messages about a DELETE do not forbid it", async (t) => {
  const node = await capturing(t, [SALE, insertMany(3_000)], "sale");
  await t.resolves(node.dryRun(["DELETE FROM sale WHERE id % 3 = 0"], { mayGrow: false }));
  await t.rejects(node.dryRun(["UPDATE sale SET what = 'pie'"], { mayGrow: false }), { code: "disk-full" });
});

t.test("the stream is trimmed by size and by age", async (t) => {
  const node = await capturing(t, [SALE], "sale");
  const limitBytes = 2 ** 20;
  await node.applyNext(streamEntry({ kind: "configure", tables: null, limitBytes }));
  for (const sql of [
    insertMany(9_000),
    insertMany(9_000),
    insertMany(40, "zeroblob(30000)"),
    insertMany(3_000),
  ]) {
    t.match(await node.execute([sql]), [{ kind: "changed" }], "a full stream refuses no write");
    const messages = await messagesOf(node);
    const bytes = messages.reduce((sum, { topic, payload }) => sum + topic.length + payload.length + 20, 0);
    t.strictSame(node.store.stream, {
      revision: messages.at(-1)?.id,
      compactedRevision: messages[0]?.id,
      bytes,
      limitBytes,
    });
    t.ok(bytes <= limitBytes && bytes > limitBytes / 2, `${bytes} bytes`);
  }

  const { stream } = node.store;
  const writeAfter = (ms: number) =>
    node.applyNext((index) => commandEntry(index, { ...sqlCommand(index, []), timeMs: timeOf(index) + ms }));
  await writeAfter(STREAM_AGE_MS - 60_000);
  await node.reopen();
  t.strictSame(node.store.stream, stream, "nothing goes within the hour");
  await node.applyNext(streamEntry({ kind: "capture", table: "sale", isOn: false }));
  await writeAfter(2 * STREAM_AGE_MS);
  t.ok(
    node.store.stream.bytes < stream.bytes && node.store.stream.bytes > stream.bytes / 2,
    "one write trims only a batch",
  );
  for (let nth = 0; nth < 20; nth++) await writeAfter(2 * STREAM_AGE_MS);
  t.strictSame(
    (await messagesOf(node)).map(({ id }) => id),
    [stream.revision],
    "the newest stays, so its id is not used again",
  );
});
