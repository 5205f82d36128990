import { isDeepStrictEqual } from "node:util";
import { foldKey } from "../keys/collations.ts";
import { shownIn } from "../keys/substitutes.ts";
import type { Source } from "./source.ts";
import { isWithin, type RowEvent, type RowVersion, type Span, type StoredRow } from "./stored-row.ts";

/**
 * A row that arrives may be a new one, or the return of one that head office keeps as purged or gone. If it returns unchanged within the
 * transaction that has deleted it, it was never purged. In any other doubtful case both rows count, and the earlier one is marked as a
 * possible *double*. That is a problem of the site until a person has said whether to keep such rows or to drop them.
 *
 * A restore may undo the return. The earlier row is then current again, and the later one, which is gone, is the double. These events keep track:
 *
 * - "double" is the mark. Its position is that of the transaction that has caused it.
 * - "original" replaces the mark while a restore has brought the row back without its copy.
 * - "copy" is on the later row. Its position is the birth of the earliest row that it may be a copy of.
 *
 * A migration may come between a row and its return, so only the columns that it has left alone are compared: see `isComparable`.
 * For a row that returns under another key, see `renumbered.ts`. For its children, see `inherit-marks.ts`.
 */

export const ANSWERS = ["keep", "drop"] as const;
export type Answer = (typeof ANSWERS)[number];
/** The condition for the marked rows. */
export const IS_DOUBLE = "_events LIKE '%double%'";

export function isDouble({ events }: RowVersion): boolean {
  return events.some(([kind]) => kind === "double");
}

/** Returns the position at which the transaction began that has made the row a possible double. */
export function markedAt(row: RowVersion): number | undefined {
  return positionOf(row, "double");
}

function positionOf({ events }: RowVersion, wanted: RowEvent[0]): number | undefined {
  return events.find(([kind]) => kind === wanted)?.[1];
}

export function markDouble(row: StoredRow, transaction: number): StoredRow {
  return isDouble(row) ? row : { ...row, events: [...row.events, ["double", transaction]] };
}

export function unmarkDouble(row: StoredRow): StoredRow {
  return { ...row, events: row.events.filter(([kind]) => kind !== "double") };
}

/** Notes that the `arrived` row may be the return of the `former` one. */
export function noteCopy(arrived: StoredRow, former: RowVersion): StoredRow {
  if (positionOf(arrived, "copy") !== undefined) return arrived;
  // A row that came in a snapshot may be of any age, or a copy itself.
  const born = positionOf(former, "copy") ?? (former.isExact ? former.born : 0);
  return { ...arrived, events: [...arrived.events, ["copy", born]] };
}

export function forgetCopy(row: StoredRow): StoredRow {
  return { ...row, events: row.events.filter(([kind]) => kind !== "copy") };
}

/** True if the row may be a copy of one that was born within `history`. */
export function hasOriginalWithin(history: readonly Span[], row: RowVersion): boolean {
  const born = positionOf(row, "copy");
  return born !== undefined && isWithin(history, born);
}

/** Call this for a marked row that is in the site's data again, while the cause of its mark is not. */
export function suspendMark(row: StoredRow): StoredRow {
  const events = row.events
    .filter(([kind]) => kind !== "original")
    .map(([kind, position]): RowEvent => [kind === "double" ? "original" : kind, position]);
  return { ...row, events };
}

/** Call this for a row that a restore has left purged. It is marked exactly if the cause of its mark, or of its earlier one, is within `history`. */
export function followMark(history: readonly Span[], row: StoredRow): StoredRow {
  const marked = markedAt(row);
  if (marked !== undefined && !isWithin(history, marked)) return suspendMark(row);
  const transaction = positionOf(row, "original");
  if (transaction === undefined || !isWithin(history, transaction)) return row;
  return markDouble({ ...row, events: row.events.filter(([kind]) => kind !== "original") }, transaction);
}

/** True if the site has `sent` the values that it last had for the row. */
export function isUnchanged({ layout }: Source, row: RowVersion, sent: RowVersion["values"]): boolean {
  return isDeepStrictEqual(new Map([...row.values].filter(([column]) => !layout.dropped.has(column))), sent);
}

/** True if the site's table has the column now, and has had it since before `position`. */
export function isComparable({ layout }: Source, column: string, position: number): boolean {
  return layout.types.has(column) && (layout.addedAt.get(column) ?? -1) < position;
}

/** True if no column tells the `arrived` row from the `former` one. */
function isAlike(source: Source, former: RowVersion, arrived: RowVersion): boolean {
  // A refill may be what gives an added column its first values.
  const isUnfilled = (column: string): boolean =>
    source.layout.addedAt.has(column) && !former.values.has(column);
  return source.layout.types
    .keys()
    .filter((column) => isComparable(source, column, former.changed) && !isUnfilled(column))
    .every((column) => isDeepStrictEqual(former.values.get(column), arrived.values.get(column)));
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
  return isJustPurged(source, former) || (mayReturn && isAlike(source, former, arrived));
}

export type Sourced = readonly [Source, StoredRow];
