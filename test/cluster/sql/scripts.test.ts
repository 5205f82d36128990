import { once } from "node:events";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { t } from "tap";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { fc } from "../../harness/fast-check.ts";
import { operate } from "../../harness/key-cluster.ts";
import { parameter } from "../../harness/parameter.ts";
import { RELEASED_BUNDLE } from "../../harness/programs.ts";
import { runTrivet, startTrivet } from "../../harness/run-trivet.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

/** Tests `trivet sql` with scripts. `life/requests.ts` has the migrations of ORMs, and `storage/whole-database` the large dumps. */

const ROWS = 60_000;

const cluster = await TestCluster.start(3);
t.teardown(() => cluster.end());
const [first] = cluster.agents as [AgentProcess];

function run(lines: readonly string[], agent = first, mode = "raw-csv") {
  return runTrivet(["sql", "--api", agent.url, "--mode", mode], { input: lines.join("\n") });
}

async function selectOne(sql: string, agent = first): Promise<unknown> {
  return (await agent.query(sql, "linearizable")).results?.[0]?.values?.[0]?.[0];
}

await t.test("the statements before an error stay applied, and the error has its line", async (t) => {
  const inserts = [1, 2, 3, 2, 4].map((id) => `INSERT INTO sale VALUES (${id});`);
  t.match(await run(["CREATE TABLE sale (id INTEGER PRIMARY KEY);", ...inserts], first, "table"), {
    code: 1,
    stdout: /^ok\n(1 row affected\n){3}$/,
    stderr: /^trivet: Near line 5: UNIQUE constraint failed: sale.id\n.*remain applied/,
  });
  t.equal(await selectOne("SELECT group_concat(id) FROM sale"), "1,2,3");
});

await t.test("a script has one connection, with its rowid, its PRAGMAs and its savepoints", async (t) => {
  const { stdout, stderr } = await run([
    "CREATE TABLE line (sale REFERENCES sale, cents CHECK (cents > 0));",
    "INSERT INTO sale VALUES (7);",
    "PRAGMA ignore_check_constraints = ON;",
    "INSERT INTO line VALUES (last_insert_rowid(), -2.0), (1, 3);",
    "SELECT changes(), * FROM line;",
    "BEGIN; DELETE FROM line; SELECT count(*) AS n FROM line; ROLLBACK;",
    "BEGIN; INSERT INTO sale VALUES (8); SAVEPOINT a; DELETE FROM line; ROLLBACK TO a; COMMIT;",
    "SAVEPOINT b; INSERT INTO sale VALUES (9); RELEASE b;",
    "SELECT (SELECT sum(id) FROM sale) AS n, count(*) AS m FROM line;",
  ]);
  t.equal(stdout, "changes(),sale,cents\n2,7,-2.0\n2,1,3\nn\n0\nn,m\n30,2\n");
  t.equal(stderr, "ROLLBACK: the transaction was not applied.\n");
});

await t.test("the last rowid may be 0, and a table without rowids leaves it as it is", async (t) => {
  const steps = [
    "INSERT INTO tag VALUES (5); INSERT INTO link VALUES (random()); SELECT last_insert_rowid() AS n;",
    "INSERT INTO tag VALUES (0); SELECT last_insert_rowid() AS n; DELETE FROM tag;",
  ];
  const tables =
    "CREATE TABLE tag (id INTEGER PRIMARY KEY); CREATE TABLE link (a PRIMARY KEY) WITHOUT ROWID;";
  t.match(await run([tables, ...steps, "BEGIN;", ...steps, "COMMIT;"]), {
    code: 0,
    stdout: /^(n\n5\nn\n0\n){2}$/,
  });
});

await t.test("while foreign keys are off, several transactions commit as one", async (t) => {
  const script = (parent: number) => [
    "PRAGMA foreign_keys = OFF;",
    "BEGIN; INSERT INTO line VALUES (20, 1); COMMIT;",
    // What follows arrives in a later read.
    `-- ${"x".repeat(200_000)}`,
    "BEGIN; DELETE FROM sale; ROLLBACK;",
    `INSERT INTO sale VALUES (${parent});`,
    "PRAGMA foreign_keys = ON;",
  ];
  t.match(await run(script(21)), { code: 1, stderr: /rolled back.*missing row in sale/ });
  t.equal(await selectOne("SELECT max(id) FROM sale"), 9);
  t.match(await run(script(20)), { code: 0 });
  t.equal(await selectOne("SELECT count(*) FROM sale"), 7);
});

