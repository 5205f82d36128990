import { quoteName, quoteText } from "../../core/store/sql/sql-tokens.ts";
import { columnNameOf, tableNameOf } from "./columns/columns.ts";
import type { Transaction } from "./database.ts";

/** Converts the sites' tables to version 3 of the schema, and asks for a snapshot of those that version 2 may have got wrong. */

const NEWLY_TAKEN = /^_key_types_*$/;

interface OldTableState {
  readonly table: string;
  readonly schema: {
    readonly key: readonly string[];
    readonly references: readonly { readonly columns: readonly string[] }[];
  };
  isStale: boolean;
}

export async function convertToVersion3(transaction: Transaction): Promise<void> {
  const { query, queryEach } = transaction;
  const converted = new Map<string, ReadonlySet<string> | null>();
  for (const [name] of await query("SELECT name FROM trivet_table"))
    converted.set(`${name}`, await convertTable(transaction, `${name}`));
  // One site at a time, because a large fleet has too many states for the memory.
  for (const [site] of await query("SELECT site FROM trivet_stream")) {
    const isOwn = `site = ${quoteText(`${site}`)}`;
    const [[tables] = []] = await query(`SELECT tables FROM trivet_stream WHERE ${isOwn}`);
    const states: OldTableState[] = JSON.parse(`${tables}`);
    for (const state of states) {
      const name = tableNameOf(state.table);
      const columns = converted.get(name);
      if (!columns) continue;
      const found = await query(
        `SELECT 1 FROM ${quoteName(name)} WHERE ${isOwn} AND (${isSuspect(state, columns)}) LIMIT 1`,
      );
      state.isStale ||= found.length > 0;
    }
    await queryEach(
      (v) => `UPDATE trivet_stream SET tables = c0 FROM ${v} WHERE ${isOwn}`,
      ["text"],
      [[JSON.stringify(states)]],
    );
  }
}

/** Resolves with the table's columns, or with null if a person has dropped it. */
async function convertTable(
  { query, columnsOf, addColumn }: Transaction,
  name: string,
): Promise<ReadonlySet<string> | null> {
  const columns = new Set((await columnsOf(name))?.keys());
  if (!columns.has("_born")) return null;
  const table = quoteName(name);
  // The longest name comes first, so that each new name is free.
  const taken = [...columns].filter((column) => NEWLY_TAKEN.test(column));
  for (const column of taken.sort().reverse()) {
    await query(`ALTER TABLE ${table} RENAME COLUMN ${column} TO ${column}_`);
    await query(
      `UPDATE ${table} SET _odd = replace(_odd, '"${column}":', '"${column}_":') WHERE _odd IS NOT NULL`,
    );
  }
  await addColumn(name, "_key_types", "text");
  return columns;
}

/** Returns the condition for the rows that may have been merged, shown alike or left incomplete. */
function isSuspect({ schema: { key, references } }: OldTableState, columns: ReadonlySet<string>): string {
  const existing = (ids: readonly string[]) => ids.map(columnNameOf).filter((column) => columns.has(column));
  return [
    `_odd LIKE '%{"hex":%' OR _odd LIKE '%{"omitted":%'`,
    ...existing(key).map((column) => `${quoteName(column)} IS NULL`),
    ...existing(references.flatMap((each) => each.columns)).map(
      (column) => `${quoteName(column)} IS NULL AND _odd LIKE ${quoteText(`%"${column}":%`)}`,
    ),
  ].join(" OR ");
}
