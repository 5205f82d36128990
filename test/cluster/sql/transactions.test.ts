import { setTimeout as delay } from "node:timers/promises";
import { t } from "tap";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { HranaSession } from "../../harness/clients/hrana-session.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const cluster = await TestCluster.start(3);
t.teardown(() => cluster.end());
const [first, second, third] = cluster.agents as [AgentProcess, AgentProcess, AgentProcess];

let requests = 0;
/** Each request of the connection goes to another running agent. */
function connect(): HranaSession {
  return new HranaSession(() => {
    const running = cluster.agents.filter(({ isRunning }) => isRunning);
    return running[requests++ % running.length] ?? first;
  });
}
const ask = (...statements: readonly string[]) => connect().run(...statements);
const ABORTED = { code: "SQLITE_BUSY", trivetCode: "transaction-aborted" };

await ask(
  "CREATE TABLE sale (id INTEGER PRIMARY KEY, what UNIQUE, luck DEFAULT (random()), at DEFAULT (unixepoch('subsec')))",
);

await t.test("what the client has seen is what is committed, and nobody else sees it before", async (t) => {
  const till = connect();
  const leader = await cluster.untilLed();
  const all = "SELECT id, what, luck, at FROM sale";
  await till.run("BEGIN");
  for (const what of ["tea", "cake", "pie"]) {
    await till.run("SELECT random()", `INSERT INTO sale (what) VALUES ('${what}' || hex(randomblob(4)))`);
    // Each of these takes the leader's connection, so the next statement must replay the earlier ones.
    t.strictSame(await leader.rows(all), []);
    t.match(await first.query(all, "strong"), { status: 200 });
    t.match(await first.post("/db/session", ""), { status: 200 });
    await delay(20);
  }
  await t.rejects(till.run("INSERT INTO sale (id) VALUES (4), (1)"), { code: "SQLITE_CONSTRAINT" });
  // A cancelled query replaces the store's thread.
  await leader.post(
    "/db/query?timeout=100ms",
    '["WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n"]',
  );
  const seen = await till.run(all);
  t.equal(seen.length, 3, "a failed statement changes nothing, and the transaction goes on");
  t.strictSame(await till.run("SELECT unixepoch('subsec')"), [[seen[2]?.[3]]], "the time stands still");
  await till.run("COMMIT");
  await cluster.untilEqual();
  for (const agent of cluster.agents) t.strictSame(await new HranaSession(() => agent).run(all), seen);
});

await t.test("a read does not change the random numbers that the transaction's writes commit", async (t) => {
  const insert = "INSERT INTO sale (what) VALUES ('lucky') RETURNING luck";
  const till = connect();
  const seen = await till.run("BEGIN", "SELECT random()", insert);
  await till.run("COMMIT");
  t.strictSame(await ask("SELECT luck FROM sale WHERE what = 'lucky'"), seen);
});

await t.test("a table may be rebuilt only with the rows that others refer to", async (t) => {
  await ask(`CREATE TABLE shelf (id INTEGER PRIMARY KEY); INSERT INTO shelf VALUES (1), (2);
    CREATE TABLE tin (shelf REFERENCES shelf ON DELETE CASCADE); INSERT INTO tin VALUES (2)`);
  const rebuildWith = (id: number) =>
    ask(
      "BEGIN",
      "CREATE TABLE rebuilt (id INTEGER PRIMARY KEY)",
      `INSERT INTO rebuilt VALUES (${id})`,
      "DROP TABLE shelf",
      "ALTER TABLE rebuilt RENAME TO shelf",
      "COMMIT",
    );
  await t.rejects(rebuildWith(1), { code: "SQLITE_CONSTRAINT" });
  t.strictSame(await ask("SELECT id FROM shelf"), [["1"], ["2"]]);
  await rebuildWith(2);
  t.strictSame(await ask("SELECT * FROM shelf, tin"), [["2", "2"]]);
});

