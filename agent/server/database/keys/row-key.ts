import { hash } from "node:crypto";
import {
  keyOf,
  type PlainValue,
  type Row,
  type RowChange,
  type RowValue,
  toPlain,
  valuesOf,
} from "../../../core/store/data/row-change.ts";
import { quoteText } from "../../../core/store/sql/sql-tokens.ts";
import { isNumberType, toBlobLiteral, toCell } from "../columns/columns.ts";
import type { ColumnType } from "../database.ts";
import type { Source } from "../rows/source.ts";
import type { RowVersion } from "../rows/stored-row.ts";

/**
 * Keys that differ at a site must differ at head office, both for the collector and in a join. SQLite lets one column have 1, '1' and x'31',
 * and NULL many times, while a column at head office has one type.
 */

export interface RowKey {
  /** See `keyOf`. */
  readonly text: string;
  /** A letter for each value's storage class, which `text` leaves out. */
  readonly types: string;
  /** True if several of the site's rows may have this key. It has NULL, and the site's format is too old to send a rowid. */
  readonly isShared: boolean;
  /** True if it has bytes that are not UTF-8. A message does not say whether those are a blob or a text. */
  readonly hasBytes: boolean;
}

/** Returns the row's key before and after the change. */
export function keysOf(change: RowChange): readonly [RowKey, RowKey] {
  const toKey = (row: Row, rowid: RowChange["rowid"]): RowKey => {
    const columns = Object.keys(change.key);
    return {
      text: keyOf(row, change.key, rowid),
      types: columns.map((column) => typeOf(row[column] ?? null)).join(""),
      isShared: rowid === undefined && valuesOf(row, columns).includes(null),
      hasBytes: valuesOf(row, columns).some((value) => typeof value === "object" && value !== null),
    };
  };
  const before = toKey(change.key, change.rowid);
  return [before, change.op === "update" ? toKey(change.row, change.newRowid) : before];
}

function typeOf(value: RowValue): string {
  if (value === null) return "-";
  return typeof value === "object" ? "b" : typeof value === "string" ? "t" : "n";
}

/** The start of a text that could be taken for a number or for a literal. */
const LOOKALIKE = /^(?:-?\d|-?Infinity|x?'|CAST\()/;
const BLOB_LITERAL = /^x'[\da-f]*'$/;
/** The numbers that stand for other values lie below this. A real holds each of them exactly. */
const HASHES_BELOW = -(2n ** 52n);

/**
 * Returns what the row's keys and foreign keys must show in place of the site's values. That depends only on a value and its column, so a
 * parent and its children agree. A mixed column shows SQL literals, and a column of numbers shows a hash of what it cannot hold.
 */
export function showKeys(
  { table, layout, relations, onMixed }: Source,
  row: Row,
  typeOfColumn: (column: string) => ColumnType | null,
): RowVersion["shown"] {
  const shown = new Map<string, PlainValue>();
  for (const [name, value] of Object.entries(row)) {
    const column = layout.columnOf(name);
    if (value === null || !(layout.key.includes(column) || layout.referring.has(column))) continue;
    // Any column of text shows bytes that way, so this text has a double.
    if (typeof value === "string" && BLOB_LITERAL.test(value)) onMixed(column);
    const literal = relations.isMixed(table, column) ? toLiteral(value) : null;
    const distinct = literal ?? toPlain(value);
    const type = typeOfColumn(column);
    if (type && isNumberType(type) && toCell(distinct, type) === undefined)
      shown.set(column, toNumber(distinct));
    else if (literal !== null) shown.set(column, literal);
  }
  return shown;
}

/** Returns null if the value cannot be taken for another. */
function toLiteral(value: RowValue): string | null {
  if (typeof value === "object") return value && "hex" in value ? toBlobLiteral(value.hex) : null;
  if (typeof value !== "string") return null;
  if (value.includes("\0")) return `CAST(${toBlobLiteral(Buffer.from(value).toString("hex"))} AS TEXT)`;
  return LOOKALIKE.test(value) ? quoteText(value) : null;
}

function toNumber(value: PlainValue): string {
  const digest = hash("sha256", JSON.stringify(value), "buffer");
  return `${HASHES_BELOW - (digest.readBigUInt64BE() >> 12n)}`;
}
