import type { PlainValue } from "../../../core/store/data/row-change.ts";
import type { Cell } from "../database.ts";

/** A range of positions, including both ends. */
export type Span = readonly [first: number, last: number];

export function isWithin(lineage: readonly Span[], position: number): boolean {
  return lineage.some(([first, last]) => first <= position && position <= last);
}

/** The kinds of events that `doubles.ts` describes. Unlike the others, they also count outside the site's lineage. */
export const MARKS = ["double", "original", "returned", "copy"] as const;

/** A row's event at a position. The event counts only while the site's lineage includes that position. */
export type RowEvent = readonly [
  kind: "revived" | "purged" | "rekeyed" | (typeof MARKS)[number],
  position: number,
];

/**
 * A row at head office. A site may use a key again, so a row is identified by its site, its key and `born`. `trivet_history` stores these
 * fields by name. docs/office-database.md has the states of a row, and the transitions between them.
 */
export interface RowVersion {
  readonly site: string;
  /** See `keyOf`. */
  key: string;
  /** See `RowKey.types`. It is null if the row was last written before version 3 of the schema. */
  keyTypes: string | null;
  /** The position of the first message about the row. */
  readonly born: number;
  /** True if that message was the row's insert. A row that came in a snapshot may be much older. */
  isExact: boolean;
  /** The position of the last message about the row. */
  changed: number;
  /** The time at which a restore took the row from the site, or null. */
  goneAt: Cell;
  /** The time at which the site deleted the row, or null. */
  purgedAt: Cell;
  /** What the other fields no longer show since a restore. The next restore may return to it. Most rows have no events. */
  events: readonly RowEvent[];
  /** The values that are not NULL, by the name of their column at head office. */
  values: ReadonlyMap<string, PlainValue>;
  /** The surrogate keys that columns show in place of `values`. See `surrogate-keys.ts`. A current row has only those of `showKeys` and `Spellings`. */
  shown: ReadonlyMap<string, PlainValue>;
  /** True if another row has taken this tombstone's key. It then shows a surrogate key, if its key has room for one. */
  isDisplaced: boolean;
  /** The time at which head office wrote this version. */
  readonly storedAt: Cell;
}

/** What a message says about a row. */
export type Content = Pick<RowVersion, "values" | "shown">;

/** A row for the time of one transaction. */
export interface StoredRow extends RowVersion {
  isDeleted: boolean;
  /** The version that the database has, or null for a new row. */
  readonly stored: RowVersion | null;
  /** The columns whose values that version has in `_odd`. */
  readonly oddColumns?: readonly string[];
}

/** The condition for the rows that the site has now. */
export const IS_CURRENT = "gone_at IS NULL AND purged_at IS NULL";
/** The condition for the purged and the gone rows. */
export const IS_TOMBSTONE = `NOT (${IS_CURRENT})`;

/** True if the site has the row now. */
export function isCurrent({ goneAt, purgedAt }: RowVersion): boolean {
  return goneAt === null && purgedAt === null;
}

/** True if the row is purged or gone. */
export function isTombstone(row: RowVersion): boolean {
  return !isCurrent(row);
}