await t.test("savepoints work as in SQLite, whatever their names", async (t) => {
  const insert = (what: string): string => `INSERT INTO sale (what) VALUES ('${what}')`;
  const till = connect();
  await till.run(
    "DELETE FROM sale",
    "SAVEPOINT command",
    insert("a"),
    "SAVEPOINT dry_run",
    insert("b"),
    'SAVEPOINT "Dry_Run"',
    insert("c"),
  );
  await till.run("RELEASE dry_run", "ROLLBACK TO dry_run", insert("d"));
  await t.rejects(till.run("RELEASE statement"), /no such savepoint/);
  await t.rejects(till.run("BEGIN"), /within a transaction/);
  t.strictSame(await ask("SELECT count(*) FROM sale"), [["0"]]);
  await till.run("RELEASE SAVEPOINT command");
  t.strictSame(await ask("SELECT what FROM sale ORDER BY id"), [["a"], ["d"]]);
  await t.rejects(till.run("COMMIT"), /cannot commit - no transaction is active/);
  await t.rejects(till.run("ROLLBACK"), /cannot rollback - no transaction is active/);
});

await t.test("a transaction that arrives whole gives what it would give step by step", async (t) => {
  await ask("CREATE TABLE bill (id INTEGER PRIMARY KEY, note)");
  const insert = "INSERT INTO bill (note) VALUES ('tea')";
  const whole = (...statements: readonly string[]) => ["BEGIN", ...statements, "COMMIT"].join("; ");
  const lastIndex = async () => (await cluster.untilEqual())[0]?.raft.lastIndex ?? 0;
  const before = await lastIndex();
  const sale = whole(
    insert,
    "INSERT INTO bill (note) VALUES (last_insert_rowid())",
    "SELECT count(*) FROM bill",
  );
  await Promise.all(Array.from({ length: 50 }, () => ask(sale)));
  t.ok((await lastIndex()) - before < 50, "they share log entries");
  t.strictSame(await ask("SELECT count(*) FROM bill WHERE note = id - 1"), [["50"]]);

  const till = connect();
  await t.rejects(till.run(whole("DELETE FROM bill WHERE id > 1", "INSERT INTO bill (id) VALUES (1)")), {
    code: "SQLITE_CONSTRAINT",
  });
  t.strictSame(await till.run("SELECT count(*) FROM bill"), [["1"]], "a failed statement leaves it open");
  t.strictSame(await till.run("ROLLBACK", "SELECT count(*) FROM bill"), [["100"]]);

  for (const rows of [2_000, 20_000]) {
    const many = `WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT ${rows}) SELECT i FROM n`;
    const steps = ["BEGIN", insert, many, "COMMIT"].map((sql, nth) => ({
      stmt: { sql },
      condition: nth === 0 ? null : { type: "ok", step: nth - 1 },
    }));
    const body = JSON.stringify({ requests: [{ type: "batch", batch: { steps } }] });
    t.has(await second.post("/v2/pipeline", body), {
      results: [{ response: { result: { step_results: { 2: { rows: { length: rows } } } } } }],
    });
  }
  t.strictSame(await ask("SELECT count(*) FROM bill"), [["102"]], "one with large results is applied once");
});

// This comes before any client stalls. For 30 seconds after that, a pause of half a second would roll a transaction back.
await t.test("a read-only transaction sees one moment, and holds up no writer", async (t) => {
  await ask("CREATE TABLE drawer (cents); INSERT INTO drawer VALUES (1)");
  const total = "SELECT sum(cents) FROM drawer";
  const report = connect();
  t.strictSame(await report.run("BEGIN TRANSACTION READONLY", total), [["1"]]);
  await ask("BEGIN", "UPDATE drawer SET cents = 2", "COMMIT");
  const till = connect();
  await till.run("BEGIN", "UPDATE drawer SET cents = 3");
  t.strictSame(await ask("BEGIN TRANSACTION READONLY", total), [["2"]], "it does not wait for the lock");
  await till.run("COMMIT");
  await ask("DROP TABLE drawer");
  t.strictSame(await report.run("SAVEPOINT a", "RELEASE a", total), [["1"]]);
  await t.rejects(report.run("DELETE FROM drawer"), { trivetCode: "read-only" });
  await t.rejects(report.run("SELECT nothing"), { trivetCode: "sql-error" });
  t.strictSame(await report.run(total), [["1"]], "an error does not end it");
  await report.run("COMMIT");
  await t.rejects(report.run(total), { message: /no such table/ });
});

await t.test("read-only transactions that were abandoned make room for others", async (t) => {
  const reports = Array.from({ length: 40 }, connect);
  for (const report of reports) await report.run("BEGIN TRANSACTION READONLY", "SELECT 1");
  await t.rejects(reports[0].run("SELECT 1"), { ...ABORTED, message: /limit of 32 read-only transactions/ });
  t.strictSame(await reports[39].run("SELECT 1"), [["1"]]);
});

