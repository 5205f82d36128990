import { type PlainValue, type Row, type RowChange, toPlain } from "../../../core/store/data/row-change.ts";
import { quoteName, quoteText } from "../../../core/store/sql/sql-tokens.ts";
import { isJunk, isMisfit } from "../columns/columns.ts";
import { isRichType } from "../columns/rich-types.ts";
import { markRenumbered } from "../duplicates/renumbered.ts";
import { hasLaterReferrer } from "../keys/reference-index.ts";
import { keysOf, showKeys } from "../keys/row-key.ts";
import { addWishes, toWishes } from "../large-values/omitted.ts";
import type { SqlTable, WritableTable } from "../tables/sql-table.ts";
import type { Sourced } from "./doubles.ts";
import { RowSet } from "./row-set.ts";
import { lastOfEachSite, type Source } from "./source.ts";
import { type Content, IS_CURRENT, isCurrent, type StoredRow } from "./stored-row.ts";

export type QueuedChange = readonly [Source, RowChange];
type QueuedPut = readonly [Source, Exclude<RowChange, { op: "delete" }>];

/** Applies the changes in memory, with one statement each to read, delete and write their rows. */
export async function applyChanges(table: WritableTable, queued: readonly QueuedChange[]): Promise<void> {
  const changes = queued.map(([source, change]) => ({ source, change, keys: keysOf(change) }));
  const wanted = changes.flatMap(({ source, keys }) => keys.map(({ text }) => [source.site, text] as const));
  const rows = new RowSet(await table.readByKey(wanted), table.writing.now);
  const lastChanges = new Map<StoredRow, QueuedPut>();
  for (const { source, change, keys } of changes) {
    if (change.op === "delete") {
      rows.delete(change.replaced ? { ...source, keepsPurged: false } : source, keys[0]);
      continue;
    }
    const row = rows.put(source, change.op, keys, toContent(table, source, change.row));
    lastChanges.set(row, [source, change]);
  }
  await table.write([...rows.changed]);
  await requestLargeValues(table, lastChanges);
  await markRenumbered(table, rows);
  for (const source of lastOfEachSite(changes.map(({ source }) => source))) {
    await checkRichKeys(table, source);
    await checkRestoredParents(table, source, rows.added);
  }
}

async function requestLargeValues(
  table: SqlTable,
  lastChanges: ReadonlyMap<StoredRow, QueuedPut>,
): Promise<void> {
  const wishes = [...lastChanges].flatMap(([row, [source, change]]) =>
    isCurrent(row) && !row.isDeleted ? toWishes(source, change, row, (column) => table.typeOf(column)) : [],
  );
  for (const wish of wishes) table.writing.onWritten(`${wish[0]}`, wish);
  await addWishes(table.transaction, wishes);
}

/** Writes rows that a restore has made current again. They take their keys back. */
export async function reinstate(
  table: WritableTable,
  source: Source,
  returned: readonly StoredRow[],
): Promise<void> {
  const births = new Set(returned.map(({ born }) => born));
  const found = await table.readByKey(returned.map(({ site, key }) => [site, key]));
  const rows = new RowSet(
    found.filter(({ born }) => !births.has(born)),
    table.writing.now,
  );
  // The values have lost their types, but a snapshot follows.
  for (const row of returned)
    rows.reinstate(source, row, keysShownIn(table, source, Object.fromEntries(row.values)));
  await table.write([...rows.changed]);
}

/** The site cannot correct a tombstone. So for one, only a value that another type would show counts. */
export function reportMisfits(
  table: SqlTable,
  { layout, onMisfit }: Source,
  values: StoredRow["values"],
  row: "current" | "tombstone",
): void {
  for (const [name, value] of values) {
    const type = table.typeOf(name);
    const declared = layout.types.get(name);
    if (type && row === "tombstone" && isJunk(value, declared ?? type)) continue;
    if (!type || isMisfit(value, type, declared)) onMisfit(name);
  }
}

function toContent(table: SqlTable, source: Source, row: Row): Content {
  const values = new Map<string, PlainValue>();
  for (const [name, value] of Object.entries(row))
    if (value !== null) values.set(source.layout.columnOf(name), toPlain(value));
  reportMisfits(table, source, values, "current");
  return { values, shown: keysShownIn(table, source, row) };
}

function keysShownIn(table: SqlTable, source: Source, row: Row): StoredRow["shown"] {
  return showKeys(source, row, (column) => table.typeOf(column));
}

/** A restore may bring back a parent that head office has deleted. Its key may have meant another row since, whose children are kept. */
async function checkRestoredParents(
  table: SqlTable,
  source: Source,
  added: readonly Sourced[],
): Promise<void> {
  const { site, relations, isRestoring, keepsPurged, isPublished } = source;
  if (!isRestoring || keepsPurged || isPublished || relations.to(source.table).length === 0) return;
  const restored = added.flatMap(([, row]) => (row.site === site && !row.isExact ? row : []));
  if (await hasLaterReferrer(table.transaction, source, restored)) source.onAmbiguous();
}

/** PostgreSQL stores all ways to write one time, boolean or JSON alike, and these types have no spare values for a surrogate key. */
async function checkRichKeys(
  table: SqlTable,
  { site, table: name, layout, relations, onAmbiguous }: Source,
): Promise<void> {
  const types = layout.key.map((column) => table.typeOf(column));
  if (relations.to(name).length === 0 || types.includes(null)) return;
  if (!types.some((type) => type && isRichType(type))) return;
  const names = layout.key.map(quoteName);
  const found = await table.transaction.query(
    `SELECT 1 FROM ${table.sqlName} WHERE site = ${quoteText(site)} AND ${IS_CURRENT} AND (${names}) IS NOT NULL
        GROUP BY ${names} HAVING count(*) > 1 LIMIT 1`,
  );
  if (found.length > 0) onAmbiguous();
}
