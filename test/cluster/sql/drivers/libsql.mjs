import assert from "node:assert/strict";
import { createClient } from "@libsql/client";
import { atTwentyTills, CONNECTION, LARGE, PHOTO } from "./shared.mjs";

const db = createClient({ ...CONNECTION, intMode: "bigint" });
const value = async (sql, args = []) => (await db.execute({ sql, args })).rows[0][0];

await db.executeMultiple(`
  CREATE TABLE l_receipt (id INTEGER PRIMARY KEY, code INTEGER UNIQUE, photo BLOB, old TEXT);
  CREATE TABLE l_line (receipt INTEGER REFERENCES l_receipt ON DELETE CASCADE, cents REAL);`);

async function sell(code, end) {
  const tx = await db.transaction("write");
  const { lastInsertRowid } = await tx.execute({
    sql: "INSERT INTO l_receipt (code, photo) VALUES (?, ?)",
    args: [code, PHOTO],
  });
  await tx.batch(
    [250, 420].map((cents) => ({
      sql: "INSERT INTO l_line VALUES (:id, $cents)",
      args: { id: lastInsertRowid, cents },
    })),
  );
  await tx[end]();
}
await sell(LARGE, "commit");
await sell(2, "rollback");
await atTwentyTills(() => sell(null, "commit"));
assert.equal(await value("SELECT count(*) FROM l_line"), 42n);

await db.migrate([
  "CREATE TABLE l_new (id INTEGER PRIMARY KEY, code INTEGER UNIQUE, photo BLOB)",
  "INSERT INTO l_new SELECT id, code, photo FROM l_receipt",
  "DROP TABLE l_receipt",
  "ALTER TABLE l_new RENAME TO l_receipt",
]);
await assert.rejects(db.migrate(["DELETE FROM l_receipt"]), {
  code: "SQLITE_CONSTRAINT",
  message: /missing row in l_receipt/,
});
assert.equal(await value("SELECT count(*) FROM l_line JOIN l_receipt ON id = receipt"), 42n);
assert.deepEqual(
  Buffer.from(await value("SELECT photo FROM l_receipt WHERE code = ? AND photo = ?", [LARGE, PHOTO])),
  PHOTO,
);
assert.equal(await value("SELECT code FROM l_receipt WHERE id = 1"), LARGE);
assert.equal(await value("SELECT cents FROM l_line"), 250, "a whole REAL is no INTEGER");

const duplicate = { sql: "INSERT INTO l_receipt (code) VALUES (?)", args: [LARGE] };
await assert.rejects(db.batch(["DELETE FROM l_line", duplicate], "write"), {
  code: "SQLITE_CONSTRAINT",
  statementIndex: 1,
});
await assert.rejects(db.batch(["DELETE FROM l_line"], "read"), { code: "SQLITE_READONLY" });
await assert.rejects(db.execute("SELEC 1"), { code: "SQLITE_ERROR", message: /syntax error/ });

const reader = createClient({ ...CONNECTION, authToken: process.env.READER });
assert.equal((await reader.batch(["SELECT count(*) FROM l_line"], "read"))[0].rows[0][0], 42);
await assert.rejects(reader.execute("DELETE FROM l_line"), { code: "SQLITE_AUTH" });
await assert.rejects(reader.batch(["DELETE FROM l_line"], "write"), { code: "SQLITE_AUTH" });
await assert.rejects(createClient({ url: CONNECTION.url }).execute("SELECT 1"), /Access token required/);
process.stdout.write("passed\n");
