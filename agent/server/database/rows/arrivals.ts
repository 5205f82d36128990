import type { Transaction } from "../database.ts";
import { PAGE_ROWS } from "../history.ts";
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
} from "./doubles.ts";
import { type FleetTable, IS_CURRENT } from "./fleet-table.ts";
import type { Job, RowPlace } from "./job.ts";
import { ownOf, toEntry } from "./renumbered.ts";
import type { Source } from "./source.ts";
import type { StoredRow } from "./stored-row.ts";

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
  transaction: Transaction,
  table: FleetTable,
  source: Source,
  arrivals: Arrivals,
  job: Job,
): Promise<void> {
  const { addedSince, restoredAt } = arrivals;
  const entries = new Entries(transaction, table, source);
  const mayBeSuspect = suspectsOf(source, restoredAt);
  const isSuspect = (row: StoredRow): boolean => {
    // A row that has just lost its mark cannot take it over itself, unless the site has copied it once more.
    const isOwnArrival = hasReturnedSince(addedSince, row) && row.changed !== source.position;
    return !isDouble(row) && !isOwnArrival && mayBeCopy(source, row);
  };

  await table.visit(job, "suspects", source, mayBeSuspect, (rows) =>
    entries.add("suspect", rows.filter(isSuspect)),
  );
  // This saves a table's first snapshot a pass over all of its rows.
  if (!(await entries.has("suspect")) && !(await entries.has("arrival"))) return;

  const mayHaveArrived = `(_exact = 0 AND _born >= ${addedSince}) OR _events LIKE '%returned%'`;
  await table.visit(job, "arrivals", source, mayHaveArrived, async (rows) => {
    const returned = rows.filter((row) => hasReturnedSince(addedSince, row));
    // A row that has marked a tombstone with its key is a copy already.
    const added = rows.filter((row) => row.born >= addedSince && !row.isExact && !isCopy(row));
    await entries.add("arrival", [...returned, ...added]);
    await table.write(added.map(noteCopyOfAny));
  });

  if (job.begin("pair") !== null)
    while (await markPairs(entries, table, source)) if (job.maybeInterrupt("pair")) return;

  if (await entries.has("arrival"))
    await table.rewrite(job, "guess", source, mayBeSuspect, (row) => {
      if (!isSuspect(row)) return null;
      const position = markPositionOf(source, row);
      source.onGuessed(position);
      return markDouble(row, position);
    });
  if (!job.isInterrupted) await entries.clear();
}

/** Returns a condition that includes all suspects. `mayBeCopy` has the rest of it. */
function suspectsOf({ position }: Source, restoredAt: string | null): string {
  const isSwept = `purged_at IS NOT NULL AND gone_at IS NULL AND _changed = ${position}`;
  if (restoredAt === null) return isSwept;
  return `(${isSwept}) OR (gone_at >= '${restoredAt}' AND _exact = 0)
    OR (gone_at IS NOT NULL AND _events LIKE '%copy%') OR (NOT (${IS_CURRENT}) AND _events LIKE '%original%')`;
}

function mayBeCopy({ history, hasNewKey, layout }: Source, row: StoredRow): boolean {
  if (row.goneAt === null || positionOf(row, "original") !== undefined) return true;
  // `removeRekeyed` has decided for the rows that have all columns of the key.
  if (!row.isExact && hasNewKey && layout.key.every((column) => row.values.has(column))) return false;
  return !isCopy(row) || hasOriginalWithin(history, row);
}

/** Returns the position for a suspect's mark. Its children inherit the mark by that: see `inherit-marks.ts`. */
function markPositionOf({ position, transaction, history }: Source, row: StoredRow): number {
  const [restore = position] = history.at(-1) ?? [];
  if (row.goneAt !== null) return restore;
  return row.changed === position ? transaction : (positionOf(row, "original") ?? restore);
}

/** Gives each suspect of one page an arrival, if there is one. Resolves with false if no suspect was left. */
async function markPairs(entries: Entries, table: FleetTable, source: Source): Promise<boolean> {
  const suspects = await entries.takeSuspects();
  // Of several rows that are alike, a copy usually keeps the order.
  const pairs: (readonly [suspect: RowPlace, arrival: RowPlace])[] = [];
  for (const [digest, places] of suspects) {
    const arrivals = await entries.takeArrivals(digest, places.length);
    for (const [nth, suspect] of places.entries()) {
      const arrival = arrivals[nth];
      if (arrival) pairs.push([suspect, arrival]);
    }
  }
  const found = await table.readAt(source.site, pairs.flat());
  const rows = new Map(found.map((row) => [row.born, row]));
  for (const [[, suspectBorn], [, arrivalBorn]] of pairs) {
    const suspect = rows.get(suspectBorn);
    if (suspect === undefined) continue;
    rows.set(suspectBorn, markDouble(suspect, markPositionOf(source, suspect)));
    const arrival = rows.get(arrivalBorn);
    if (arrival && positionOf(arrival, "returned") === undefined)
      rows.set(arrivalBorn, noteCopy(forgetCopy(arrival), suspect));
  }
  await table.write([...rows.values()]);
  return suspects.size > 0;
}

type Role = "suspect" | "arrival";

/** The suspects and arrivals of one snapshot, by a digest of their values. They are in `trivet_purge`, because the work may take many slices. */
class Entries {
  readonly #transaction: Transaction;
  readonly #table: FleetTable;
  readonly #source: Source;

  constructor(transaction: Transaction, table: FleetTable, source: Source) {
    this.#transaction = transaction;
    this.#table = table;
    this.#source = source;
  }

  add(role: Role, rows: readonly StoredRow[]): Promise<void> {
    return this.#table.addEntries(rows.map((row) => toEntry(role, this.#source, row)));
  }

  async has(role: Role): Promise<boolean> {
    const found = await this.#transaction.query(
      `SELECT 1 FROM trivet_purge WHERE ${this.#isOf(role)} LIMIT 1`,
    );
    return found.length > 0;
  }

  /** Removes a page of suspects. Resolves with their places by digest, oldest first. */
  async takeSuspects(): Promise<ReadonlyMap<string, readonly RowPlace[]>> {
    const taken = await this.#take(this.#isOf("suspect"), PAGE_ROWS);
    const groups = Map.groupBy(taken, ({ digest }) => digest);
    return new Map(groups.entries().map(([digest, group]) => [digest, group.map(({ place }) => place)]));
  }

  async takeArrivals(digest: string, countMax: number): Promise<readonly RowPlace[]> {
    const taken = await this.#take(`${this.#isOf("arrival")} AND digest = '${digest}'`, countMax);
    return taken.map(({ place }) => place);
  }

  async clear(): Promise<void> {
    await this.#transaction.query(`DELETE FROM trivet_purge WHERE ${this.#isOf("arrival")}`);
  }

  async #take(condition: string, countMax: number): Promise<readonly { digest: string; place: RowPlace }[]> {
    const first = `SELECT site, name, began, digest, op, born FROM trivet_purge WHERE ${condition} ORDER BY digest, born LIMIT ${countMax}`;
    const deleted = await this.#transaction.query(
      `DELETE FROM trivet_purge WHERE (site, name, began, digest, op, born) IN (${first}) RETURNING digest, key, born`,
    );
    return deleted
      .map(([digest, key, born]) => ({ digest: `${digest}`, place: [`${key}`, Number(born)] as const }))
      .toSorted((one, other) => one.place[1] - other.place[1]);
  }

  #isOf(role: Role): string {
    return `${ownOf(this.#source)} AND op = '${role}'`;
  }
}
