import { quoteText } from "../../../core/store/sql/sql-tokens.ts";
import type { Cells, Transaction } from "../database.ts";
import { PAGE_ROWS } from "../history.ts";
import type { RowPlace } from "../rows/job.ts";
import type { Source } from "../rows/source.ts";
import { isCurrent, type StoredRow } from "../rows/stored-row.ts";
import { type Move, targetOf } from "./relations.ts";
import { shownIn } from "./surrogate-keys.ts";

/**
 * `trivet_reference` finds the tombstones that refer to a key. A real index would do, but building one locks a table that all sites
 * share, so no site may cause that. A current row needs no entry, so a sale costs nothing here. An entry may be outdated.
 */

export interface Referrer {
  readonly target: string;
  readonly child: string;
  readonly place: RowPlace;
}

/** Returns the entries that a row needs. */
export function referencesOf({ site, table, relations }: Source, row: StoredRow): readonly Cells[] {
  if (row.isDeleted || isCurrent(row)) return [];
  const targets = relations.from(table).flatMap((link) => {
    const values = shownIn(row, link.columns);
    return values.includes(null) ? [] : targetOf(link, values);
  });
  return [...new Set(targets)].map((target) => [
    site,
    target,
    table,
    row.key,
    `${row.born}`,
    `${row.changed}`,
  ]);
}

export async function addReferences({ queryEach }: Transaction, entries: readonly Cells[]): Promise<void> {
  await queryEach(
    (v) => `INSERT INTO trivet_reference (site, target, child, key, born, changed)
      SELECT * FROM ${v} WHERE true ON CONFLICT (site, target, child, key, born) DO UPDATE SET changed = excluded.changed`,
    ["text", "text", "text", "text", "integer", "integer"],
    entries,
  );
}

/** Deletes up to `PAGE_ROWS` of the entries that the moves concern, and resolves with them. */
export async function takeReferrers(
  { queryEach }: Transaction,
  site: string,
  moves: readonly Move[],
): Promise<readonly Referrer[]> {
  const found = await queryEach(
    (v) => `SELECT site, target, child, key, born FROM ${v} JOIN trivet_reference
      ON site = c0 AND target = c1 AND changed < c2 LIMIT ${PAGE_ROWS}`,
    ["text", "text", "integer"],
    moves.map(({ target, before }) => [site, target, `${before}`]),
  );
  // SQLite applies the limit to each move.
  const page = found.slice(0, PAGE_ROWS);
  await queryEach(
    (v) => `DELETE FROM trivet_reference WHERE (site, target, child, key, born) IN (SELECT * FROM ${v})`,
    ["text", "text", "text", "text", "integer"],
    page,
  );
  return page.map(([, target, child, key, born]) => ({
    target: `${target}`,
    child: `${child}`,
    place: [`${key}`, Number(born)],
  }));
}

/** True if a row that was made after the site's restored backup refers to one of these `rows`. */
export async function hasLaterReferrer(
  { queryEach }: Transaction,
  { site, table, layout, lineage }: Source,
  rows: readonly StoredRow[],
): Promise<boolean> {
  const isOwn = lineage.map(([first, last]) => `born BETWEEN ${first} AND ${last}`).join(" OR ");
  const found = await queryEach(
    (v) =>
      `SELECT 1 FROM ${v} JOIN trivet_reference ON site = c0 AND target = c1 WHERE NOT (${isOwn}) LIMIT 1`,
    ["text", "text"],
    rows.map((row) => [site, targetOf({ parent: table, unique: null }, shownIn(row, layout.key))]),
  );
  return found.length > 0;
}

export async function forgetReferences({ query }: Transaction, site: string): Promise<void> {
  await query(`DELETE FROM trivet_reference WHERE site = ${quoteText(site)}`);
}