await t.test("400 transactions that begin at once all succeed", async (t) => {
  await ask("CREATE TABLE counter (n); INSERT INTO counter VALUES (0)");
  const requests = ["BEGIN; UPDATE counter SET n = n + 1", "COMMIT"].map((sql) => ({
    type: "sequence",
    sql,
  }));
  // The last one waits for all the others.
  const send = () => first.post("/v2/pipeline", JSON.stringify({ requests }), {}, DEADLINE_MS);
  const answers = await Promise.all(Array.from({ length: 400 }, send));
  const failures = answers.filter(
    (answer) => answer.status !== 200 || /"error"/.test(JSON.stringify(answer)),
  );
  t.strictSame(failures, []);
  t.strictSame(await ask("SELECT n FROM counter"), [["400"]]);
});

await t.test(
  "a client that stalls is rolled back for a waiting writer, and cannot go on outside its transaction",
  async (t) => {
    const till = connect();
    await till.run("BEGIN", "DELETE FROM sale");
    t.match(await first.execute(["INSERT INTO sale (what) VALUES ('waited')"]), {
      results: [{ rows_affected: 1 }],
    });
    await t.rejects(till.run("DELETE FROM sale"), { ...ABORTED, message: /limit of 4 s/ });
    await t.rejects(till.run("DELETE FROM sale"), ABORTED);
    await t.rejects(till.run("COMMIT"), ABORTED);
    t.strictSame(await till.run("ROLLBACK", "SELECT count(*) FROM sale"), [["3"]]);
    await t.rejects(
      till.run("ROLLBACK"),
      /no transaction is active/,
      "only the first one follows the failed COMMIT",
    );
  },
);

await t.test("a client that stalls again and again starves nobody, whatever its statements", async (t) => {
  const stallers = Array.from({ length: 10 }, () => new HranaSession(() => second));
  let stalled = 0;
  const stall = (each: HranaSession, nth: number) =>
    each.run("BEGIN", `SELECT 1 AS c${nth}`, "DELETE FROM sale").then(() => stalled++);
  const stalling = Promise.all(stallers.map(stall));
  await until("the first one has the lock", DEADLINE_MS, async () => stalled > 0 || null);
  await new HranaSession(() => third).run(
    "BEGIN",
    "UPDATE sale SET luck = 1",
    "COMMIT",
    "UPDATE sale SET luck = 2",
  );
  t.ok(stalled < stallers.length / 2, "the others take turns with it");
  await stalling;
  await ask("UPDATE sale SET luck = 3");
  const errors = await Promise.all(
    stallers.map((each) => each.run("COMMIT").catch((error: Error) => error.message)),
  );
  t.match(`${errors}`, /limit of 0.5 s/);
});

await t.test("a short request cannot ask for a gigabyte of SQL", async (t) => {
  const steps = Array.from({ length: 4_000 }, (_, nth) => ({
    stmt: { sql_id: 1 },
    condition: nth === 0 ? null : { type: "ok", step: nth - 1 },
  }));
  const requests = [
    { type: "store_sql", sql_id: 1, sql: `SELECT 1 /*${"x".repeat(250_000)}*/` },
    { type: "batch", batch: { steps } },
  ];
  t.match(
    JSON.stringify(await first.post("/v2/pipeline", JSON.stringify({ requests }))),
    /exceeds the limit of 4194304 characters/,
  );
});

await t.test("a schema change does not let its transaction's queries run for a minute", async (t) => {
  const endless = "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n";
  await t.rejects(ask(`BEGIN; CREATE TABLE fresh (a); ${endless}`), { message: /timed out after \d{4} ms/ });
});

await t.test("a CREATE that changes nothing does not make its transaction a migration", async (t) => {
  const endless =
    "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i FROM n) DELETE FROM sale WHERE 0 IN n";
  await t.rejects(ask(`BEGIN; CREATE TABLE IF NOT EXISTS sale (a); ${endless}; COMMIT`), {
    message: /timed out after 5000 ms/,
  });
});

