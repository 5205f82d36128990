import { randomUUID } from "node:crypto";
import type { SqlService } from "../../../core/datastore/sql-service.ts";
import { quoteName, quoteText } from "../../../core/store/sql/sql-tokens.ts";
import { type List, REMOVED_AT } from "../../../protocol/apps/release.ts";
import type { FoundTable } from "./found-table.ts";
import { internal, type Step, transact } from "./internal-sql.ts";
import { type Write, walkSlices } from "./slices.ts";
import type { TableCopy } from "./table-copy.ts";

/**
 * Finds the rows in which a table differs from its copy before the switch, while sales go on. It compares the rows themselves and trusts no
 * patch. So it does not matter which box has loaded the copy, how many releases that has skipped, or what a restore has put into the table.
 *
 * The keys go into a reserved table. They are complete only if nothing else has happened since the comparison began:
 * - a change to the copy shows in its state, and another box's switch in the guards. The switch requires both to be as they were.
 * - a restore begins a timeline, and may bring other rows under the same guards.
 * - another comparison creates the table of keys anew, with another comment.
 */

/** The values that one write compares. They take a few milliseconds. */
const SLICE_VALUES = 10_000;
/** SQLite holds the keys in memory during the switch. With this many, they would save it little time. */
const KEYS_MAX = 50_000;
const TIMELINES = "(SELECT ifnull(max(value), '') FROM _trivet_meta WHERE key = 'timelines')";

export interface Comparison {
  readonly name: string;
  readonly list: List;
  /** It has the rows of `list`. */
  readonly copy: TableCopy;
  /** It has the columns of `list`. */
  readonly found: FoundTable;
}

/** Returns an SQL condition that is true if `table` has a row with the `columns` of the row named `row`. All are SQL. */
export function hasRow(table: string, columns: readonly string[], row: string): string {
  const valuesOf = (owner: string): readonly string[] => columns.map((column) => `${owner}.${column}`);
  return `EXISTS (SELECT 1 FROM ${table} AS _other WHERE (${valuesOf("_other")}) IS (${valuesOf(row)}))`;
}

/** Returns an SQL condition that is true for a row of the table, named `row`, that the switch has to update or remove. */
export function isOutdated({ list, copy }: Comparison, row: string): string {
  const columns = list.columns.map(({ name }) => quoteName(name));
  const key = list.key.map(quoteName);
  return `iif(${row}.${REMOVED_AT} IS NULL, NOT ${hasRow(copy.name, columns, row)}, ${hasRow(copy.name, key, row)})`;
}

/**
 * Fills `copy.changedKeys`. Resolves with a statement that fails its transaction if those keys can no longer be trusted, or with null if too
 * many rows differ. Rejects like `transact`.
 */
export async function compareRows(
  sql: Pick<SqlService, "execute">,
  comparison: Comparison,
): Promise<Step | null> {
  const { name, list, copy, found } = comparison;
  const key = list.key.map(quoteName);
  const definition = `CREATE TABLE ${copy.changedKeys} (${key} /* ${randomUUID()} */)`;
  const timelines = await transact(sql, [
    copy.fence(found.isUnchanged),
    internal(`DROP TABLE IF EXISTS ${copy.changedKeys}`),
    internal(definition),
    internal(`SELECT ${TIMELINES}`),
  ]);
  const isOurs = `EXISTS (SELECT 1 FROM sqlite_schema WHERE sql = ${quoteText(definition)})`;
  const fence = copy.fence(`${isOurs} AND ${TIMELINES} = ${quoteText(String(timelines))}`);
  const write: Write = (statements) => transact(sql, [fence, ...statements]);
  const hasRoom = `(SELECT ifnull(max(_rowid_), 0) < ${KEYS_MAX} FROM ${copy.changedKeys})`;
  const collect = (table: string, order: readonly string[], differs: string): Promise<number> =>
    walkSlices(write, {
      table,
      order,
      sliceRows: Math.ceil(SLICE_VALUES / list.columns.length),
      condition: hasRoom,
      visit: (slice) =>
        `INSERT INTO ${copy.changedKeys} SELECT ${key} FROM (${slice}) AS _row WHERE ${differs}`,
    });
  await collect(quoteName(name), ["_rowid_"], isOutdated(comparison, "_row"));
  await collect(copy.name, key, `NOT ${hasRow(quoteName(name), key, "_row")}`);
  const isComplete = Number(await write([internal(`SELECT ${hasRoom}`)])) === 1;
  return isComplete ? fence : null;
}
