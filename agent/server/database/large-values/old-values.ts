import { bytesToPlain, type PlainValue } from "../../../core/store/data/row-change.ts";
import { quoteName, quoteText } from "../../../core/store/sql/sql-tokens.ts";
import type { ColumnType, Transaction } from "../database.ts";
import type { RowPlace } from "../rows/job.ts";

/**
 * A row's history has only the sizes of its large values. So `trivet_old_value` keeps what was in such a column before a site replaced or
 * deleted it, for as long as the history. After a theft, the site can send a value again only if it still has the row.
 */

interface OldValue {
  readonly place: RowPlace;
  readonly column: string;
  readonly value: PlainValue;
}

/** One column of head office's table `name`. */
interface LargeColumn {
  readonly name: string;
  readonly column: string;
  readonly type: ColumnType;
}

/** Copies the cells of these rows within the database, because a page of them may not fit into memory. Resolves with each one's site and size. */
export async function keepOldValues(
  { queryEach, dialect }: Transaction,
  { name, column, type }: LargeColumn,
  rows: readonly (readonly [site: string, place: RowPlace])[],
  now: string,
): Promise<readonly (readonly [site: string, bytes: number])[]> {
  const cell = `t.${quoteName(column)}`;
  const bytes = type === "blob" ? cell : dialect.toBytes(`CAST(${cell} AS text)`);
  const kept = await queryEach(
    (v) => `INSERT INTO trivet_old_value (site, name, key, born, field, replaced_at, bytes)
      SELECT v.c0, ${quoteText(name)}, v.c1, v.c2, ${quoteText(column)}, v.c3, ${bytes}
      FROM ${v} JOIN ${quoteName(name)} AS t ON t.site = v.c0 AND t._key = v.c1 AND t._born = v.c2 RETURNING site, length(bytes)`,
    ["text", "text", "integer", "time"],
    rows.map(([site, [key, born]]) => [site, key, `${born}`, now]),
  );
  return kept.map(([site, length]) => [`${site}`, Number(length)]);
}

/** Deletes the value that the site has replaced last, and resolves with it. Resolves with null if it has replaced none since `time`. */
export async function takeOldValue(
  { query }: Transaction,
  site: string,
  table: string,
  time: string,
): Promise<OldValue | null> {
  const [found] = await query(`DELETE FROM trivet_old_value WHERE id = (SELECT id FROM trivet_old_value
    WHERE site = ${quoteText(site)} AND replaced_at >= '${time}' AND name = ${quoteText(table)} ORDER BY replaced_at DESC, id DESC LIMIT 1)
    RETURNING key, born, field, bytes`);
  if (found === undefined) return null;
  const [key, born, column, bytes] = found;
  const value = bytes ? bytesToPlain(Buffer.from(bytes)) : null;
  return { place: [`${key}`, Number(born)], column: `${column}`, value };
}