await t.test("an error says that writes remain only if a ROLLBACK has left some", async (t) => {
  const undone = "BEGIN; INSERT INTO sale VALUES (31); ROLLBACK;";
  const end = ["PRAGMA foreign_keys = ON;", "SELECT * FROM nowhere;"];
  for (const [lines, sum] of [
    [[undone], null],
    [["PRAGMA foreign_keys = OFF;", undone], null],
    [["PRAGMA foreign_keys = OFF;", undone, undone], null],
    [["PRAGMA foreign_keys = OFF;", "BEGIN; INSERT INTO sale VALUES (30); COMMIT;", undone], 30],
    [["PRAGMA foreign_keys = OFF;", undone, "INSERT INTO sale VALUES (32);"], 32],
  ] as const) {
    const { stderr } = await run([...lines, ...end]);
    t.match(stderr, /no such table: nowhere/);
    t.equal(await selectOne("SELECT sum(id) FROM sale WHERE id >= 30"), sum);
    t.equal(stderr.includes("remain applied"), sum !== null, lines.join(" "));
    await first.execute(["DELETE FROM sale WHERE id >= 30"]);
  }
});

await t.test("whatever a site holds, its own dump loads back", async (t) => {
  const alone = await TestCluster.start(1, ["--upgrade-delay", "0"]);
  t.teardown(() => alone.end());
  const [site] = alone.agents as [AgentProcess];
  await until("the new format", DEADLINE_MS, async () => site.lines.join().match(/Upgraded the data format/));
  const empty = join(alone.directory, "empty.db");
  await operate(site, "backup", "create", empty);
  const dump = () => runTrivet(["backup", "create", "--sql", "-", "--api", site.url]);
  const fill = async (statements: readonly string[]) => {
    await operate(site, "restore", empty, "--no-backup");
    for (const sql of statements) t.equal((await site.execute([sql])).results?.at(-1)?.error, undefined, sql);
  };
  const parent = [
    "CREATE TABLE q (a)",
    "CREATE UNIQUE INDEX j ON q (a)",
    "CREATE TABLE d (a REFERENCES q (a))",
  ];
  const uncheckable = [...parent, "INSERT INTO q VALUES (1)", "INSERT INTO d VALUES (1)", "DROP INDEX j"];
  /** The statements, and then a query. */
  const cases: Record<string, readonly string[]> = {
    "a view that has lost its column": [
      'CREATE TABLE "shelf"("sku", "left")',
      'CREATE VIEW "short" AS SELECT "sku" FROM "shelf" WHERE "left" < 5',
      'DROP TABLE "shelf"',
      "CREATE TABLE shelf (sku, units)",
      "SELECT sql FROM sqlite_schema ORDER BY name",
    ],
    "a key that cannot be checked": [...uncheckable, "SELECT * FROM d"],
    "a row without its parent": [
      ...uncheckable,
      "DROP TABLE q",
      "PRAGMA user_version = 3",
      "SELECT * FROM d, pragma_user_version",
    ],
    "a row that fails its CHECK": [
      "CREATE TABLE p (a CHECK (a > 0))",
      "PRAGMA ignore_check_constraints = ON; INSERT INTO p VALUES (0)",
      "SELECT * FROM p",
    ],
    "reserved names as text, and a comment at a statement's end": [
      "CREATE TABLE p (a)",
      "INSERT INTO p SELECT substr(column1, 2) FROM (VALUES (' _Trivet_x'), (' dbstat'), (' sqlite_stat1'))",
      "CREATE VIEW v AS SELECT * FROM p -- all",
      "CREATE INDEX i ON p (a) WHERE a > 1 -- some",
      "SELECT * FROM v",
    ],
    "full-text indexes without a content of their own": [
      "CREATE VIEW v AS SELECT 5 AS id, 'black tea' AS a",
      "CREATE VIRTUAL TABLE e USING fts5 (a, content = v, content_rowid = id)",
      "CREATE VIRTUAL TABLE f USING fts5 (a, content = '')",
      "INSERT INTO e (e) VALUES ('rebuild')",
      "INSERT INTO f (rowid, a) VALUES (7, 'green tea')",
      "SELECT e.rowid, f.rowid FROM e('tea'), f('tea')",
    ],
    "a schema's version, and more than one request takes": [
      "CREATE TABLE p AS SELECT zeroblob(400000) AS a FROM (VALUES (1), (2), (3), (4))",
      "PRAGMA user_version = 7",
      "SELECT count(*), user_version FROM p, pragma_user_version",
    ],
  };
  for (const [name, statements] of Object.entries(cases)) {
    await fill(statements.slice(0, -1));
    const read = () => site.rows(statements.at(-1) ?? "");
    const before = await read();
    t.not(before.length, 0);
    const { stdout } = await dump();
    await fill([]);
    const { code, stderr } = await run([stdout], site);
    t.strictSame([code, stderr, code === 0 && (await read())], [0, "", before], name);
  }
  await fill([
    "CREATE TABLE p (a)",
    "INSERT INTO p VALUES ('{')",
    "ALTER TABLE p ADD COLUMN b AS (a ->> 'x')",
  ]);
  t.match(await dump(), { code: 1, stderr: /No SQL can recreate the rows of p.*without --sql/ });
});

