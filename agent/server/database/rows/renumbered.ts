import { hash } from "node:crypto";
import { isDeepStrictEqual } from "node:util";
import type { PlainValue } from "../../../core/store/data/row-change.ts";
import { quoteText } from "../../../core/store/sql/sql-tokens.ts";
import type { Cells, Transaction } from "../database.ts";
import { isComparable, isDouble, isJustPurged, markDouble, noteCopy, type Sourced } from "./doubles.ts";
import type { RowPlace } from "./job.ts";
import type { Source } from "./source.ts";
import type { RowVersion, StoredRow } from "./stored-row.ts";

/**
 * A transaction *renumbers* a row if it purges it and inserts its values under another key, in either order. Such a pair is found by a
 * digest of the values. A transaction may arrive in many batches, so `trivet_purge` has an entry for each row that the site's last one has
 * purged or inserted. A pair uses up both of its entries.
 */

/** What the search needs of a `FleetTable`. */
interface Rows {
  readAt(site: string, places: readonly RowPlace[]): Promise<readonly StoredRow[]>;
  write(rows: readonly StoredRow[]): Promise<void>;
}

type Op = "purge" | "insert";

/** Returns no entry if the row has nothing but its key. */
export function toEntries(op: Op, [source, row]: Sourced): readonly Cells[] {
  const hasOthers = row.values.keys().some((column) => !source.layout.key.includes(column));
  return hasOthers ? [toEntry(op, source, row)] : [];
}

/** Returns a row of `trivet_purge`. */
export function toEntry(op: string, source: Source, row: RowVersion): Cells {
  const { site, table, transaction } = source;
  const compared = withoutKeys(source, row).filter(([column]) => isComparable(source, column, transaction));
  const text = JSON.stringify(compared.toSorted(([one], [other]) => (one < other ? -1 : 1)));
  const digest = hash("sha256", text, "base64url").slice(0, 22);
  return [site, table, `${transaction}`, digest, op, `${row.born}`, row.key];
}

/**
 * Returns the values that a renumbering leaves alone. A foreign key changes with its parent. That is harmless if the row can inherit the
 * parent's mark, which only a kept parent can have. No site renumbers a published table.
 */
function withoutKeys(
  { table, layout, relations, isKept }: Source,
  { values }: RowVersion,
): readonly (readonly [string, PlainValue])[] {
  const isPublished = (name: string): boolean =>
    relations.tables.some((each) => each.table === name && each.schema.isPublished);
  const foreignKeys = relations
    .from(table)
    .filter(({ parent, unique }) => !unique && !isKept(parent) && !isPublished(parent))
    .flatMap(({ columns }) => columns);
  return [...values].filter(([column]) => !layout.key.includes(column) && !foreignKeys.includes(column));
}

export async function addEntries({ queryEach }: Transaction, entries: readonly Cells[]): Promise<void> {
  await queryEach(
    (v) =>
      `INSERT INTO trivet_purge (site, name, began, digest, op, born, key) SELECT * FROM ${v} WHERE true ON CONFLICT DO NOTHING`,
    ["text", "text", "integer", "text", "text", "integer", "text"],
    entries,
  );
}

/** Forgets the entries of each source's earlier transactions. */
export async function forgetEarlierEntries(
  { queryEach }: Transaction,
  sources: readonly Source[],
): Promise<void> {
  await queryEach(
    (v) => `DELETE FROM trivet_purge WHERE (site, name, began, digest, op, born) IN
      (SELECT site, name, began, digest, op, born FROM ${v} JOIN trivet_purge ON site = c0 AND name = c1 AND began < c2)`,
    ["text", "text", "integer"],
    sources.map(({ site, table, transaction }) => [site, table, `${transaction}`]),
  );
}

/** Returns the condition for the rows that have an entry in the source's transaction. */
export function hasEntry(source: Source): string {
  return `_born IN (SELECT born FROM trivet_purge WHERE ${ownOf(source)})`;
}

/** Marks the purged row of each pair that the stored `entries` complete. They are of one transaction, whose `last` message is written. */
export async function markPairs(
  transaction: Transaction,
  rows: Rows,
  last: Source,
  entries: readonly Cells[],
): Promise<void> {
  const found = await transaction.queryEach(
    (v) => `SELECT c0 FROM ${v} WHERE EXISTS
      (SELECT 1 FROM trivet_purge WHERE ${ownOf(last)} AND digest = c0 AND op = c1)`,
    ["text", "text"],
    entries.map(([, , , digest, op]) => [`${digest}`, op === "purge" ? "insert" : "purge"]),
  );
  // Each round uses up an entry, and a digest is done once it has no pair left.
  for (const digest of new Set(found.map(([each]) => `${each}`)))
    while (await markPair(transaction, rows, last, digest));
}

/** Looks at the oldest purged row with this digest, and at the first insert since its birth. Resolves with false if there are none. */
async function markPair({ query }: Transaction, rows: Rows, last: Source, digest: string): Promise<boolean> {
  const isAlike = (op: Op): string => `${ownOf(last)} AND digest = '${digest}' AND op = '${op}'`;
  const findFirst = async (op: Op, after: number): Promise<RowPlace | undefined> => {
    const sql = `SELECT key, born FROM trivet_purge WHERE ${isAlike(op)} AND born > ${after} ORDER BY born LIMIT 1`;
    const [entry] = await query(sql);
    return entry && [`${entry[0]}`, Number(entry[1])];
  };
  const useUp = (op: Op, [, born]: RowPlace) =>
    query(`DELETE FROM trivet_purge WHERE ${isAlike(op)} AND born = ${born}`);

  const purge = await findFirst("purge", -1);
  const insert = purge && (await findFirst("insert", purge[1]));
  if (!purge || !insert) return false;
  const found = await rows.readAt(last.site, [purge, insert]);
  const former = found.find(({ born }) => born === purge[1]);
  const arrived = found.find(({ born }) => born === insert[1]);
  const next = { ...last, position: last.position + 1 };
  if (former === undefined || !isJustPurged(next, former)) {
    await useUp("purge", purge);
    return true;
  }
  await useUp("insert", insert);
  if (arrived && isNewSale(next, former, arrived)) return true;
  await useUp("purge", purge);
  const copies = arrived ? [noteCopy(arrived, former)] : [];
  await rows.write(isDouble(former) ? copies : [markDouble(former, last.transaction), ...copies]);
  return true;
}

/** True for what a till does when it sells and then purges in one transaction. */
function isNewSale(source: Source, former: RowVersion, arrived: RowVersion): boolean {
  if (former.changed < arrived.born) return false;
  if (source.transaction <= former.born && isJustPurged(source, arrived)) return true;
  // The lines of two invoices are often alike. If the invoice is a copy, its lines inherit its mark.
  const differs = (column: string): boolean =>
    !isDeepStrictEqual(former.values.get(column), arrived.values.get(column));
  return source.relations
    .from(source.table)
    .some(({ parent, columns }) => source.isKept(parent) && columns.some(differs));
}

/** Returns the condition for the entries of the source's transaction. */
export function ownOf({ site, table, transaction }: Source): string {
  return `site = ${quoteText(site)} AND name = ${quoteText(table)} AND began = ${transaction}`;
}