await t.test("a transaction's size is bounded, and the error names the limit", async (t) => {
  const large = `INSERT INTO sale (luck) VALUES ('${"x".repeat(800_000)}')`;
  await t.rejects(ask("BEGIN", large, large, large), {
    code: "SQLITE_TOOBIG",
    message: /limit of 2097152 bytes/,
  });
  const many = "UPDATE sale SET luck = 0;".repeat(3_000);
  await t.rejects(ask("BEGIN", many, many), { code: "SQLITE_TOOBIG", message: /limit of 4096 statements/ });
  const endless =
    "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i FROM n) UPDATE sale SET luck = (SELECT count(*) FROM n)";
  await t.rejects(ask("BEGIN", endless), { trivetCode: "too-expensive", message: /timed out after 5000 ms/ });
  t.strictSame(await ask("SELECT count(*), max(luck) FROM sale"), [["3", "3"]]);
});

await t.test("a request with an old baton ends the transaction", async (t) => {
  const till = connect();
  await till.run("BEGIN", "SELECT 1");
  const { baton } = till;
  await till.run("DELETE FROM sale");
  till.baton = baton;
  await t.rejects(till.run("SELECT 2"), { ...ABORTED, message: /out of order/ });
  till.baton = "nonsense";
  await t.rejects(till.run("SELECT 1"), /Invalid baton/);
});

await t.test(
  "a request's string may hold a migration, which is atomic, and a captured table follows it",
  async (t) => {
    await ask(
      "CREATE TABLE line (sale REFERENCES sale ON DELETE CASCADE); INSERT INTO line SELECT id FROM sale",
    );
    t.match(await first.post("/stream/capture", '{"table": "sale"}'), { status: 200 });
    t.match(await first.execute(["SELECT 1", "CREATE TABLE half (a); CREATE TABLE line (a);"]), {
      results: [{ code: "undone" }, { error: /already exists/ }],
    });
    t.match(await first.execute(["CREATE TABLE half (a); INSERT INTO half VALUES (1), (2); -- done"]), {
      results: [{ rows_affected: 2 }],
    });
    t.match(await first.query("SELECT 1; SELECT count(*) FROM half", "linearizable"), {
      results: [{ values: [[2]] }],
    });

    const rebuild = (rows: string) => [
      "PRAGMA foreign_keys = OFF",
      "BEGIN",
      "CREATE TABLE next (id INTEGER PRIMARY KEY, what, cents)",
      `INSERT INTO next SELECT id, what, 250 FROM sale WHERE ${rows}`,
      "DROP TABLE sale",
      "ALTER TABLE next RENAME TO sale",
    ];
    await t.rejects(ask(...rebuild("id > 1"), "COMMIT"), {
      code: "SQLITE_CONSTRAINT",
      message: /missing row in sale/,
    });
    const tool = connect();
    for (const sql of rebuild("true")) await Promise.all([tool.run(sql), ask("SELECT count(*) FROM sale")]);
    t.strictSame(await tool.run("PRAGMA foreign_key_check"), []);
    t.strictSame(await tool.run("COMMIT", "PRAGMA foreign_keys"), [["0"]]);
    t.strictSame(await ask("PRAGMA foreign_keys"), [["1"]]);
    t.strictSame(await ask("INSERT INTO sale VALUES (9, 'after', 420)", "SELECT count(*) FROM line"), [
      ["3"],
    ]);
    const { body } = await fetch(`${first.url}/stream?from=0`, { signal: AbortSignal.timeout(DEADLINE_MS) });
    let stream = "";
    for await (const piece of body ?? []) {
      stream += Buffer.from(piece);
      if (stream.includes("after")) break;
    }
    t.match(stream, /reset.*cents.*"after".*420/s);
  },
);

await t.test(
  "when the leader dies, an open transaction fails with an error that can be retried",
  async (t) => {
    const till = connect();
    const leader = await cluster.untilLed();
    const done = connect();
    await done.run("BEGIN", "UPDATE half SET a = a");
    const { baton } = done;
    await done.run("COMMIT");
    await till.run("BEGIN", "DELETE FROM half");
    await leader.kill();
    done.baton = baton;
    await t.rejects(
      done.run("COMMIT"),
      { code: "OUTCOME_UNKNOWN" },
      "a COMMIT that is sent twice is not reported as rolled back",
    );

    await t.rejects(till.run("COMMIT"), { ...ABORTED, message: /leader has changed/ });
    t.strictSame(
      await till.run("BEGIN", "DELETE FROM half WHERE a = 1", "COMMIT", "SELECT sum(a) FROM half"),
      [["2"]],
    );
  },
);
