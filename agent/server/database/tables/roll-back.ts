import { quoteText } from "../../../core/store/sql/sql-tokens.ts";
import { takeRowsAt } from "../history.ts";
import { setCell } from "../large-values/large-cells.ts";
import { takeOldValue } from "../large-values/old-values.ts";
import { decodeVersion } from "./row-cells.ts";
import type { SqlTable } from "./sql-table.ts";

/** The size of a step of `rollBackSome`. */
const DELETED_ROWS = 20_000;
const RESTORED_PAGES = 10;
const RESTORED_VALUES = 10;

/** Takes one step in returning the site's rows to what they were at `time`. Resolves with false if nothing was left to do. */
export async function rollBackSome(table: SqlTable, site: string, time: string): Promise<boolean> {
  // A row with a large value stays until its old version is back, because only the table has that value.
  if (await deleteSome(table, site, time, `coalesce(_odd, '') NOT LIKE '%{"omitted":%'`)) return true;
  // This stays within one step, because each step begins with a scan of the site's rows.
  for (let page = 0; ; page++) {
    if (page === RESTORED_PAGES) return true;
    const versions = await takeRowsAt(table.transaction, site, table.name, time);
    if (versions === null) break;
    await table.put(versions.map(decodeVersion));
  }
  for (let count = 0; ; count++) {
    if (count === RESTORED_VALUES) return true;
    const old = await takeOldValue(table.transaction, site, table.name, time);
    if (old === null) break;
    await setCell(table, { site, onMisfit: () => undefined }, old.place, old.column, old.value);
  }
  return deleteSome(table, site, time, "true");
}

/** Deletes a step's share of the rows that meet `condition` and were stored since `time`. Resolves with true if more may be left. */
async function deleteSome(table: SqlTable, site: string, time: string, condition: string): Promise<boolean> {
  const newer = `SELECT site, _key, _born FROM ${table.sqlName} WHERE site = ${quoteText(site)} AND _stored_at >= '${time}' AND ${condition}`;
  const deleted = await table.transaction.query(
    `DELETE FROM ${table.sqlName} WHERE (site, _key, _born) IN (${newer} LIMIT ${DELETED_ROWS}) RETURNING 1`,
  );
  return deleted.length === DELETED_ROWS;
}
