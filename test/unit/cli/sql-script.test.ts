import t from "tap";
import { type SqlRequest, SqlScript } from "../../../agent/cli/sql/sql-script.ts";
import { REQUEST_BYTES_MAX, STATEMENTS_MAX } from "../../../agent/core/store/data/limits.ts";

/** The requests that are sent for these statements, and the notes that are printed. */
function requestsOf(...statements: readonly string[]): { requests: SqlRequest[]; notes: string[] } {
  const notes: string[] = [];
  const script = new SqlScript((note) => notes.push(note));
  const taken = statements.map((sql) => script.take(sql));
  const requests = [...taken, script.end()].filter((request) => request !== null);
  return { requests, notes };
}

const alone = (sql: string): SqlRequest => ({ statements: [sql], isTransaction: false });
const together = (...statements: readonly string[]): SqlRequest => ({ statements, isTransaction: true });

t.test("take() sends everything between BEGIN and COMMIT as one request", async (t) => {
  t.strictSame(requestsOf("SELECT 1", "DELETE FROM t").requests, [alone("SELECT 1"), alone("DELETE FROM t")]);
  const inside = ["CREATE TABLE t (a)", "INSERT INTO t VALUES ('BEGIN')", "SELECT 1", "EXPLAIN COMMIT"];
  for (const [begin, end] of [
    ["BEGIN TRANSACTION", "COMMIT"],
    ["begin immediate", "End transaction"],
    ["-- a comment\nBEGIN", "COMMIT TRANSACTION"],
  ] as const) {
    t.strictSame(requestsOf("SELECT 0", begin, ...inside, end, "SELECT 2").requests, [
      alone("SELECT 0"),
      { statements: inside, isTransaction: true },
      alone("SELECT 2"),
    ]);
  }
});

t.test("take() sends nothing for a transaction that is rolled back or empty", async (t) => {
  const { requests, notes } = requestsOf("BEGIN", "DELETE FROM t", "ROLLBACK", "SELECT 1");
  t.strictSame(requests, [alone("SELECT 1")]);
  t.match(notes, [/ROLLBACK: .* not applied/]);
  t.strictSame(requestsOf("BEGIN", "COMMIT").requests, []);
});

t.test("take() sends everything after PRAGMA foreign_keys=OFF as one request", async (t) => {
  const [off, on, write, read] = [
    "PRAGMA foreign_keys=OFF",
    "pragma foreign_keys (1)",
    "DELETE FROM t",
    "SELECT 1",
  ];
  const begun = ["BEGIN", write, "COMMIT"];
  for (const [script, ...requests] of [
    [[read, off, write, read, on, read], alone(read), together(off, write, read, on), alone(read)],
    [[off, ...begun, write, on, write], together(off, ...begun, write, on), alone(write)],
    [[off, ...begun], together(off, ...begun)],
    [[off, write, "BEGIN", read, "ROLLBACK", read, on], together(off, write, read, on)],
    [["BEGIN", off, write, "COMMIT", write], together(off, write), alone(write)],
    [[off, on, on, off, "BEGIN", "COMMIT", on, write], alone(write)],
  ] as const) {
    t.strictSame(requestsOf(...script).requests, requests, script.join("; "));
  }
  t.strictSame(requestsOf(off).requests, [together(off)], "the node reports that it had no effect");
  t.strictSame(
    requestsOf("PRAGMA foreign_keys").requests,
    [alone("PRAGMA foreign_keys")],
    "it can be queried",
  );
});

t.test("take() repeats other active PRAGMAs in each request", async (t) => {
  const [legacy, defer, write] = [
    "PRAGMA legacy_alter_table=ON",
    "PRAGMA defer_foreign_keys=on",
    "DELETE FROM t",
  ];
  const script = [
    legacy,
    defer,
    "SELECT 1",
    "BEGIN",
    write,
    "COMMIT",
    write,
    "PRAGMA legacy_alter_table=0",
    write,
  ];
  t.strictSame(requestsOf(...script).requests, [
    alone("SELECT 1"),
    { ...together(legacy, defer, write), repeated: 2 },
    { ...together(legacy, write), repeated: 1 },
    alone(write),
  ]);
});

t.test("end() sends trailing PRAGMAs, which the node rejects", async (t) => {
  const legacy = "PRAGMA legacy_alter_table=ON";
  t.strictSame(requestsOf(legacy).requests, [together(legacy)]);
  t.strictSame(requestsOf("PRAGMA legacy_alter_table=OFF", "PRAGMA foreign_keys=ON").requests, []);
});