await t.test("a dump loads as Python writes it, and with more statements than a request takes", async (t) => {
  const { code, stderr } = await run([
    "BEGIN TRANSACTION;",
    "CREATE TABLE book (shelf REFERENCES shelf);",
    ...Array.from({ length: 5_000 }, () => `INSERT INTO "book" VALUES(1);`),
    "CREATE TABLE shelf (id INTEGER PRIMARY KEY);",
    `INSERT INTO "shelf" VALUES(1);`,
    "ANALYZE sqlite_master;",
    "INSERT INTO sqlite_stat1 VALUES('book',NULL,'5000');",
    `DELETE FROM "sqlite_sequence";`,
    "COMMIT;",
    "INSERT INTO book VALUES (2);",
  ]);
  t.equal(code, 1);
  t.match(stderr, /^Skipped the dump's query planner statistics[^\n]*\ntrivet: Near line 5009: FOREIGN KEY/);
  t.equal(await selectOne("SELECT count(*) FROM book"), 5_000);
});

await t.test("foreign keys are on again after a dump that has too many tokens for one request", async (t) => {
  const row = `INSERT INTO page VALUES (NULL, ${Array(100).fill(0).join("+")});`;
  const dump = [
    "BEGIN;",
    "CREATE TABLE page (shelf REFERENCES shelf, n);",
    ...Array(2_000).fill(row),
    "COMMIT;",
  ];
  t.match(await run([...dump, "PRAGMA foreign_keys;"]), { code: 0, stdout: "foreign_keys\n1\n" });
});

await t.test("a dump loads even if its INSERTs cannot be joined", async (t) => {
  const rows = Array(2_500).fill("INSERT INTO odd VALUES (1); INSERT OR IGNORE INTO even VALUES (2);");
  t.match(await run(["BEGIN; CREATE TABLE odd (a); CREATE TABLE even (a);", ...rows, "COMMIT;"]), {
    code: 0,
  });
  t.equal(await selectOne("SELECT (SELECT count(*) FROM odd) + (SELECT count(*) FROM even)"), 5_000);
});

await t.test("a script that is wrong as a whole changes nothing", async (t) => {
  const large = `INSERT INTO big VALUES ('${"x".repeat(1_200_000)}');`;
  const wrong: readonly (readonly [readonly string[], RegExp])[] = [
    [["BEGIN;", "DELETE FROM book;"], /ended without COMMIT/],
    [["SAVEPOINT a;", "DELETE FROM book;"], /ended without COMMIT/],
    [["BEGIN;", "DELETE FROM book;", "BEGIN;"], /line 3: BEGIN is not allowed inside/],
    [["COMMIT;"], /no transaction is active/],
    [["ROLLBACK;"], /no transaction is active/],
    [["BEGIN;", "DELETE FROM book;", "PRAGMA writable_schema=ON;"], /FTS5.*\n.*`trivet restore old.db`/],
    [["BEGIN;", "CREATE TABLE big (a);", large, large, "ROLLBACK;"], /not applied.*corrupt/],
    [["PRAGMA foreign_keys=OFF;", "DELETE FROM book;", "COMMIT;"], /line 3: cannot commit/],
    ...["DROP TABLE IF EXISTS Book;", "SELECT 1;"].map(
      (sql) =>
        [
          ["BEGIN;", sql, "CREATE TABLE big (a);", large, large, "COMMIT;"],
          /line 2: .*outside of it/,
        ] as const,
    ),
    [
      [
        "BEGIN;",
        ...Array(5_000).fill("INSERT INTO book VALUES (1);"),
        "INSERT INTO book VALUES (2);",
        "COMMIT;",
      ],
      /Near lines 2 to 5003: .*FOREIGN KEY/,
    ],
  ];
  for (const [lines, stderr] of wrong) t.match(await run(lines), { code: 1, stderr }, String(stderr));
  t.equal(await selectOne("SELECT count(*) FROM book"), 5_000);
});

await t.test("a site that runs the last release still takes scripts", async (t) => {
  const old = await TestCluster.start(1, [], { bundle: RELEASED_BUNDLE });
  t.teardown(() => old.end());
  const script = [
    "CREATE TABLE till (id INTEGER PRIMARY KEY); CREATE TABLE sale (till REFERENCES till ON DELETE CASCADE);",
    "INSERT INTO till VALUES (1); INSERT INTO sale VALUES (1); INSERT INTO sale VALUES (1);",
    "CREATE TABLE next (id INTEGER PRIMARY KEY, photo); INSERT INTO next SELECT id, x'6162' FROM till;",
    "DROP TABLE till; ALTER TABLE next RENAME TO till;",
    "SELECT photo FROM sale JOIN till ON id = till;",
  ];
  t.strictSame(await run(script, old.agents[0]), { code: 0, stdout: "photo\nYWI=\nYWI=\n", stderr: "" });
});

await t.test("whenever the leader is killed, each row is inserted once, or its line is named", async (t) => {
  const input = Array.from({ length: ROWS }, (_, nth) => `INSERT INTO sold VALUES (${nth + 1});\n`).join("");
  const moments = await fc.sample(fc.noBias(fc.integer({ min: 1, max: 0.8 * ROWS })), {
    numRuns: parameter("KILLS", 3),
  });
  for (const [round, moment] of moments.entries()) {
    const leader = await cluster.untilLed();
    const followers = cluster.agents.filter((agent) => agent !== leader);
    await leader.execute(["DROP TABLE IF EXISTS sold", "CREATE TABLE sold (line)"]);
    // Only the last of these has nobody to ask what became of its write.
    const asked = [followers, [leader, ...followers], [leader]][round % 3] ?? [];
    const command = startTrivet(["sql", ...asked.flatMap(({ url }) => ["--api", url])], {
      timeoutMs: 2 * DEADLINE_MS,
    });
    command.stdin.on("error", () => undefined).end(input);
    let reported = 0;
    command.stdout.on("data", (bytes: Buffer) => {
      reported += bytes.toString().split("\n").length - 1;
    });
    const ended = Promise.all([text(command.stderr), once(command, "close")]);
    await until("the moment", DEADLINE_MS, async () => reported >= moment || null);
    await leader.kill();
    const [stderr] = await ended;
    leader.start();
    await cluster.untilLed();
    const rows = await selectOne("SELECT count(*) FROM sold");
    t.equal(await selectOne("SELECT count(DISTINCT line) FROM sold"), rows, "no row is there twice");
    t.equal(await selectOne("SELECT max(line) FROM sold"), rows, "none is skipped");
    const [, from, to = from] = /outcome of lines? (\d+)(?: to (\d+))? is unknown/.exec(stderr) ?? [];
    if (asked.length > 1) t.strictSame([command.exitCode, rows, reported, stderr], [0, ROWS, ROWS, ""]);
    else if (from === undefined) t.equal(rows, reported, stderr);
    else
      t.ok(Number(from) === reported + 1 && (rows === reported || rows === Number(to)), `${rows}: ${stderr}`);
  }
});
