import { isUtf8 } from "node:buffer";
import { hash } from "node:crypto";
import { crc32 } from "node:zlib";

/** The messages about a captured table, and the checksums of its rows. A site and head office both use this file. See docs/stream.md. */

/** A blob, or text that is not UTF-8, is `hex`. In a row that is too large, a large value is `omitted`, and only its size in bytes remains. */
export type RowValue =
  null | number | bigint | string | { readonly hex: string } | { readonly omitted: number };

export type Row = Readonly<Record<string, RowValue>>;

export interface Column {
  readonly name: string;
  /** The type as the site has declared it, such as `VARCHAR(20)`. It may be empty. */
  readonly type: string;
  /** What identifies the column through renames, unless that is its name in lower case. See `column-ids.ts`. */
  readonly id?: string | undefined;
  /** The id of a dropped column whose place or name this one may have taken. Only a person knows whether the two mean the same. */
  readonly replaces?: string | undefined;
}

/** A foreign key. */
export interface Reference {
  readonly columns: readonly string[];
  readonly table: string;
  /** The columns of that table. If the site has declared none, this is empty, and they are its primary key. */
  readonly to: readonly string[];
  /** The collation by which each column matches its parent. It is missing if all are BINARY, and before format 2. */
  readonly collations?: readonly string[] | undefined;
}

/** Tells rows apart whose key has NULL. It is missing for any other key, and before format 2. */
type Rowid = number | bigint | undefined;

/** `rowid` belongs to `key`, and `newRowid` to the key that an update has left in `row`. */
export type RowChange = { readonly rowid?: Rowid } & (
  | {
      readonly op: "insert" | "update" | "snapshot";
      readonly key: Row;
      readonly row: Row;
      readonly newRowid?: Rowid;
    }
  /** `replaced` is present if a REPLACE has removed the row in favour of another. */
  | { readonly op: "delete"; readonly key: Row; readonly replaced?: boolean | undefined }
);

export type TableChange =
  /** Rows have changed without messages. Unless the table no longer exists, the message has its columns, and a snapshot follows. */
  | {
      readonly op: "reset";
      readonly columns: readonly Column[];
      readonly key: readonly string[];
      /** The ids of the columns that the table has lost. Like `references`, it is left out if it is empty. */
      readonly dropped?: readonly string[] | undefined;
      readonly references?: readonly Reference[] | undefined;
      /** Present if head office owns the table, so that a key always means the same row. */
      readonly published?: boolean | undefined;
    }
  /** The snapshot that follows the reset with the id `since` has ended, after so many `rows`. */
  | { readonly op: "complete"; readonly since: number; readonly rows: number }
  /** All rows have a new column with this value. */
  | { readonly op: "add column"; readonly column: Column; readonly value: RowValue }
  /** A check that began after the id `since` has ended. It has read so many `rows`, and `sums` are their `Checksums` over `columns`. */
  | {
      readonly op: "checksums";
      readonly since: number;
      readonly rows: number;
      readonly columns: readonly string[];
      readonly sums: readonly number[];
    };

/** A value without its SQL type: 5, 5.0 and '5' are all "5". A site and head office may store one value in columns of different types. */
export type PlainValue = Exclude<RowValue, number | bigint>;

export function toPlain(value: RowValue): PlainValue {
  if (typeof value === "object")
    return value !== null && "hex" in value ? bytesToPlain(Buffer.from(value.hex, "hex")) : value;
  const text = String(value);
  return text.includes("\0") ? bytesToPlain(Buffer.from(text)) : text;
}

/** Bytes count as text if every database can store them as text. PostgreSQL refuses a NUL. */
export function bytesToPlain(bytes: Buffer): PlainValue {
  return isUtf8(bytes) && !bytes.includes(0) ? bytes.toString() : { hex: bytes.toString("hex") };
}

export function valuesOf(row: Row, columns: readonly string[]): readonly PlainValue[] {
  return columns.map((column) => toPlain(Object.hasOwn(row, column) ? (row[column] ?? null) : null));
}

/** A longer key is hashed, because PostgreSQL limits the size of an index entry. */
const KEY_LENGTH_MAX = 100;

/** Returns a short text that identifies `row` by the columns of `key`. It does not depend on their names, which a migration may change. */
export function keyOf(row: Row, key: Row, rowid?: Rowid): string {
  const text = JSON.stringify(valuesOf(row, Object.keys(key)));
  const short = text.length > KEY_LENGTH_MAX ? hash("sha256", text, "base64url") : text;
  return rowid === undefined ? short : `${short}#${rowid}`;
}

/** Rows are compared in this many buckets, so a row that differs costs the transfer of only a small part of its table. */
export const BUCKETS = 256;
const SUM_BYTES = 6;

export function bucketOf(key: string): number {
  return crc32(key) % BUCKETS;
}

/** A checksum for each bucket. The order of the rows does not matter, because two databases may sort keys differently. */
export class Checksums {
  readonly sums: number[];

  constructor(sums: readonly number[] = []) {
    this.sums = Array.from({ length: BUCKETS }, (_, bucket) => sums[bucket] ?? 0);
  }

  add(key: string, values: readonly PlainValue[]): void {
    const bucket = bucketOf(key);
    const digest = hash("sha256", JSON.stringify(values), "buffer").readUIntBE(0, SUM_BYTES);
    this.sums[bucket] = ((this.sums[bucket] ?? 0) + digest) % 2 ** (8 * SUM_BYTES);
  }
}

const JSON_STRING = /"[^"\\]*(?:\\.[^"\\]*)*"/gs;

/** Makes a row's message valid JSON. SQLite copies text that is not UTF-8 into JSON as it is, so such a text becomes `{"hex"}`. */
export function hexInvalidText(payload: Uint8Array): Uint8Array {
  if (isUtf8(payload)) return payload;
  const toHex = (literal: string): string =>
    isUtf8(Buffer.from(literal, "latin1"))
      ? literal
      : `{"hex":"${Buffer.from(JSON.parse(literal), "latin1").toString("hex").toUpperCase()}"}`;
  return Buffer.from(Buffer.from(payload).toString("latin1").replace(JSON_STRING, toHex), "latin1");
}
