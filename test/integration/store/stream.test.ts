import { readFile } from "node:fs/promises";
import { join } from "node:path";
import { t } from "tap";
import { STREAM_AGE_MS, STREAM_LIMITS } from "../../../agent/core/store/data/limits.ts";
import { load } from "../../harness/store/load-database.ts";
import { batchOf, commandEntry, StoreNode, sqlWrite, timeOf } from "../../harness/store/store-node.ts";
import { capturing, messagesOf, scan, streamEntry } from "../../harness/store/stream-node.ts";
import { DEADLINE_MS } from "../../harness/until.ts";

const SALE = "CREATE TABLE Sale (id INTEGER PRIMARY KEY, what)";
const RESET =
  '{"op":"reset","columns":[{"name":"id","type":"INTEGER"},{"name":"what","type":""}],"key":["id"]}';
const DROPPED = '{"op":"reset","columns":[],"key":[]}';

/** Runs the statements as one command, and returns the payloads of its messages. */
async function payloadsOf(node: StoreNode, ...statements: readonly string[]): Promise<readonly string[]> {
  const { revision } = node.store.stream;
  await node.execute(statements);
  return (await messagesOf(node, revision)).map(({ payload }) => payload);
}

function progressOf({ store }: StoreNode) {
  return store.readState({ kind: "progress" }, { timeoutMs: DEADLINE_MS });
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
    "CAST(x'220aff' AS TEXT)": '{"hex":"220AFF"}',
  };
  await node.execute(["INSERT INTO sale VALUES (1, 'tea')"]);
  for (const [sql, json] of Object.entries(values))
    t.strictSame(await payloadsOf(node, `REPLACE INTO sale VALUES (1, ${sql})`), [
      `{"op":"update","key":{"id":1},"row":{"id":1,"what":${json}}}`,
    ]);
  t.strictSame(await payloadsOf(node, "INSERT INTO sale VALUES (2, zeroblob(9000000))"), [
    '{"op":"insert","key":{"id":2},"row":{"id":2,"what":{"omitted":9000000}}}',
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
  t.strictSame(await payloadsOf(node, "ALTER TABLE sale ADD cents INT DEFAULT '5'"), [
    '{"op":"add column","column":{"name":"cents","type":"INT"},"value":5}',
  ]);
  t.match(await payloadsOf(node, "ALTER TABLE sale ADD twice AS (2 * cents)"), [/^{"op":"reset".*"twice"/]);
  t.strictSame(
    (await payloadsOf(node, "ALTER TABLE sale DROP twice", "ALTER TABLE sale DROP cents")).slice(1),
    [RESET.replace(/}$/, ',"dropped":["twice","cents"]}')],
  );

  const path = join(t.testdir(), "backup.db");
  await node.store.backUp(path, { format: "database", leaveBytes: 0 });
  t.notMatch(
    await readFile(path, "latin1"),
    /_trivet_(?!origin)|\$rows/,
    "a backup has neither triggers nor messages",
  );
  t.strictSame(await payloadsOf(node, "DROP TABLE sale"), ['{"op":"delete","key":{"id":5}}', DROPPED]);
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
      (await messagesOf(node, revision)).map(({ payload }) => JSON.parse(payload).op),
      ["reset", "reset", "delete"],
    );
  }
});

