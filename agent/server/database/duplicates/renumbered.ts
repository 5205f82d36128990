import { isDeepStrictEqual } from "node:util";
import type { Cells } from "../database.ts";
import { isDouble, isJustPurged, markDouble, noteCopy, type Sourced } from "../rows/doubles.ts";
import type { RowSet } from "../rows/row-set.ts";
import { lastOfEachSite, type Source } from "../rows/source.ts";
import { isCurrent, type RowVersion, type StoredRow } from "../rows/stored-row.ts";
import type { WritableTable } from "../tables/sql-table.ts";
import {
  addEntries,
  deleteEarlierEntries,
  type Entry,
  findOldest,
  pairOff,
  type Rule,
  toEntry,
  toEntryCells,
  type Verdict,
} from "./pairs.ts";

/**
 * A transaction *renumbers* a row if it purges it and inserts its values under another key, in either order. Each row that the site's last
 * transaction has purged or inserted has an entry, by which `pairs.ts` finds such a pair.
 */

/** Marks the rows that may have returned under another key. Call this once `rows` are written. */
export async function markRenumbered(table: WritableTable, { purged, inserted }: RowSet): Promise<void> {
  const purges = purged.filter(([source, row]) => row.purgedAt !== null && row.changed === source.position);
  const inserts = inserted.filter(([source]) => source.keepsPurged);
  const changes = [
    ...purges.map((each) => ({ source: each[0], entries: toEntries("purge", each) })),
    ...inserts.map((each) => ({ source: each[0], entries: toEntries("insert", each) })),
  ].toSorted((one, other) => one.source.position - other.source.position);
  const latest = [...lastOfEachSite(changes.map(({ source }) => source))];
  const transactions = Map.groupBy(changes, ({ source }) => `${source.transaction} ${source.site}`);
  const purging = new Set(purges.map(([source]) => source));
  const unpaired: Cells[] = [];
  for (const group of transactions.values()) {
    const last = group.at(-1)?.source;
    const entries = group.flatMap((change) => change.entries);
    if (last === undefined) continue;
    const cells = entries.map((entry) => toEntryCells(last, entry));
    if (last.followsPurge || purging.has(last)) {
      await addEntries(table, cells);
      await markPairs(table, last, entries);
    } else if (latest.includes(last)) {
      // Most transactions only insert. Of those, only a site's latest can still go on to purge.
      unpaired.push(...cells);
    }
  }
  await addEntries(table, unpaired);
  await deleteEarlierEntries(table.transaction, latest);
}

/** Enters rows of the source's transaction again, with the digests of its present columns, and marks the pairs that this reveals. */
export async function markRenumberedAgain(
  table: WritableTable,
  source: Source,
  rows: readonly StoredRow[],
): Promise<void> {
  const entries = rows.flatMap((row) => toEntries(isCurrent(row) ? "insert" : "purge", [source, row]));
  await addEntries(
    table,
    entries.map((entry) => toEntryCells(source, entry)),
  );
  await markPairs(table, source, entries);
}

/** Returns no entry if the row has nothing but its key. */
function toEntries(role: "purge" | "insert", [source, row]: Sourced): readonly Entry[] {
  const hasOthers = row.values.keys().some((column) => !source.layout.key.includes(column));
  return hasOthers ? [toEntry(role, source, row)] : [];
}

/** Marks the purged row of each pair that the stored `entries` complete. They are of one transaction, whose `last` message is written. */
async function markPairs(table: WritableTable, last: Source, entries: readonly Entry[]): Promise<void> {
  const next = { ...last, position: last.position + 1 };
  const rule: Rule = {
    copyRole: "insert",
    isCopyYounger: true,
    judge: (purged, inserted) => judge(next, purged, inserted),
  };
  // A digest is done once a round has used up none of its entries.
  for (let open = entries; open.length > 0;) {
    const purges = await findOldest(table.transaction, last, "purge", open);
    const used = await pairOff(table, last, purges, rule);
    const digests = new Set(used.values().map(({ digest }) => digest));
    open = open.filter(({ digest }) => digests.has(digest));
  }
}

function judge(source: Source, tombstone: StoredRow | undefined, arrived: StoredRow | undefined): Verdict {
  if (tombstone === undefined || !isJustPurged(source, tombstone)) return { usesUp: "original", changed: [] };
  if (arrived && isNewSale(source, tombstone, arrived)) return { usesUp: "copy", changed: [] };
  const marked = isDouble(tombstone) ? [] : [markDouble(tombstone, source.transaction)];
  const copies = arrived ? [noteCopy(arrived, tombstone)] : [];
  return { usesUp: "both", changed: [...marked, ...copies] };
}

/** True for what a till does when it sells and then purges in one transaction. */
function isNewSale(source: Source, tombstone: RowVersion, arrived: RowVersion): boolean {
  if (tombstone.changed < arrived.born) return false;
  if (source.transaction <= tombstone.born && isJustPurged(source, arrived)) return true;
  // The lines of two invoices are often alike. If the invoice is a copy, its lines inherit its mark.
  const differs = (column: string): boolean =>
    !isDeepStrictEqual(tombstone.values.get(column), arrived.values.get(column));
  return source.relations
    .from(source.table)
    .some(({ parent, columns }) => source.isKept(parent) && columns.some(differs));
}
