import type { PlainValue, RowChange } from "../../../core/store/data/row-change.ts";
import { quoteText } from "../../../core/store/sql/sql-tokens.ts";
import { writeJson } from "../../../platform/encoding/write-json.ts";
import type { ValuePlace } from "../../../protocol/link/private-message.ts";
import type { Cells, ColumnType, Transaction } from "../database.ts";
import type { Source } from "../rows/source.ts";
import type { RowVersion } from "../rows/stored-row.ts";

/**
 * A large value is only in its column, once it has arrived. In memory and in the history, a row has just the size that its message had, so a
 * page of rows stays small. See `large-values.ts` for how the value arrives.
 */

/** The characters that say where a value is. A receipt must have room for them in each request, and a row for all of its values. */
const PLACE_LENGTH_MAX = { each: 2_000, all: 64_000 };

/** Returns the size of a value that its message has omitted, or else null. */
export function omittedSize(value: PlainValue | undefined): number | null {
  return typeof value === "object" && value !== null && "omitted" in value ? value.omitted : null;
}

export function omittedIn({ values }: RowVersion): readonly string[] {
  return [...values].flatMap(([column, value]) => (omittedSize(value) === null ? [] : column));
}

export function mayBeLarge(type: ColumnType | null): boolean {
  return type === "text" || type === "blob" || type === "json";
}

/** Returns SQL that is true if the column of the row `alias` is for a large value. */
export function isOmittedIn(alias: string, column: string): string {
  const marker = quoteText(`${JSON.stringify(column)}:{"omitted":`);
  return `replace(${alias}._odd, ${marker}, '') <> ${alias}._odd`;
}

/** Returns the entries that ask for the values which `change` has omitted from `row`. */
export function toWishes(
  source: Source,
  change: Exclude<RowChange, { op: "delete" }>,
  row: RowVersion,
  typeOf: (column: string) => ColumnType | null,
): readonly Cells[] {
  const { site, table, position, layout } = source;
  let length = 0;
  return Object.keys(change.row).flatMap((name) => {
    const column = layout.columnOf(name);
    if (omittedSize(row.values.get(column)) === null) return [];
    const key = Object.fromEntries(Object.keys(change.key).map((each) => [each, change.row[each] ?? null]));
    const rowid = change.op === "update" ? change.newRowid : change.rowid;
    const place = writeJson({ table, column: name, key, rowid } satisfies ValuePlace);
    length += place.length;
    const isTooLong = place.length > PLACE_LENGTH_MAX.each || length > PLACE_LENGTH_MAX.all;
    if (isTooLong || !mayBeLarge(typeOf(column))) {
      source.onValueMissing(column);
      return [];
    }
    source.onValueWanted();
    return [[site, table, `${row.born}`, column, row.key, place, `${position}`]];
  });
}

export async function addWishes({ queryEach }: Transaction, wishes: readonly Cells[]): Promise<void> {
  await queryEach(
    (
      v,
    ) => `INSERT INTO trivet_value (site, name, born, field, key, place, asked) SELECT * FROM ${v} WHERE true
      ON CONFLICT (site, name, born, field) DO UPDATE SET key = excluded.key, place = excluded.place, asked = excluded.asked`,
    ["text", "text", "integer", "text", "text", "text", "integer"],
    wishes,
  );
}

/** Deletes the entries for these values, each given by its site, its table, its row's birth and its column. */
export async function forgetValues({ queryEach }: Transaction, values: readonly Cells[]): Promise<void> {
  const types = ["text", "text", "integer", "text"] as const;
  const entries = (v: string) => `FROM trivet_value WHERE (site, name, born, field) IN (SELECT * FROM ${v})`;
  await queryEach((v) => `DELETE FROM trivet_part WHERE value IN (SELECT id ${entries(v)})`, types, values);
  await queryEach((v) => `DELETE ${entries(v)}`, types, values);
}

export async function forgetAllValues({ query }: Transaction, site: string): Promise<void> {
  const entries = `FROM trivet_value WHERE site = ${quoteText(site)}`;
  await query(`DELETE FROM trivet_part WHERE value IN (SELECT id ${entries})`);
  await query(`DELETE ${entries}`);
}