t.test(
  "a reset has the table's foreign keys, and ids that identify its columns through migrations",
  async (t) => {
    const node = await capturing(t, ["CREATE TABLE line (id INTEGER PRIMARY KEY, a, b)"], "line");
    const last = async (...statements: readonly string[]) =>
      JSON.parse((await payloadsOf(node, ...statements)).at(-1) ?? "");
    t.match(await last("ALTER TABLE line RENAME a TO C"), { columns: { 1: { name: "C", id: "a" } } });
    t.strictSame((await last("ALTER TABLE line ADD a")).column, { name: "a", type: "", id: "a_2" });
    t.match(await last("ALTER TABLE line DROP b", "ALTER TABLE line ADD b"), {
      column: { id: "b_2", replaces: "b" },
    });
    t.match(await last("ALTER TABLE line ADD sale REFERENCES sale"), {
      op: "reset",
      dropped: ["b"],
      references: [{ columns: ["sale"], table: "sale", to: { length: 0 } }],
    });
    await node.execute([SALE]);
    t.match(await last("ALTER TABLE sale RENAME TO bill"), { references: [{ table: "bill" }] });
  },
);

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

  await node.applyNext(
    streamEntry({ kind: "configure", tables: ["later"], ...STREAM_LIMITS, limitBytes: 2 ** 20 }),
  );
  t.strictSame(
    await payloadsOf(node, `INSERT INTO "it's a/b" VALUES (2)`),
    [],
    "the setting replaces the list",
  );
  t.strictSame(
    await payloadsOf(node, "CREATE TABLE later (id INTEGER PRIMARY KEY, what)"),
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
  t.strictSame(await payloadsOf(node, ...rebuild), [DROPPED, RESET]);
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

t.test("a snapshot reads a table in steps, in the order of its key", async (t) => {
  const ids = Array.from({ length: 6_000 }, (_, nth) => nth + 1);
  const pair = "CREATE TABLE pair (id, what, PRIMARY KEY (what COLLATE NOCASE, id DESC)) WITHOUT ROWID";
  // Text that is not UTF-8 must survive as a cursor.
  const fill =
    "INSERT INTO pair SELECT id, iif(id % 3, iif(id % 3 = 1, 'a', 'B'), CAST(x'80' AS TEXT)) FROM sale";
  const node = await capturing(t, [SALE, insertMany(ids.length), pair, fill], "sale", "pair");
  const orders = {
    SALE: ids,
    pair: [1, 2, 0].flatMap((rest) => ids.filter((id) => id % 3 === rest).reverse()),
  };
  for (const [nth, [table, wanted]] of Object.entries(orders).entries()) {
    const { revision } = node.store.stream;
    t.ok((await scan(node, table)) > 1);
    const payloads = (await messagesOf(node, revision)).map(({ payload }) => JSON.parse(payload));
    t.strictSame(payloads.pop(), { op: "complete", since: nth + 1, rows: ids.length });
    t.equal(payloads.map(({ key }) => key.id).join(), wanted.join());
  }
  t.strictSame((await progressOf(node)).scanned, []);
});

t.test("a backup records its position, and a restore or a recovery begins a timeline", async (t) => {
  const found = async (member: string): Promise<StoreNode> => {
    const node = await StoreNode.create();
    t.teardown(() => node.remove());
    await node.applyNext((index) => ({ index, term: 1, command: null, configuration: Buffer.from(member) }));
    return node;
  };
  const node = await found("a");
  const blank = await found("b");
  const path = join(t.testdir(), "backup.db");
  await node.execute([SALE]);
  await node.store.backUp(`${path}-early`, { format: "database", leaveBytes: 0 });
  await node.applyNext(streamEntry({ kind: "capture", table: "sale", isOn: true }));
  await node.execute([insertMany(2)]);
  await node.store.backUp(path, { format: "database", leaveBytes: 0 });
  await node.execute([insertMany(2)]);
  await load(node, path);
  await node.applyNext(streamEntry({ kind: "fork", member: "a" }));
  await load(node, `${path}-early`);
  await node.reopen();
  const { timelines, scanned } = await progressOf(node);
  const [first, second] = timelines.map(({ id }) => id);
  t.strictSame(
    timelines.map(({ after, ancestors }) => [after, ancestors]),
    [
      [0, []],
      [5, [{ timeline: first, id: 3 }]],
      [
        6,
        [
          { timeline: first, id: 3 },
          { timeline: second, id: 6 },
        ],
      ],
      [7, null],
    ],
  );
  t.strictSame(scanned, ["sale"]);

  await load(blank, path);
  const rebuilt = (await progressOf(blank)).timelines;
  t.strictSame(rebuilt.at(-1)?.ancestors, [{ timeline: first, id: 3 }]);
  t.equal(new Set([...timelines, ...rebuilt].map(({ id }) => id)).size, 6);
  t.equal((await payloadsOf(blank, insertMany(1))).length, 1, "the backup's tables are captured at once");
});

t.test("on a full disk, the messages about a DELETE do not forbid it", async (t) => {
  const node = await capturing(t, [SALE, insertMany(3_000)], "sale");
  await t.resolves(node.dryRun(["DELETE FROM sale WHERE id % 3 = 0"], { mayGrow: false }));
  await t.rejects(node.dryRun(["UPDATE sale SET what = 'pie'"], { mayGrow: false }), { code: "disk-full" });
});

t.test("the stream is trimmed by size and by age", async (t) => {
  const node = await capturing(t, [SALE], "sale");
  const limitBytes = 2 ** 20;
  await node.applyNext(streamEntry({ kind: "configure", tables: null, ...STREAM_LIMITS, limitBytes }));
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
      ...STREAM_LIMITS,
      unsentBytes: 0,
      outboxBytes: 0,
      revision: messages.at(-1)?.id,
      compactedRevision: messages[0]?.id,
      bytes,
      limitBytes,
    });
    t.ok(bytes <= limitBytes && bytes > limitBytes / 2, `${bytes} bytes`);
  }

  const { stream } = node.store;
  const writeAfter = (ms: number) =>
    node.applyNext((index) => commandEntry(index, batchOf(index, [sqlWrite([])], timeOf(index) + ms)));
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