t.test("take() skips the statistics in a dump, and says so once", async (t) => {
  const counter = "INSERT INTO sqlite_sequence VALUES('t',7)";
  const statistics = [
    "ANALYZE sqlite_schema",
    "INSERT INTO sqlite_stat1 VALUES('t',NULL,'1')",
    "ANALYZE main.sqlite_master",
  ];
  const { requests, notes } = requestsOf("BEGIN", ...statistics, counter, "COMMIT", "ANALYZE", ...statistics);
  t.strictSame(requests, [together(counter), alone("ANALYZE")]);
  t.match(notes, [/statistics.*ANALYZE/]);
  t.equal(notes.length, 1);
});

t.test("take() merges INSERTs if a transaction has too many statements", async (t) => {
  const rows = Array.from(
    { length: 3 * STATEMENTS_MAX },
    (_, n) => `INSERT INTO t VALUES(${n},'it''s',-1.5,NULL)`,
  );
  const others = ["CREATE TABLE t (a)", "INSERT INTO t SELECT 1", "INSERT INTO t VALUES((SELECT 1))"];
  const [request] = requestsOf("BEGIN", ...others, ...rows, ...others, "COMMIT").requests;
  t.match(request, { isTransaction: true, isJoined: true });
  t.ok((request?.statements.length ?? 0) < STATEMENTS_MAX);
  const text = request?.statements.join(";") ?? "";
  t.equal(text.match(/\(\d+,'it''s',-1.5,NULL\)/g)?.length, rows.length);
  t.strictSame(request?.statements.slice(0, 3), others);
  t.strictSame(request?.statements.slice(-3), others);
});

t.test("take() and end() reject an incomplete transaction", async (t) => {
  const refused = { code: "transaction-control" };
  t.throws(() => requestsOf("BEGIN", "BEGIN"), { ...refused, message: /inside a transaction/ });
  t.throws(() => requestsOf("COMMIT"), { ...refused, message: /COMMIT is not allowed outside/ });
  t.throws(() => requestsOf("ROLLBACK"), { ...refused, message: /ROLLBACK is not allowed outside/ });
  t.throws(() => requestsOf("BEGIN", "DELETE FROM t"), {
    ...refused,
    message: /without COMMIT.*not applied/,
  });
  const toSavepoint = requestsOf("BEGIN", "ROLLBACK TO a", "COMMIT").requests;
  t.strictSame(
    toSavepoint,
    [{ statements: ["BEGIN", "ROLLBACK TO a", "COMMIT"], isTransaction: true, isInteractive: true }],
    "savepoints need a connection",
  );
});

t.test("take() splits a transaction that exceeds the request limit into parts", async (t) => {
  const removals = Array.from({ length: STATEMENTS_MAX + 1 }, () => "DELETE FROM t");
  const [whole] = requestsOf("BEGIN", ...removals.slice(1), "COMMIT").requests;
  t.equal(whole?.part, undefined);
  const [last] = requestsOf("BEGIN", ...removals, "COMMIT").requests;
  t.match(last, { part: "last", isTransaction: true });
  t.strictSame(last?.statements, removals);

  const half = `INSERT INTO t VALUES ('${"ä".repeat(REQUEST_BYTES_MAX / 4)}')`;
  t.equal(requestsOf(half, half, half).requests.length, 3, "outside a transaction, each is its own request");
  const [off, on] = ["PRAGMA foreign_keys=OFF", "PRAGMA foreign_keys=ON"];
  const script = new SqlScript(() => undefined);
  const taken = [off, "BEGIN", half, half, "COMMIT", on, "DELETE FROM t"].map((sql, nth) =>
    script.take(sql, nth + 1),
  );
  t.strictSame(taken, [
    ...[null, null, null],
    { ...together(off, "BEGIN", half, half), part: "more", lines: [1, 2, 3, 4] },
    null,
    { ...together("COMMIT", on), part: "last", lines: [5, 6] },
    alone("DELETE FROM t"),
  ]);
  const rolledBack = ["BEGIN", half, half, "ROLLBACK"];
  t.throws(() => requestsOf(...rolledBack), { code: "transaction-control", message: /not applied.*corrupt/ });
  t.throws(() => requestsOf("BEGIN", half, half), { code: "transaction-control", message: /without COMMIT/ });
});

t.test(
  "take() rejects a dump that writes to the schema table, and says how to load such a database",
  async (t) => {
    const virtual = [
      "CREATE TABLE t (a)",
      "PRAGMA writable_schema=ON",
      "INSERT INTO sqlite_schema VALUES (1)",
    ];
    const refused = { code: "pragma", message: /FTS5.*\n.*`trivet restore old.db`/ };
    t.throws(() => requestsOf("BEGIN TRANSACTION", ...virtual, "COMMIT"), refused);
    t.throws(() => requestsOf(...virtual), refused);
  },
);
