import { isDeepStrictEqual } from "node:util";
import { foldKey } from "../keys/collations.ts";
import { shownIn } from "../keys/surrogate-keys.ts";
import type { Source } from "./source.ts";
import { isWithin, type RowEvent, type RowVersion, type Span, type StoredRow } from "./stored-row.ts";

/**
 * A row that arrives may be a new one, or the return of one that head office keeps as purged or gone. If it returns unchanged within the
 * transaction that has deleted it, it was never purged. In any other doubtful case both rows count, and the earlier one is marked as a
 * possible *double*. That is a problem of the site until a person has said whether to keep such rows or to drop them.
 *
 * A restore may undo the return. The earlier row is then current again, and one of its copies must take over its mark. These events keep track:
 *
 * - "double" is the mark. Its position is that of the transaction that has caused it.
 * - "original" is on a row that has lost its mark in this way. It has the position of its first mark.
 * - "returned" is the position at which that last happened.
 * - "copy" is on the later row. Its position is the birth of the earliest row that it may be a copy of, or `ANY_AGE`.
 *
 * A migration may come between a row and its return, so only the columns that it has left alone are compared: see `isComparable`.
 * For a row that returns under another key, see `renumbered.ts`, and `arrivals.ts` if it comes without an insert. For its children, see
 * `inherit-marks.ts`.
 */

export const ANSWERS = ["keep", "drop"] as const;
export type Answer = (typeof ANSWERS)[number];
/** The condition for the marked rows. */
export const IS_DOUBLE = "_events LIKE '%double%'";
/** A row that came in a snapshot may be of any age, or a copy itself. */
const ANY_AGE = 0;

export function isDouble({ events }: RowVersion): boolean {
  return events.some(([kind]) => kind === "double");
}

/** Returns the position at which the transaction began that has made the row a possible double. */
export function markedAt(row: RowVersion): number | undefined {
  return positionOf(row, "double");
}

export function positionOf({ events }: RowVersion, wanted: RowEvent[0]): number | undefined {
  return events.find(([kind]) => kind === wanted)?.[1];
}

export function markDouble(row: StoredRow, transaction: number): StoredRow {
  return isDouble(row) ? row : { ...row, events: [...row.events, ["double", transaction]] };
}

export function unmarkDouble(row: StoredRow): StoredRow {
  return { ...row, events: row.events.filter(([kind]) => kind !== "double") };
}

/** Notes that the `arrived` row may be the return of the `tombstone`. */
export function noteCopy(arrived: StoredRow, tombstone: RowVersion): StoredRow {
  if (isCopy(arrived)) return arrived;
  const born = positionOf(tombstone, "copy") ?? (tombstone.isExact ? tombstone.born : ANY_AGE);
  return { ...arrived, events: [...arrived.events, ["copy", born]] };
}

/** Notes that the row may be a copy, of a row that is not known. */
export function noteCopyOfAny(row: StoredRow): StoredRow {
  return { ...row, events: [...forgetCopy(row).events, ["copy", ANY_AGE]] };
}

export function forgetCopy(row: StoredRow): StoredRow {
  return { ...row, events: row.events.filter(([kind]) => kind !== "copy") };
}

export function isCopy(row: RowVersion): boolean {
  return positionOf(row, "copy") !== undefined;
}

/** True if the row may be a copy of one that was born within `lineage`. */
export function hasOriginalWithin(lineage: readonly Span[], row: RowVersion): boolean {
  const born = positionOf(row, "copy");
  return born !== undefined && (born === ANY_AGE || isWithin(lineage, born));
}

/** Call this for a marked row that is current again from `position` on. */
export function returnMarked(row: StoredRow, position: number): StoredRow {
  const firstMark = positionOf(row, "original") ?? markedAt(row) ?? position;
  const others = unmarkDouble(row).events.filter(([kind]) => kind !== "original" && kind !== "returned");
  return { ...row, events: [...others, ["original", firstMark], ["returned", position]] };
}

/** True if the row has lost its mark since `position`. */
export function hasReturnedSince(position: number | undefined, row: RowVersion): boolean {
  return position !== undefined && position <= (positionOf(row, "returned") ?? -1);
}

/** Undoes `returnMarked`, for a row that leaves again before a copy has taken over its mark. */
export function markAgain(row: StoredRow): StoredRow {
  const events = row.events.filter(([kind]) => kind !== "returned");
  return markDouble({ ...row, events }, positionOf(row, "original") ?? row.changed);
}

/** True if the site has `sent` the values that it last had for the row. */
export function isUnchanged({ layout }: Source, row: RowVersion, sent: RowVersion["values"]): boolean {
  return isDeepStrictEqual(new Map([...row.values].filter(([column]) => !layout.dropped.has(column))), sent);
}

/** True if the site's table has the column now, and has had it since before `position`. */
export function isComparable({ layout }: Source, column: string, position: number): boolean {
  return layout.types.has(column) && (layout.addedAt.get(column) ?? -1) < position;
}

/** True if no column tells the `arrived` row from the `tombstone`. */
function isAlike(source: Source, tombstone: RowVersion, arrived: RowVersion): boolean {
  // A refill may be what gives an added column its first values.
  const isUnfilled = (column: string): boolean =>
    source.layout.addedAt.has(column) && !tombstone.values.has(column);
  return source.layout.types
    .keys()
    .filter((column) => isComparable(source, column, tombstone.changed) && !isUnfilled(column))
    .every((column) => isDeepStrictEqual(tombstone.values.get(column), arrived.values.get(column)));
}

/** True if the message's transaction has purged the row. */
export function isJustPurged({ transaction, position }: Source, row: RowVersion): boolean {
  return row.purgedAt !== null && row.goneAt === null && transaction <= row.changed && row.changed < position;
}

/** True if the `arrived` row may be the `tombstone`, whose key it has. */
export function mayHaveReturned(source: Source, tombstone: RowVersion, arrived: RowVersion): boolean {
  // The lines of two invoices are often alike.
  const hasOtherParent = source.relations
    .from(source.table)
    .some(
      ({ parent, columns }) =>
        source.isSure(parent) &&
        columns.some((column) => tombstone.shown.has(column)) &&
        foldKey(shownIn(tombstone, columns)) !== foldKey(shownIn(arrived, columns)),
    );
  if (hasOtherParent) return false;
  // After a restore, an insert is a new sale, however much it resembles one that is gone. But a dump also consists of inserts.
  const isNewTable = source.transaction <= source.since && source.since < source.position;
  const mayReturn = tombstone.goneAt === null || !arrived.isExact || isNewTable || source.isBlank;
  return isJustPurged(source, tombstone) || (mayReturn && isAlike(source, tombstone, arrived));
}

export type Sourced = readonly [Source, StoredRow];
