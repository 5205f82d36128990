import { sql } from "drizzle-orm";
import { blob, check, customType, integer, sqliteTable } from "drizzle-orm/sqlite-core";

const int64 = customType({ dataType: () => "integer" });

const RECEIPT_VERSION = Math.min(process.env.VERSION, 3);

/** Each of the first versions has another CHECK, so drizzle-kit must rebuild this table, which the lines refer to. */
export const receipt = sqliteTable(
  "d_receipt",
  { id: integer().primaryKey(), code: int64(), photo: blob({ mode: "buffer" }) },
  () => [check(`recent_${RECEIPT_VERSION}`, sql.raw(`id > -${RECEIPT_VERSION}`))],
);
export const line = sqliteTable("d_line", {
  receipt: integer().references(() => receipt.id, { onDelete: "cascade" }),
  // For this change, drizzle-kit writes libSQL's ALTER COLUMN.
  cents: process.env.VERSION < 4 ? integer() : integer().notNull().default(Number(process.env.VERSION)),
});
