import {
  forgetCopy,
  hasOriginalWithin,
  hasReturnedSince,
  isCopy,
  isDouble,
  markDouble,
  noteCopy,
  noteCopyOfAny,
  positionOf,
} from "../rows/doubles.ts";
import type { Job } from "../rows/job.ts";
import type { Source } from "../rows/source.ts";
import { IS_TOMBSTONE, type StoredRow } from "../rows/stored-row.ts";
import type { FleetTable } from "../tables/fleet-table.ts";
import {
  addEntries,
  deleteAllEntries,
  deleteEntries,
  listEntries,
  pairOff,
  type Role,
  toEntry,
  toEntryCells,
} from "./pairs.ts";

/**
 * An *arrival* is a row that has come without its insert, or a marked row that a restore has made current again. Head office may have it once
 * more, under another key. The *suspects* are the rows that the snapshot has purged, and after a restore the tombstones that may be copies.
 *
 * Each arrival marks one suspect with the same values, so that `--doubles drop` leaves each sale exactly once. If an arrival finds none, a
 * migration may have changed its values, and all other suspects are marked as a *guess*.
 */

interface Arrivals {
  /** See `TableState`. */
  readonly addedSince: number;
  readonly restoredAt: string | null;
}

/** Call this at the end of a snapshot, once the rows that it did not have are purged. */
export async function markArrivals(
  table: FleetTable,
  source: Source,
  arrivals: Arrivals,
  job: Job,
): Promise<void> {
  const { addedSince, restoredAt } = arrivals;
  const enter = (role: Role, rows: readonly StoredRow[]): Promise<void> =>
    addEntries(
      table,
      rows.map((row) => toEntryCells(source, toEntry(role, source, row))),
    );
  const hasEntries = async (role: Role): Promise<boolean> =>
    (await listEntries(table.transaction, source, role, 1)).length > 0;
  const mayBeSuspect = suspectsOf(source, restoredAt);
  const isSuspect = (row: StoredRow): boolean => {
    // A row that has just lost its mark cannot take it over itself, unless the site has copied it once more.
    const isOwnArrival = hasReturnedSince(addedSince, row) && row.changed !== source.position;
    return !isDouble(row) && !isOwnArrival && mayBeCopy(source, row);
  };

  await table.visit(job, "suspects", source, mayBeSuspect, (rows) =>
    enter("suspect", rows.filter(isSuspect)),
  );
  // This saves a table's first snapshot a pass over all of its rows.
  if (!(await hasEntries("suspect")) && !(await hasEntries("arrival"))) return;

  const mayHaveArrived = `(_exact = 0 AND _born >= ${addedSince}) OR _events LIKE '%returned%'`;
  await table.visit(job, "arrivals", source, mayHaveArrived, async (rows) => {
    const returned = rows.filter((row) => hasReturnedSince(addedSince, row));
    // A row that has marked a tombstone with its key is a copy already.
    const added = rows.filter((row) => row.born >= addedSince && !row.isExact && !isCopy(row));
    await enter("arrival", [...returned, ...added]);
    await table.write(added.map(noteCopyOfAny));
  });

  if (job.begin("pair") !== null)
    while (await pairSuspects(table, source)) if (job.maybeInterrupt("pair")) return;

  if (await hasEntries("arrival"))
    await table.rewrite(job, "guess", source, mayBeSuspect, (row) => {
      if (!isSuspect(row)) return null;
      const position = markPositionOf(source, row);
      source.onGuessed(position);
      return markDouble(row, position);
    });
  if (!job.isInterrupted) await deleteAllEntries(table.transaction, source, "arrival");
}

/** Returns a condition that includes all suspects. `mayBeCopy` has the rest of it. */
function suspectsOf({ position }: Source, restoredAt: string | null): string {
  const isSwept = `purged_at IS NOT NULL AND gone_at IS NULL AND _changed = ${position}`;
  if (restoredAt === null) return isSwept;
  return `(${isSwept}) OR (gone_at >= '${restoredAt}' AND _exact = 0)
    OR (gone_at IS NOT NULL AND _events LIKE '%copy%') OR (${IS_TOMBSTONE} AND _events LIKE '%original%')`;
}

function mayBeCopy({ lineage, hasNewKey, layout }: Source, row: StoredRow): boolean {
  if (row.goneAt === null || positionOf(row, "original") !== undefined) return true;
  // `removeRekeyed` has decided for the rows that have all columns of the key.
  if (!row.isExact && hasNewKey && layout.key.every((column) => row.values.has(column))) return false;
  return !isCopy(row) || hasOriginalWithin(lineage, row);
}

/** Returns the position for a suspect's mark. Its children inherit the mark by that: see `inherit-marks.ts`. */
function markPositionOf({ position, transaction, lineage }: Source, row: StoredRow): number {
  const [restore = position] = lineage.at(-1) ?? [];
  if (row.goneAt !== null) return restore;
  return row.changed === position ? transaction : (positionOf(row, "original") ?? restore);
}

/** Gives each suspect of one page an arrival, if there is one. Resolves with false if no suspect was left. */
async function pairSuspects(table: FleetTable, source: Source): Promise<boolean> {
  const suspects = await listEntries(table.transaction, source, "suspect");
  const used = await pairOff(table, source, suspects, {
    copyRole: "arrival",
    isCopyYounger: false,
    judge: (suspect, arrival) => ({
      usesUp: "both",
      changed: suspect ? markPair(source, suspect, arrival) : [],
    }),
  });
  await deleteEntries(table.transaction, source, new Set(suspects).difference(used));
  return suspects.length > 0;
}

function markPair(source: Source, suspect: StoredRow, arrival: StoredRow | undefined): readonly StoredRow[] {
  const marked = markDouble(suspect, markPositionOf(source, suspect));
  if (arrival === undefined || positionOf(arrival, "returned") !== undefined) return [marked];
  // A row that has come and gone within the snapshot may be its own arrival.
  if (arrival.born === suspect.born) return [noteCopy(forgetCopy(marked), suspect)];
  return [marked, noteCopy(forgetCopy(arrival), suspect)];
}
