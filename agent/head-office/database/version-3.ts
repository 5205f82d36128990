import { quoteName, quoteText } from "../../core/store/sql/sql-tokens.ts";
import type { Transaction } from "./database.ts";
import { tableNameOf } from "./rows/columns.ts";

/** Converts the sites' tables to version 3 of the schema, which knows the types of keys. */

const NEWLY_TAKEN = /^_key_types_*$/;
/** The rows that version 2 may have merged, shown alike or left incomplete. */
const IS_SUSPECT = `_key LIKE '[%null%' OR _odd LIKE '%{"hex":%' OR _odd LIKE '%{"omitted":%'`;

export async function convertToVersion3(transaction: Transaction): Promise<void> {
  const { query, columnsOf, addColumn } = transaction;
  for (const [name] of await query("SELECT name FROM trivet_table")) {
    const columns = await columnsOf(`${name}`);
    // A person may have dropped the table, and used its name for another.
    if (!columns?.has("_born")) continue;
    const table = quoteName(`${name}`);
    // The longest name comes first, so that each new name is free.
    const taken = [...columns.keys()].filter((column) => NEWLY_TAKEN.test(column));
    for (const column of taken.sort().reverse()) {
      await query(`ALTER TABLE ${table} RENAME COLUMN ${column} TO ${column}_`);
      await query(
        `UPDATE ${table} SET _odd = replace(_odd, '"${column}":', '"${column}_":') WHERE _odd IS NOT NULL`,
      );
    }
    await addColumn(`${name}`, "_key_types", "text");
    for (const [site] of await query(`SELECT site FROM trivet_stream`)) {
      const isOwn = `site = ${quoteText(`${site}`)}`;
      // One site at a time, so that no statement on a large table runs out of time.
      const found = await query(`SELECT 1 FROM ${table} WHERE ${isOwn} AND (${IS_SUSPECT}) LIMIT 1`);
      if (found.length > 0) await askForSnapshot(transaction, isOwn, `${name}`);
    }
  }
}

async function askForSnapshot({ query, queryEach }: Transaction, isOwn: string, name: string): Promise<void> {
  const [[tables] = []] = await query(`SELECT tables FROM trivet_stream WHERE ${isOwn}`);
  const states = JSON.parse(`${tables}`).map((state: { readonly table: string }) =>
    tableNameOf(state.table) === name ? { ...state, isStale: true } : state,
  );
  await queryEach(
    (v) => `UPDATE trivet_stream SET tables = c0 FROM ${v} WHERE ${isOwn}`,
    ["text"],
    [[JSON.stringify(states)]],
  );
}
