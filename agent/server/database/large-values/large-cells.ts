import type { PlainValue } from "../../../core/store/data/row-change.ts";
import { quoteName } from "../../../core/store/sql/sql-tokens.ts";
import { approximate, toCell } from "../columns/columns.ts";
import type { RowPlace } from "../rows/job.ts";
import type { Source } from "../rows/source.ts";
import { isCurrent, isTombstone, type RowVersion, type StoredRow } from "../rows/stored-row.ts";
import { isAt, type SqlTable } from "../tables/sql-table.ts";
import { keepOldValues } from "./old-values.ts";
import { forgetValues, isOmittedIn, omittedIn, omittedSize } from "./omitted.ts";

/** The cells that hold large values. A row in memory has only their sizes, so they are read and written apart from it. */

/** True if the row's column is not NULL. */
export async function hasCell(
  table: SqlTable,
  site: string,
  place: RowPlace,
  column: string,
): Promise<boolean> {
  if (!table.typeOf(column)) return false;
  const sql = `SELECT 1 FROM ${table.sqlName} WHERE ${isAt(site, place)} AND ${quoteName(column)} IS NOT NULL`;
  return (await table.transaction.query(sql)).length > 0;
}

/** Call this before the large values in this column of these rows are replaced. See `old-values.ts`. */
export async function keepValues(
  table: SqlTable,
  column: string,
  rows: readonly (readonly [site: string, place: RowPlace])[],
): Promise<void> {
  const type = table.typeOf(column);
  if (type === null) return;
  const { now, onWritten } = table.writing;
  const kept = await keepOldValues(table.transaction, { name: table.name, column, type }, rows, now);
  for (const [site, length] of kept) onWritten(site, [{ length }]);
}

/** Puts a large value into its column, if the row has one there. See `omitted.ts`. */
export async function setCell(
  table: SqlTable,
  { site, onMisfit }: Pick<Source, "site" | "onMisfit">,
  place: RowPlace,
  column: string,
  value: PlainValue,
): Promise<void> {
  const type = table.typeOf(column);
  const cell = type && (toCell(value, type) ?? approximate(value, type));
  if (cell === null) onMisfit(column);
  if (type === null) return;
  await table.transaction.queryEach(
    (v) =>
      `UPDATE ${table.sqlName} AS t SET ${quoteName(column)} = v.c0 FROM ${v} WHERE ${isAt(site, place)} AND ${isOmittedIn("t", column)}`,
    [type],
    [[cell]],
  );
}

/** Keeps the large values that writing `rows` will remove. */
export async function keepReplacedValues(table: SqlTable, rows: readonly StoredRow[]): Promise<void> {
  const replaced = rows.flatMap(({ stored, isDeleted, key, values }) => {
    if (stored === null) return [];
    const isLost = (column: string): boolean =>
      isDeleted ||
      key !== stored.key ||
      omittedSize(values.get(column)) !== omittedSize(stored.values.get(column));
    return omittedIn(stored)
      .filter(isLost)
      .map((column) => ({ column, stored }));
  });
  for (const [column, found] of Map.groupBy(replaced, (each) => each.column))
    await keepValues(
      table,
      column,
      found.map(({ stored }) => [stored.site, [stored.key, stored.born]]),
    );
}

/** Call this once the rows are written. It removes large values that are outdated, and stops waiting for those that the site no longer has. */
export async function followLargeValues(
  table: SqlTable,
  rows: readonly StoredRow[],
  sourceOf: (site: string) => Source,
): Promise<void> {
  const { queryEach } = table.transaction;
  const columnsOf = (row: StoredRow) =>
    new Set([...omittedIn(row), ...(row.stored ? omittedIn(row.stored) : [])]);
  const values = rows.flatMap((row) => [...columnsOf(row)].map((column) => ({ row, column })));
  for (const [column, found] of Map.groupBy(values, (each) => each.column)) {
    const sizeIn = (row: RowVersion): number | null => omittedSize(row.values.get(column));
    const all = found.map(({ row }) => row);
    const isKept = (row: StoredRow): boolean => !row.isDeleted && sizeIn(row) !== null;
    const ended = all.filter((row) => !isKept(row) || isTombstone(row));
    await forgetValues(
      table.transaction,
      ended.map((row) => [row.site, sourceOf(row.site).table, `${row.born}`, column]),
    );
    if (!table.typeOf(column)) continue;
    const runAt = (chosen: readonly StoredRow[], sql: (where: string) => string) =>
      queryEach(
        (v) => sql(`WHERE (site, _key, _born) IN (SELECT * FROM ${v})`),
        ["text", "text", "integer"],
        chosen.map(({ site, key, born }) => [site, key, `${born}`]),
      );
    const outdated = all.filter((row) => isKept(row) && row.stored && sizeIn(row.stored) !== sizeIn(row));
    await runAt(outdated, (where) => `UPDATE ${table.sqlName} SET ${quoteName(column)} = NULL ${where}`);
    const left = ended.filter((row) => isKept(row) && (row.stored === null || isCurrent(row.stored)));
    const lacking = await runAt(
      left,
      (where) => `SELECT site FROM ${table.sqlName} ${where} AND ${quoteName(column)} IS NULL`,
    );
    for (const [site] of lacking) sourceOf(`${site}`).onValueMissing(column);
  }
}
