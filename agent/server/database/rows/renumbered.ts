import { isDeepStrictEqual } from "node:util";
import { isDouble, isJustPurged, markDouble, noteCopy, type Sourced } from "./doubles.ts";
import { type Entry, findOldest, pairOff, type Rows, type Rule, toEntry, type Verdict } from "./pairs.ts";
import type { Source } from "./source.ts";
import type { RowVersion, StoredRow } from "./stored-row.ts";

/**
 * A transaction *renumbers* a row if it purges it and inserts its values under another key, in either order. Each row that the site's last
 * transaction has purged or inserted has an entry, by which `pairs.ts` finds such a pair.
 */

/** Returns no entry if the row has nothing but its key. */
export function toEntries(role: "purge" | "insert", [source, row]: Sourced): readonly Entry[] {
  const hasOthers = row.values.keys().some((column) => !source.layout.key.includes(column));
  return hasOthers ? [toEntry(role, source, row)] : [];
}

/** Marks the purged row of each pair that the stored `entries` complete. They are of one transaction, whose `last` message is written. */
export async function markPairs(table: Rows, last: Source, entries: readonly Entry[]): Promise<void> {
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

function judge(source: Source, former: StoredRow | undefined, arrived: StoredRow | undefined): Verdict {
  if (former === undefined || !isJustPurged(source, former)) return { usesUp: "original", changed: [] };
  if (arrived && isNewSale(source, former, arrived)) return { usesUp: "copy", changed: [] };
  const marked = isDouble(former) ? [] : [markDouble(former, source.transaction)];
  const copies = arrived ? [noteCopy(arrived, former)] : [];
  return { usesUp: "both", changed: [...marked, ...copies] };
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
