import assert from "node:assert/strict";
import { PrismaLibSql } from "@prisma/adapter-libsql";
import { atTwentyTills, CANCELLED, CONNECTION, LARGE, npx, PHOTO } from "./shared.mjs";

// Prisma Migrate works only on local SQLite files, and downloads its engine. So these scripts have the form that it writes, and are applied
// through the adapter. The variable keeps `prisma generate` from downloading that engine.
process.env.PRISMA_SCHEMA_ENGINE_BINARY = "/bin/true";
const COLUMNS = `"id" INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT, "code" BIGINT NOT NULL, "photo" BLOB NOT NULL,
  "isPaid" BOOLEAN NOT NULL DEFAULT true, "at" DATETIME NOT NULL DEFAULT CURRENT_TIMESTAMP`;
const CREATE = `-- CreateTable
CREATE TABLE "Receipt" (${COLUMNS}, "old" TEXT);

-- CreateTable
CREATE TABLE "Line" ("id" INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT, "cents" INTEGER NOT NULL, "receiptId" INTEGER NOT NULL,
  CONSTRAINT "Line_receiptId_fkey" FOREIGN KEY ("receiptId") REFERENCES "Receipt" ("id") ON DELETE CASCADE ON UPDATE CASCADE);
`;
const REBUILD = `-- RedefineTables
PRAGMA defer_foreign_keys=ON;
PRAGMA foreign_keys=OFF;
CREATE TABLE "new_Receipt" (${COLUMNS});
INSERT INTO "new_Receipt" ("id", "code", "photo", "isPaid", "at") SELECT "id", "code", "photo", "isPaid", "at" FROM "Receipt";
DROP TABLE "Receipt";
ALTER TABLE "new_Receipt" RENAME TO "Receipt";
PRAGMA foreign_keys=ON;
PRAGMA defer_foreign_keys=OFF;
`;

npx("prisma", "generate", "--schema", "schema.prisma");
const { PrismaClient } = await import("./prisma-client/index.js");
const adapter = new PrismaLibSql({ ...CONNECTION, intMode: "bigint" });
const [db, scripts] = [new PrismaClient({ adapter }), await adapter.connect()];

const sell = (tx) =>
  tx.receipt.create({
    data: { code: LARGE, photo: PHOTO, lines: { create: [{ cents: 250 }, { cents: 420 }] } },
  });

await scripts.executeScript(CREATE);
await atTwentyTills(() => sell(db));
await assert.rejects(
  db.$transaction((tx) => sell(tx).then(() => Promise.reject(CANCELLED))),
  CANCELLED,
);
await scripts.executeScript(REBUILD);

assert.equal(await db.line.count(), 40);
const { code, photo, isPaid, at, lines } = await db.receipt.findFirst({ include: { lines: true } });
assert.deepEqual(
  [code, Buffer.from(photo), isPaid, lines.map(({ cents }) => cents)],
  [LARGE, PHOTO, true, [250, 420]],
);
assert.ok(Math.abs(at - Date.now()) < 600_000);
await db.$disconnect();
process.stdout.write("passed\n");
