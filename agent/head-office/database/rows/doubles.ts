import { hash } from "node:crypto";
import { isDeepStrictEqual } from "node:util";
import { quoteText } from "../../../core/store/sql/sql-tokens.ts";
import type { Cells, Transaction } from "../database.ts";
import { foldKey } from "../keys/collations.ts";
import { shownIn } from "../keys/substitutes.ts";
import type { RowPlace } from "./job.ts";
import type { Source } from "./source.ts";
import type { RowVersion, StoredRow } from "./stored-row.ts";

/**
 * A row that arrives may be a new one, or the return of one that head office keeps as purged or gone. If it returns unchanged within the
 * transaction that has deleted it, it was never purged. In any other doubtful case both rows count, and the earlier one is marked as a
 * possible *double*. That is a problem of the site until a person has said whether to keep such rows or to drop them.
 *
 * A row that returns under another key is found by its other values. For that, `trivet_purge` has a digest of each row that the site's
 * last transaction has purged.
 */

export const ANSWERS = ["keep", "drop"] as const;
export type Answer = (typeof ANSWERS)[number];
/** The condition for the marked rows. */
export const IS_DOUBLE = "_events LIKE '%double%'";

export function isDouble({ events }: RowVersion): boolean {
  return events.some(([kind]) => kind === "double");
}

export function markDouble(row: StoredRow, position: number): StoredRow {
  return isDouble(row) ? row : { ...row, events: [...row.events, ["double", position]] };
}

export function unmarkDouble(row: StoredRow): StoredRow {
  return { ...row, events: row.events.filter(([kind]) => kind !== "double") };
}

/** True if the site has `sent` the values that it last had for the row. */
export function isUnchanged({ layout }: Source, row: RowVersion, sent: RowVersion["values"]): boolean {
  return isDeepStrictEqual(new Map([...row.values].filter(([column]) => !layout.dropped.has(column))), sent);
}

/** True if the message's transaction has purged the row. */
export function isJustPurged({ transaction, position }: Source, row: RowVersion): boolean {
  return row.purgedAt !== null && row.goneAt === null && transaction <= row.changed && row.changed < position;
}

/** True if the `arrived` row may be the `former` one, whose key it has. */
export function mayHaveReturned(source: Source, former: RowVersion, arrived: RowVersion): boolean {
  // The lines of two invoices are often alike.
  const hasOtherParent = source.relations
    .from(source.table)
    .some(
      ({ parent, columns }) =>
        source.isSure(parent) &&
        columns.some((column) => former.shown.has(column)) &&
        foldKey(shownIn(former, columns)) !== foldKey(shownIn(arrived, columns)),
    );
  if (hasOtherParent) return false;
  // After a restore, an insert is a new sale, however much it resembles one that is gone. But a dump also consists of inserts.
  const isNewTable = source.transaction <= source.since && source.since < source.position;
  const mayReturn = former.goneAt === null || !arrived.isExact || isNewTable || source.isBlank;
  return isJustPurged(source, former) || (mayReturn && isUnchanged(source, former, arrived.values));
}

export type Sourced = readonly [Source, StoredRow];

/** Records the `purged` rows of one table, and forgets those of the sites' earlier transactions. Resolves with the new entries. */
export async function addPurges(
  { queryEach }: Transaction,
  purged: readonly Sourced[],
): Promise<readonly Cells[]> {
  const entries = purged.flatMap(([source, row]) => {
    const entry = toEntry(source, row);
    return entry ? [[...entry, `${row.born}`, row.key]] : [];
  });
  await queryEach(
    (v) =>
      `INSERT INTO trivet_purge (site, name, began, digest, born, key) SELECT * FROM ${v} WHERE true ON CONFLICT DO NOTHING`,
    ["text", "text", "integer", "text", "integer", "text"],
    entries,
  );
  return entries;
}

/** Forgets the rows that the site has purged before this transaction. */
export async function forgetEarlierPurges({ query }: Transaction, source: Source): Promise<void> {
  await query(`DELETE FROM trivet_purge WHERE ${ownOf(source)} AND began < ${source.transaction}`);
}

/** For each `inserted` row, takes the entry of a row with the same values that its transaction has purged. Resolves with their places. */
export async function takeRenumbered(
  { query, queryEach }: Transaction,
  inserted: readonly Sourced[],
): Promise<readonly (readonly [Source, RowPlace])[]> {
  const entries = inserted.flatMap(([source, row], nth) => {
    const entry = toEntry(source, row);
    return entry ? [[...entry, `${nth}`]] : [];
  });
  const found = await queryEach(
    (v) => `SELECT c4, c3 FROM ${v} WHERE EXISTS
      (SELECT 1 FROM trivet_purge WHERE site = c0 AND name = c1 AND began = c2 AND digest = c3)`,
    ["text", "text", "integer", "text", "integer"],
    entries,
  );
  const places: (readonly [Source, RowPlace])[] = [];
  for (const [nth, digest] of found) {
    const [source] = inserted[Number(nth)] ?? [];
    if (source === undefined) continue;
    const isAlike = `${ownOf(source)} AND began = ${source.transaction} AND digest = '${digest}'`;
    const taken = await query(`DELETE FROM trivet_purge WHERE ${isAlike}
      AND born = (SELECT min(born) FROM trivet_purge WHERE ${isAlike}) RETURNING key, born`);
    for (const [key, born] of taken) places.push([source, [`${key}`, Number(born)]]);
  }
  return places;
}

/** Returns null if the row has nothing but its key. */
function toEntry({ site, table, transaction, layout }: Source, { values }: RowVersion): Cells | null {
  const others = [...values].filter(([column]) => layout.types.has(column) && !layout.key.includes(column));
  if (others.length === 0) return null;
  const text = JSON.stringify(others.toSorted(([one], [other]) => (one < other ? -1 : 1)));
  return [site, table, `${transaction}`, hash("sha256", text, "base64url").slice(0, 22)];
}

function ownOf({ site, table }: Source): string {
  return `site = ${quoteText(site)} AND name = ${quoteText(table)}`;
}
