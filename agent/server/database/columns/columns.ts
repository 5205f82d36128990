import { hash } from "node:crypto";
import { bytesToPlain, type PlainValue } from "../../../core/store/data/row-change.ts";
import { asciiLowerCase } from "../../../core/store/sql/sql-tokens.ts";
import { type Cell, type ColumnType, storable } from "../database.ts";
import { isRichType, RICH_TYPES } from "./rich-types.ts";

/** How the names, types and values of a site's table appear at head office. */

/** The columns that the collector adds to each table. See `StoredRow`. */
export const OWN_COLUMNS = {
  site: "text",
  gone_at: "time",
  purged_at: "time",
  _odd: "text",
  _key: "text",
  _born: "integer",
  _exact: "integer",
  _changed: "integer",
  _events: "text",
  _shown: "text",
  _displaced: "integer",
  _stored_at: "time",
  _key_types: "text",
} as const satisfies Record<string, ColumnType>;

/** A site's column with such a name gets one more underscore. The last six are PostgreSQL's system columns. */
const TAKEN = new RegExp(`^(?:${Object.keys(OWN_COLUMNS).join("|")}|tableoid|xmin|cmin|xmax|cmax|ctid)_*$`);
/** PostgreSQL cuts a longer name. */
const NAME_BYTES_MAX = 63;
const HASH_LENGTH = 8;

export function columnNameOf(name: string): string {
  const lower = tableNameOf(name);
  return TAKEN.test(lower) ? tableNameOf(`${lower}_`) : lower;
}

/** Names are in lower case, because SQLite ignores their case, and so that they need no quotes in PostgreSQL. */
export function tableNameOf(name: string): string {
  const lower = asciiLowerCase(storable(name)) || "_";
  if (Buffer.byteLength(lower) <= NAME_BYTES_MAX) return lower;
  const { read } = new TextEncoder().encodeInto(lower, new Uint8Array(NAME_BYTES_MAX - HASH_LENGTH - 1));
  return `${lower.slice(0, read)}_${hash("sha256", lower).slice(0, HASH_LENGTH)}`;
}

/** The first four rules are SQLite's own. Any other column is text, such as one for UUIDs or one without a type. */
const TYPE_RULES: readonly (readonly [RegExp, ColumnType])[] = [
  [/INT/i, "integer"],
  [/CHAR|CLOB|TEXT/i, "text"],
  [/BLOB/i, "blob"],
  [/REAL|FLOA|DOUB/i, "real"],
  [/BOOL/i, "boolean"],
  [/JSON/i, "json"],
  [/DATETIME|TIMESTAMP/i, "time"],
  [/DATE/i, "date"],
  [/TIME/i, "time of day"],
  [/NUM|DEC|MONEY/i, "numeric"],
];

export function columnTypeOf(declared: string): ColumnType {
  return TYPE_RULES.find(([pattern]) => pattern.test(declared))?.[1] ?? "text";
}

export function isNumberType(type: ColumnType | null | undefined): boolean {
  return type === "integer" || type === "real" || type === "numeric";
}

/** Returns the cell that holds `value` exactly, or undefined if a column of this type cannot. SQLite lets any column have any value. */
export function toCell(value: PlainValue, type: ColumnType): Cell | undefined {
  if (value === null) return null;
  if (isRichType(type)) {
    const cell = approximate(value, type);
    // `jsonb` reorders keys and reformats numbers, so the site's text cannot be read back from it.
    return cell !== null && type !== "json" && fromCell(cell, type) === value ? cell : undefined;
  }
  if (typeof value !== "string")
    return type === "blob" && "hex" in value ? Buffer.from(value.hex, "hex") : undefined;
  if (type === "blob") return Buffer.from(value);
  const fits =
    type === "text" ||
    (type !== "real" && isInt64(value)) ||
    (type === "real" && isReal(value)) ||
    (type === "numeric" && isReal(value) && Number.isFinite(Number(value)));
  return fits ? value : undefined;
}

/** A site may keep numbers as text, such as '12.50' or '007'. */
const NUMBER = /^ *[+-]?(?:(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][+-]?\d+)?|Infinity) *$/;
/** SQLite's `sum` counts any text that begins with a number, such as '12,50'. */
const SUMMAND = /^ *[+-]?(?:\.?\d|Infinity)/;

/** Returns the nearest that a column can show of a value that it cannot hold. */
export function approximate(value: PlainValue, type: ColumnType): Cell {
  if (isRichType(type)) return typeof value === "string" ? RICH_TYPES[type].parse(value) : null;
  if (typeof value === "string" && NUMBER.test(value)) return toCell(String(Number(value)), type) ?? null;
  const isBytes = typeof value === "object" && value !== null && "hex" in value;
  return type === "text" && isBytes ? toBlobLiteral(value.hex) : null;
}

/** Returns bytes as text, in a form in which no two look alike. */
export function toBlobLiteral(hex: string): string {
  return `x'${Buffer.from(hex, "hex").toString("hex")}'`;
}

/** True if a column of this type shows all that `value` means, although perhaps in another form. */
export function holds(value: PlainValue, type: ColumnType): boolean {
  return isRichType(type) ? approximate(value, type) !== null : toCell(value, type) !== undefined;
}

/**
 * True if `value` would be missing from a query of its column: a number from a sum, a date from a period, or anything from a column that the
 * site has `declared` for text, bytes, times or JSON. That happens if a migration changes the type.
 */
export function isMisfit(value: PlainValue, type: ColumnType, declared = type): boolean {
  if (type === "date" && declared === "time") return value !== null && toCell(value, type) === undefined;
  if (value === null || holds(value, type) || approximate(value, type) !== null) return false;
  if (typeof value !== "string" && "omitted" in value) return false;
  // Head office's SQLite has booleans in a column of integers.
  if (
    declared === "text" ||
    declared === "blob" ||
    (isRichType(declared) && declared !== type && declared !== "boolean")
  )
    return true;
  return isRichType(type) || (typeof value === "string" && SUMMAND.test(value));
}

/** True if `value` is neither a number nor of the type that the site has `declared`, such as 'soon' for a date. */
export function isJunk(value: PlainValue, declared: ColumnType): boolean {
  return (
    !holds(value, declared) && approximate(value, declared) === null && approximate(value, "real") === null
  );
}

/** The reverse of `toCell`. Each database has its own way to print a real. */
export function fromCell(cell: Cell, type: ColumnType): PlainValue {
  if (typeof cell !== "string") return cell && bytesToPlain(cell);
  if (isRichType(type)) return RICH_TYPES[type].format(cell);
  return type === "real" || (type === "numeric" && !isInt64(cell)) ? String(Number(cell)) : cell;
}

function isInt64(text: string): boolean {
  if (!/^(?:0|-?[1-9]\d{0,18})$/.test(text)) return false;
  return text.length < 19 || BigInt.asIntN(64, BigInt(text)) === BigInt(text);
}

function isReal(text: string): boolean {
  return text !== "NaN" && String(Number(text)) === text;
}
