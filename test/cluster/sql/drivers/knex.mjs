import assert from "node:assert/strict";
import client from "@libsql/knex-libsql";
import knex from "knex";
import { atTwentyTills, CANCELLED, CONNECTION, LARGE, PHOTO } from "./shared.mjs";

const db = knex({
  client,
  connection: { filename: `${CONNECTION.url}?authToken=${CONNECTION.authToken}` },
  useNullAsDefault: true,
});

const migrations = {
  async create({ schema }) {
    await schema
      .createTable("x_receipt", (table) => {
        table.increments();
        table.bigInteger("code");
        table.binary("photo");
        table.text("old");
      })
      .createTable("x_line", (table) => {
        table.integer("receipt").references("x_receipt.id").onDelete("cascade");
        table.integer("cents");
      });
  },
  // Knex rebuilds the table for this. Inside a migration's transaction it cannot turn foreign keys off.
  rebuild: ({ schema }) => schema.alterTable("x_receipt", (table) => table.dropColumn("old")),
};
const migrationSource = {
  getMigrations: async () => Object.keys(migrations),
  getMigrationName: (name) => name,
  getMigration: async (name) => ({ up: migrations[name], down: () => undefined }),
};

async function sell(tx) {
  const [id] = await tx("x_receipt").insert({ code: LARGE, photo: PHOTO });
  await tx("x_line").insert([250, 420].map((cents) => ({ receipt: id, cents })));
}
const cancel = (tx) => sell(tx).then(() => Promise.reject(CANCELLED));

await db.migrate.up({ migrationSource });
await atTwentyTills(() => db.transaction(sell));
await assert.rejects(db.transaction(cancel), CANCELLED);
await db.transaction(async (tx) => {
  await assert.rejects(tx.transaction(cancel), CANCELLED);
  await tx.transaction(sell);
});
assert.deepEqual(await db.migrate.latest({ migrationSource }), [2, ["rebuild"]]);
// Outside a transaction, it does turn them off.
await db.schema.alterTable("x_receipt", (table) => table.dropNullable("code"));

assert.equal((await db("x_line").join("x_receipt", "id", "receipt").select("cents")).length, 42);
// This driver cannot return a BigInt, so it must read the integer as text.
const [row] = await db("x_receipt")
  .where({ code: LARGE })
  .select("photo", db.raw("CAST(code AS TEXT) AS code"));
assert.deepEqual([row.code, Buffer.from(row.photo)], [String(LARGE), PHOTO]);
await db.destroy();
process.stdout.write("passed\n");
