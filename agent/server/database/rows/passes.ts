import {
  bucketOf,
  Checksums,
  type PlainValue,
  type RowValue,
  toPlain,
} from "../../../core/store/data/row-change.ts";
import { quoteName, quoteText } from "../../../core/store/sql/sql-tokens.ts";
import { holds } from "../columns/columns.ts";
import { isRichType } from "../columns/rich-types.ts";
import { hasEntry } from "../duplicates/pairs.ts";
import { markRenumberedAgain } from "../duplicates/renumbered.ts";
import { omittedSize } from "../large-values/omitted.ts";
import type { FleetTable } from "../tables/fleet-table.ts";
import { reinstate, reportMisfits } from "./apply-changes.ts";
import {
  type Answer,
  forgetCopy,
  hasReturnedSince,
  IS_DOUBLE,
  isCopy,
  markAgain,
  noteCopyOfAny,
  unmarkDouble,
} from "./doubles.ts";
import type { Job } from "./job.ts";
import { followEvents } from "./row-set.ts";
import type { Source } from "./source.ts";
import { IS_CURRENT, IS_TOMBSTONE, isCurrent, isWithin, type RowVersion } from "./stored-row.ts";

/** The work that goes through all rows of one site in a table. A function that takes a `Job` may be interrupted. */

/** Sets a column in all current rows. Resolves with false if the column cannot hold the value. */
export async function fill(
  table: FleetTable,
  source: Source,
  column: string,
  value: RowValue,
  job: Job,
): Promise<boolean> {
  const plain = toPlain(value);
  const type = table.typeOf(column);
  if (!type || !holds(plain, type)) return false;
  await table.rewrite(job, "fill", source, IS_CURRENT, (row) => ({
    ...row,
    values: new Map(row.values).set(column, plain),
  }));
  return true;
}

/** Moves the values of some columns to others, in all rows. */
export async function moveValues(
  table: FleetTable,
  source: Source,
  renamed: ReadonlyMap<string, string>,
  job: Job,
): Promise<void> {
  const filled = [...renamed.keys()].flatMap((name) =>
    table.typeOf(name) ? `${quoteName(name)} IS NOT NULL` : [],
  );
  if (filled.length === 0) return;
  // A large value is only in its own column. If the site still has the row, the next snapshot brings it again.
  const isMoved = ([name, value]: readonly [string, PlainValue]): boolean =>
    renamed.has(name) && omittedSize(value) === null;
  const move = (values: RowVersion["values"]): RowVersion["values"] =>
    new Map([
      ...[...values].filter((entry) => !isMoved(entry)),
      ...[...values].filter(isMoved).map(([name, value]) => [`${renamed.get(name)}`, value] as const),
    ]);
  await table.rewrite(job, "redirect", source, [...filled, "_odd IS NOT NULL"].join(" OR "), (row) =>
    [...row.values.keys()].some((name) => renamed.has(name))
      ? { ...row, values: move(row.values), shown: move(row.shown) }
      : null,
  );
}

/** Enters the tombstones into `trivet_reference`. */
export function indexReferences(table: FleetTable, source: Source, job: Job): Promise<void> {
  return table.visit(job, "index", source, IS_TOMBSTONE, (rows) => table.index(rows));
}

/** Call this if the site's table may have lost columns. The rows of its transaction must be compared without them. */
export async function renewDigests(table: FleetTable, source: Source, job: Job): Promise<void> {
  if (!source.keepsPurged || source.transaction === source.position) return;
  await table.visit(job, "digest", source, hasEntry(source), (rows) =>
    markRenumberedAgain(table, source, rows),
  );
}

/**
 * The first half of a restore. It marks rows as gone unless they were born or revived within the site's lineage, and the others as purged only
 * if that happened within it. If `isUnknown`, the site has restored a file without a position, so any of its rows may turn up again.
 */
export function tombstoneLostRows(
  table: FleetTable,
  source: Source,
  isUnknown: boolean,
  job: Job,
): Promise<void> {
  const condition = `${mayChange(source)}${isUnknown ? " OR (gone_at IS NOT NULL AND _exact = 1)" : ""}`;
  return table.rewrite(job, "leave", source, condition, (row) => {
    const left = followEvents(row, source.lineage, job.startedAt);
    if (isCurrent(left)) return null;
    const followed = hasReturnedSince(source.addedSince, row) && isCurrent(row) ? markAgain(left) : left;
    if (!isUnknown || followed.goneAt === null) return followed;
    return { ...(isCopy(followed) ? noteCopyOfAny(followed) : followed), isExact: false };
  });
}

