import t from "tap";
import { REQUEST_BYTES_MAX, STATEMENTS_MAX, TOKENS_MAX } from "../../../agent/core/store/data/limits.ts";
import { checkRequest } from "../../../agent/core/store/sql/request-check.ts";
import { statement } from "../../harness/store/store-node.ts";

t.test("checkRequest() bounds the statements, the bytes and the tokens of a request", async (t) => {
  const most = Array.from({ length: STATEMENTS_MAX }, () => statement("SELECT 1"));
  t.equal(checkRequest(most).length, STATEMENTS_MAX);
  t.throws(() => checkRequest([...most, statement("SELECT 1")]), {
    code: "too-large",
    message: /4096 statements/,
  });
  const large = statement("SELECT ?", [new Uint8Array(REQUEST_BYTES_MAX)]);
  t.throws(() => checkRequest([large]), { code: "too-large", message: /2097152 bytes/ });

  const half = statement(`SELECT ${"(".repeat(TOKENS_MAX / 2 - 1)}`);
  t.equal(checkRequest([half, half]).length, 2);
  const tooManyTokens = { code: "too-large", message: /262144 SQL tokens/ };
  t.throws(() => checkRequest([half, statement("SELECT 1"), half]), tooManyTokens);
  t.throws(() => checkRequest([statement(`${half.sql} ${half.sql} 1`)]), tooManyTokens);
});

t.test("checkRequest() checks each statement", async (t) => {
  const statements = ["SELECT 1", "COMMIT", "DELETE FROM t", "CREATE TABLE t (a)"].map((sql) =>
    statement(sql),
  );
  const checks = checkRequest(statements);
  t.match(checks, [
    { ok: true, isReadOnly: true },
    { ok: false, code: "transaction-control" },
    { ok: true, isReadOnly: false },
    { ok: true, isReadOnly: false },
  ]);
});

t.test("checkRequest() reports whether a statement may delete or change rows", async (t) => {
  const mayRemove = (sql: string) =>
    checkRequest([statement(sql)]).some((check) => check.ok && check.traits.mayRemove);
  for (const sql of [
    "DELETE FROM t",
    "WITH c AS (SELECT 1) DELETE FROM t",
    "UPDATE t SET a = 1",
    "REPLACE INTO t VALUES (1)",
    "INSERT OR REPLACE INTO t VALUES (1)",
    "INSERT INTO t VALUES (1) ON CONFLICT DO UPDATE SET a = 2",
    "DROP TABLE t",
  ]) {
    t.ok(mayRemove(sql), sql);
  }
  for (const sql of [
    "INSERT INTO t VALUES (1)",
    "INSERT OR IGNORE INTO t SELECT 1",
    "INSERT INTO t VALUES (replace(1, 2, 3))",
    "CREATE TABLE t (a REFERENCES t ON UPDATE CASCADE)",
    "CREATE INDEX i ON t (a)",
  ]) {
    t.notOk(mayRemove(sql), sql);
  }
});
