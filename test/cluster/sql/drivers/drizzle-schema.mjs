import { sql } from "drizzle-orm";
import { blob, check, customType, integer, sqliteTable } from "drizzle-orm/sqlite-core";

const int64 = customType({ dataType: () => "integer" });

/** Each version has another CHECK, so drizzle-kit must rebuild this table, which the lines refer to. */
export const receipt = sqliteTable(
  "d_receipt",
  { id: integer().primaryKey(), code: int64(), photo: blob({ mode: "buffer" }) },
  () => [check(`recent_${process.env.VERSION}`, sql.raw(`id > -${process.env.VERSION}`))],
);
export const line = sqliteTable("d_line", {
  receipt: integer().references(() => receipt.id, { onDelete: "cascade" }),
  cents: integer(),
});
