import { quoteText } from "../../core/store/sql/sql-tokens.ts";
import type { Cell, Transaction } from "./database.ts";

/**
 * `trivet_history` keeps whatever a site overwrites or deletes at head office, like a system-versioned table in SQL:2011. A theft is
 * noticed only later, and head office must then return to what it knew before. An insert needs no entry, so a sale costs nothing here.
 */

/** How long the history is kept, and so how late a theft may be noticed. */
export const HISTORY_DAYS = 30;
/** How many days the messages are kept. After a theft, those of the whole history must still be there to be set aside. */
export const MESSAGE_DAYS = { usual: 90, min: HISTORY_DAYS + 1 };
export const DAY_MS = 86_400_000;
const EPOCH = new Date(0).toISOString();
/** How many rows are in memory at a time. */
export const PAGE_ROWS = 200;

/** A site's single values. The other entries are rows, under the name of their table. No such name begins with `trivet_`. */
export type SiteValue = "trivet_stream.timelines" | "trivet_stream.tables" | "trivet_site.roster";

export interface OldVersion {
  readonly site: string;
  readonly name: string;
  /** When a row got this content. A `SiteValue` needs none, because its versions follow each other without gaps. */
  readonly storedAt?: Cell;
  readonly content: string;
}

export async function addHistory(
  { queryEach }: Transaction,
  versions: readonly OldVersion[],
  now: string,
): Promise<void> {
  await queryEach(
    (v) => `INSERT INTO trivet_history (site, name, stored_at, replaced_at, content) SELECT * FROM ${v}`,
    ["text", "text", "time", "time", "text"],
    versions.map(({ site, name, storedAt, content }) => [site, name, storedAt ?? EPOCH, now, content]),
  );
}

/** Resolves with what the value was at `time`, or with null if it has not changed since. */
export async function readValueAt(
  { query }: Transaction,
  site: string,
  name: SiteValue,
  time: string,
): Promise<string | null> {
  const [row] = await query(
    `SELECT content FROM trivet_history WHERE ${replacedSince(site, name, time)} ORDER BY replaced_at, id LIMIT 1`,
  );
  return row ? `${row[0]}` : null;
}

/**
 * Deletes a page of the versions that the site has replaced since `time`. Resolves with those that were current at that time, or with null if
 * none was left.
 */
export async function takeRowsAt(
  { query }: Transaction,
  site: string,
  table: string,
  time: string,
): Promise<readonly string[] | null> {
  const page = `SELECT id FROM trivet_history WHERE ${replacedSince(site, table, time)} LIMIT ${PAGE_ROWS}`;
  const taken = await query(
    `DELETE FROM trivet_history WHERE id IN (${page}) RETURNING CASE WHEN stored_at < '${time}' THEN content END`,
  );
  return taken.length === 0 ? null : taken.flatMap(([content]) => (content === null ? [] : `${content}`));
}

/** Deletes the entries that a return to `time` has used up. The roster stays, because an order may need it again. */
export async function forgetHistorySince({ query }: Transaction, site: string, time: string): Promise<void> {
  await query(
    `DELETE FROM trivet_history WHERE site = ${quoteText(site)} AND replaced_at >= '${time}' AND name <> 'trivet_site.roster'`,
  );
}

export async function pruneHistory(
  { query }: Transaction,
  sites: readonly string[],
  now: string,
): Promise<void> {
  if (sites.length === 0) return;
  // The extra day covers the time between `trivet site rekey` and the collector's work.
  const oldest = new Date(Date.parse(now) - (HISTORY_DAYS + 1) * DAY_MS).toISOString();
  for (const table of ["trivet_history", "trivet_old_value"])
    await query(`DELETE FROM ${table} WHERE site IN (${sites.map(quoteText)}) AND replaced_at < '${oldest}'`);
}

function replacedSince(site: string, name: string, time: string): string {
  return `site = ${quoteText(site)} AND replaced_at >= '${time}' AND name = ${quoteText(name)}`;
}