/** The second half of a restore, for the rows that `tombstoneLostRows` has skipped because the site has them again. */
export function reinstateRows(table: FleetTable, source: Source, job: Job): Promise<void> {
  return table.visit(job, "return", source, `${IS_TOMBSTONE} AND (${mayChange(source)})`, (rows) =>
    reinstate(
      table,
      source,
      rows.map((row) => followEvents(row, source.lineage, job.startedAt)).filter(isCurrent),
    ),
  );
}

function mayChange({ lineage }: Source): string {
  const within = (column: string): string =>
    `(${lineage.map(([first, last]) => `${column} BETWEEN ${first} AND ${last}`).join(" OR ")})`;
  return `(gone_at IS NULL) <> ${within("_born")} OR _events IS NOT NULL
    OR (purged_at IS NOT NULL AND gone_at IS NULL AND NOT ${within("_changed")})`;
}

/** Removes the current rows that a snapshot did not have. The snapshot began at the position `since`. Resolves with their number. */
export async function sweep(table: FleetTable, source: Source, since: number, job: Job): Promise<number> {
  const { position, keepsPurged, lineage } = source;
  const isMissing = `${IS_CURRENT} AND _changed NOT BETWEEN ${since} AND ${position}`;
  // If a restore has taken a row's key back, the row has arrived again under its earlier key.
  const hasArrivedAgain = ({ events }: RowVersion) =>
    events.some(([kind, at]) => kind === "rekeyed" && !isWithin(lineage, at));
  let count = 0;
  await table.rewrite(job, "sweep", source, isMissing, (row) => {
    count += 1;
    if (!keepsPurged || hasArrivedAgain(row)) return { ...row, isDeleted: true };
    return { ...row, purgedAt: job.startedAt, changed: position };
  });
  return count;
}

/**
 * Call this after the snapshot of a restore that has undone a change of the key. The rows that had arrived again under the other key are
 * gone since `restoredAt`. Those that the backup has under its own key would count twice, and are removed.
 */
export async function removeRekeyed(
  table: FleetTable,
  source: Source,
  restoredAt: string,
  job: Job,
): Promise<void> {
  const { site, layout } = source;
  if (!layout.key.every((column) => table.typeOf(column))) return;
  const names = layout.key.map(quoteName);
  const current = `SELECT ${names} FROM ${table.sqlName} WHERE site = ${quoteText(site)} AND _exact = 0 AND ${IS_CURRENT}`;
  const isRekeyed = `_exact = 0 AND gone_at >= '${restoredAt}' AND (${names}) IN (${current})`;
  await table.rewrite(job, "rekey", source, isRekeyed, (row) => ({ ...row, isDeleted: true }));
}

/** Does what a person wants with the rows that are marked as doubles. */
export function settle(table: FleetTable, source: Source, answer: Answer, job: Job): Promise<void> {
  return table.rewrite(job, "settle", source, IS_DOUBLE, (row) => ({
    // Otherwise `markArrivals` would ask again about a gone copy.
    ...unmarkDouble(row.goneAt === null ? row : forgetCopy(row)),
    isDeleted: answer === "drop",
  }));
}

/** Moves the odd values of tombstones into their columns, whose types a person may have changed. No snapshot has these rows. */
export function refit(table: FleetTable, source: Source, job: Job): Promise<void> {
  return table.rewrite(job, "refit", source, `_odd IS NOT NULL AND ${IS_TOMBSTONE}`, (row) => {
    reportMisfits(table, source, row.values, "tombstone");
    // A time, JSON or a key that shows a surrogate stays in `_odd` for good, and all rows of a table may have one.
    const mayMove = (name: string): boolean =>
      !row.shown.has(name) && !isRichType(table.typeOf(name) ?? "text");
    return row.oddColumns?.some(mayMove) ? row : null;
  });
}

/**
 * Reads the current rows as they are stored now, and computes their checksums over the site's `columns`. `untouched` counts the rows in
 * `buckets` about which no message has arrived since the position `since`.
 */
export async function computeChecksums(
  table: FleetTable,
  { site, position, layout }: Source,
  { columns, buckets, since }: { columns: readonly string[]; buckets: readonly number[]; since: number },
): Promise<{ readonly rows: number; readonly sums: readonly number[]; readonly untouched: number }> {
  await table.flush();
  const checksums = new Checksums();
  const names = columns.map((name) => layout.columnOf(name));
  let rows = 0;
  let untouched = 0;
  for await (const page of table.pages(site, IS_CURRENT)) {
    for (const { key, changed, values } of page) {
      checksums.add(
        key,
        names.map((name) => values.get(name) ?? null),
      );
      if ((changed <= since || changed > position) && buckets.includes(bucketOf(key))) untouched += 1;
    }
    rows += page.length;
  }
  return { rows, sums: checksums.sums, untouched };
}
