import { isDeepStrictEqual } from "node:util";
import { quoteText } from "../../../core/store/sql/sql-tokens.ts";
import { type Cells, storableJson, type Transaction } from "../database.ts";
import type { Source } from "./source.ts";
import { isWithin, type RowVersion, type StoredRow } from "./stored-row.ts";

/**
 * Head office's tables follow the site, also when it restores a backup. But a change that the site made after that backup has really
 * happened, such as the payment of an open tab. So `trivet_undone` keeps the values that a restore takes back. Rows that were inserted after
 * the backup need no entry, because they stay in their table as gone.
 */

/**
 * Returns the entry for a row that is about to be written, or null if it needs none. A write moves the row's last change into the site's lineage,
 * so no loss is recorded twice.
 */
export function findUndone(
  table: string,
  row: StoredRow,
  { lineage, isRestoring, knowsAllRows }: Source,
  now: string,
): Cells | null {
  const { stored, isDeleted } = row;
  // A row of the backup that head office does not have is one whose deletion the restore takes back.
  if (stored === null)
    return isRestoring && knowsAllRows && !row.isExact
      ? [row.site, table, row.key, now, null, toJson(row)]
      : null;
  if (isWithin(lineage, stored.changed)) return null;
  const isOverwritten = row.changed !== stored.changed && !isDeepStrictEqual(row.values, stored.values);
  if (!isDeleted && !isOverwritten) return null;
  return [row.site, table, stored.key, now, toJson(stored), isDeleted ? null : toJson(row)];
}

export async function addUndone({ queryEach }: Transaction, entries: readonly Cells[]): Promise<void> {
  await queryEach(
    (v) => `INSERT INTO trivet_undone (site, table_name, key, undone_at, lost, restored) SELECT * FROM ${v}`,
    ["text", "text", "text", "time", "json", "json"],
    entries,
  );
}

export async function countUndone(
  { query }: Transaction,
  site: string,
  table: string,
  since: string,
): Promise<number> {
  const [[found] = []] = await query(
    `SELECT count(*) ${undoneSince(site, since)} AND table_name = ${quoteText(table)}`,
  );
  return Number(found);
}

/** Call this when the site's rows have returned to `time`. They then have their values again. */
export async function forgetUndoneSince({ query }: Transaction, site: string, time: string): Promise<void> {
  await query(`DELETE ${undoneSince(site, time)}`);
}

function undoneSince(site: string, time: string): string {
  return `FROM trivet_undone WHERE site = ${quoteText(site)} AND undone_at >= '${time}'`;
}

function toJson({ values }: RowVersion): string {
  return storableJson(JSON.stringify(Object.fromEntries(values)));
}
