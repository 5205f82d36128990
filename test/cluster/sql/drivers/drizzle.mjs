import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { drizzle } from "drizzle-orm/libsql";
import { line, receipt } from "./drizzle-schema.mjs";
import { atTwentyTills, CANCELLED, CONNECTION, LARGE, npx, PHOTO } from "./shared.mjs";

const db = drizzle({ connection: { ...CONNECTION, intMode: "bigint" } });
writeFileSync(
  "drizzle.config.json",
  JSON.stringify({ dialect: "turso", schema: "drizzle-schema.mjs", dbCredentials: CONNECTION }),
);

async function changeSchema(version, ...commands) {
  process.env.VERSION = version;
  const output = commands.map((command) => npx("drizzle-kit", command)).join("");
  const schema = JSON.stringify(await db.all("SELECT sql FROM sqlite_schema WHERE name GLOB 'd_*'"));
  assert.ok(schema.includes(version < 4 ? `id > -${version}` : `DEFAULT ${version}`), output);
}

async function sell(tx) {
  const [{ id }] = await tx.insert(receipt).values({ code: LARGE, photo: PHOTO }).returning();
  await tx.insert(line).values([250, 420].map((cents) => ({ receipt: id, cents })));
}
const cancel = (tx) => sell(tx).then(() => Promise.reject(CANCELLED));

await changeSchema(1, "generate", "migrate");
await atTwentyTills(() => db.transaction(sell));
await assert.rejects(db.transaction(cancel), CANCELLED);
await db.transaction(async (tx) => {
  await assert.rejects(tx.transaction(cancel), CANCELLED);
  await tx.transaction(sell);
});
await changeSchema(2, "generate", "migrate");
await changeSchema(3, "push");
await changeSchema(4, "push");
await changeSchema(5, "generate", "migrate");

assert.equal(await db.$count(line), 42n);
assert.deepEqual((await db.select().from(receipt)).at(-1), { id: 21n, code: LARGE, photo: PHOTO });
process.stdout.write("passed\n");
