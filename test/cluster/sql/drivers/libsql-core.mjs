import assert from "node:assert/strict";
import Database from "libsql";
import { CONNECTION, LARGE, PHOTO } from "./shared.mjs";

// This is libSQL's Rust core, which is also the driver for Python and most other languages. It speaks Hrana 3.

const db = new Database(CONNECTION.url, { authToken: CONNECTION.authToken });
db.defaultSafeIntegers(true);
const rows = (sql) => db.prepare(sql).raw().all();

db.exec(
  "CREATE TABLE c_receipt (id INTEGER PRIMARY KEY, code UNIQUE, photo BLOB); CREATE TABLE c_line (receipt, cents REAL)",
);
const sell = db.transaction((code) => {
  const { lastInsertRowid } = db
    .prepare("INSERT INTO c_receipt (code, photo) VALUES (?, ?)")
    .run(code, PHOTO);
  db.prepare("INSERT INTO c_line VALUES (?, ?)").run(lastInsertRowid, 250);
  if (code === "cancelled") throw new Error(code);
});
sell(LARGE);
assert.throws(() => sell("cancelled"), /cancelled/);
assert.throws(() => sell(LARGE), /UNIQUE/);
assert.deepEqual(rows("SELECT code, photo, cents FROM c_receipt JOIN c_line ON id = receipt"), [
  [LARGE, PHOTO, 250],
]);
assert.deepEqual(rows("SELECT count(*) FROM c_receipt"), [[1n]]);

// A statement is described before it runs, also if its table exists only in the open transaction.
db.exec("BEGIN");
db.exec("CREATE TABLE c_draft (price DECIMAL)");
db.prepare("INSERT INTO c_draft VALUES (?)").run(2.5);
assert.deepEqual(rows("SELECT price FROM c_draft"), [[2.5]]);
db.exec("ROLLBACK");
assert.throws(() => rows("SELECT price FROM c_draft"), /no such table/);
assert.throws(() => db.exec("COMMIT"), /no transaction is active/);
assert.throws(() => db.exec("SAVEPOINT a"), /would have no effect/);
process.stdout.write("passed\n");
