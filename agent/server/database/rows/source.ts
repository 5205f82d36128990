import type { Layout } from "../columns/site-schema.ts";
import type { Move, Relations } from "../keys/relations.ts";
import type { Span, StoredRow } from "./stored-row.ts";

/** Where a change comes from. */
export interface Source {
  readonly site: string;
  /** See `TableState.table`. */
  readonly table: string;
  readonly layout: Layout;
  readonly relations: Relations;
  /** The position of the message. See `SiteStream.positionOf`. */
  readonly position: number;
  /** The position of the reset whose snapshot is running, or else `position`. A row that arrives without an insert is at least that old. */
  readonly since: number;
  /** Like `since`, but if one reset has cut short the snapshot of another, the first of them. Such a row may be that old. */
  readonly earliest: number;
  /** The position at which the message's transaction began. */
  readonly transaction: number;
  /** True if that transaction has purged a row before this message. */
  readonly followsPurge: boolean;
  /** See `SiteStream.lineageOf`. */
  readonly lineage: readonly Span[];
  /** True if rows that the site deletes stay, as purged. */
  readonly keepsPurged: boolean;
  /** True if head office owns the table. A key then always means the same row, so no row gets a surrogate key. */
  readonly isPublished: boolean;
  /** True if the site has begun this timeline without any data. */
  readonly isBlank: boolean;
  /** True from a restore until the end of its snapshot. */
  readonly isRestoring: boolean;
  /** True if head office had all of the site's rows before the last restore, under the keys that they have now. */
  readonly knowsAllRows: boolean;
  /** See `TableState.addedSince`. */
  readonly addedSince: number | undefined;
  /** See `TableState.hasNewKey`. */
  readonly hasNewKey: boolean;
  /** True if head office keeps that table's purged rows. */
  readonly isKept: (table: string) => boolean;
  /** True if head office keeps that table's purged rows, and none of them may be a double. */
  readonly isSure: (table: string) => boolean;
  /** Called for each row that is written. */
  readonly onWritten: (row: StoredRow) => void;
  /** Called with the change in the number of rows that are marked as doubles, and with the row that has caused it. */
  readonly onDoubles: (change: number, row: StoredRow) => void;
  /** Called if a row has arrived without its insert, or if a restore has brought back a marked one. */
  readonly onAdded: () => void;
  /** Called with the position of a mark for which no row with the same values was found. */
  readonly onGuessed: (transaction: number) => void;
  /** Called if the site has purged a row whose values the running snapshot had yet to bring. */
  readonly onMissedPurge: () => void;
  /** Called if a snapshot message has added or corrected a row. */
  readonly onRepaired: () => void;
  /** Called if a value is missing from its column, so that a sum would be wrong. */
  readonly onMisfit: (column: string) => void;
  /** Called if the site is to be asked for a large value. */
  readonly onValueWanted: () => void;
  /** Called if a large value can no longer arrive. */
  readonly onValueMissing: (column: string) => void;
  /** Called if two of the site's keys look alike in this column. */
  readonly onMixed: (column: string) => void;
  /** Called if head office may have taken one row for another. */
  readonly onConfused: () => void;
  /** Like `onConfused`, but for a row that the site no longer has, so that no snapshot can correct it. */
  readonly onLost: () => void;
  /** Called if a snapshot is needed to tell which rows the site has. */
  readonly onUnsure: () => void;
  /** Called if a join to the table may match the wrong row. */
  readonly onAmbiguous: () => void;
  /** Called if the table's children must follow one of its keys. */
  readonly onMove: (move: Move) => void;
  /** Called if a tombstone has lost its key to another. */
  readonly onKeyReused: (hasSurrogate: boolean) => void;
}

export function lastOfEachSite(sources: readonly Source[]): Iterable<Source> {
  return new Map(sources.map((source) => [source.site, source])).values();
}
