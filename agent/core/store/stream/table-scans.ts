import { bool, list, struct, uint } from "../../../platform/encoding/codec.ts";
import { parseJson } from "../../../platform/encoding/parse-json.ts";
import { ROW } from "../data/codecs.ts";
import { SCAN_BYTES } from "../data/limits.ts";
import {
  bucketOf,
  Checksums,
  hexInvalidText,
  keyOf,
  type RowChange,
  type TableChange,
  valuesOf,
} from "../data/row-change.ts";
import type { SqlValue } from "../data/types.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import { asciiLowerCase } from "../sql/sql-tokens.ts";
import { selectRows, type TableShape, topicOf } from "./capture-sql.ts";
import type { StreamTable } from "./stream-table.ts";

/** `name` is the table's name in lower case. */
export const SCANS_SCHEMA = [
  "CREATE TABLE IF NOT EXISTS _trivet_scans (name TEXT PRIMARY KEY, scan BLOB NOT NULL) STRICT, WITHOUT ROWID",
] as const;

interface Scan {
  /** A check appends only the rows in `buckets`, and computes `sums`. A snapshot appends all rows. */
  readonly isCheck: boolean;
  readonly buckets: readonly number[];
  readonly sums: readonly number[];
  /** The id of the stream's newest message when the scan began. */
  readonly since: number;
  /** The number of rows read so far. */
  readonly rows: number;
  /** The cursor of the last row that was read. See `selectRows`. */
  readonly cursor: readonly SqlValue[];
}

const SCAN = struct<Scan>({
  isCheck: bool,
  buckets: list(uint),
  sums: list(uint),
  since: uint,
  rows: uint,
  cursor: ROW,
});

/**
 * Reads captured tables into the stream. A scan advances by one short step per command, so writes continue in between, and each row is
 * appended in the right order with its changes. Nothing is read until someone who wants the rows asks for the next step.
 */
export class TableScans {
  readonly #file: DatabaseFile;
  readonly #stream: StreamTable;

  constructor(file: DatabaseFile, stream: StreamTable) {
    this.#file = file;
    this.#stream = stream;
  }

  /** The tables with an unfinished scan, in lower case. */
  get tables(): readonly string[] {
    return this.#file.connection.readRows("SELECT name FROM _trivet_scans").flat();
  }

  /** Begins a snapshot, which replaces any other scan of the table. Call this right after appending the table's reset. */
  beginSnapshot(table: string): void {
    this.#save(table, { ...this.#fresh, isCheck: false, buckets: [] });
  }

  /** Begins a check, unless the table is being scanned. */
  beginCheck(table: string, buckets: readonly number[]): void {
    if (this.#load(table) === null) this.#save(table, { ...this.#fresh, isCheck: true, buckets });
  }

  cancel(table: string): void {
    this.#file.run("DELETE FROM _trivet_scans WHERE name = ?", [asciiLowerCase(table)]);
  }

  /** Reads the table's next rows, and returns how many its scan has read so far. Returns null once there is no scan. */
  advance(shape: TableShape, timeMs: number): number | null {
    const scan = this.#load(shape.name);
    if (scan === null) return null;
    const { isCheck, since } = scan;
    const checksums = new Checksums(scan.sums);
    const buckets = new Set(scan.buckets);
    const columns = shape.columns.map(({ name }) => name);
    const append = (payload: string): void => this.#stream.append(topicOf(shape.name), payload, timeMs);
    const check = (payload: string): void => {
      const { key, row, rowid } = parseJson(payload) as Exclude<RowChange, { op: "delete" }>;
      const text = keyOf(row, key, rowid);
      checksums.add(text, valuesOf(row, columns));
      if (buckets.has(bucketOf(text))) append(payload);
    };
    let { rows, cursor } = scan;
    let bytes = 0;
    const parts = cursor.length / 2;
    for (let depth = parts; depth >= Math.min(parts, 1) && bytes < SCAN_BYTES; depth--)
      this.#file.read(selectRows(shape, depth), scan.cursor.slice(0, 2 * depth), (row) => {
        const payload = Buffer.from(hexInvalidText(row.readColumn(0) as Uint8Array));
        (isCheck ? check : append)(payload.toString());
        rows = rows + 1;
        bytes = bytes + payload.length;
        cursor = Array.from({ length: row.columnCount - 1 }, (_, nth) => row.readColumn(nth + 1));
        return bytes < SCAN_BYTES;
      });
    const sums = isCheck ? checksums.sums : [];
    if (bytes >= SCAN_BYTES) {
      this.#save(shape.name, { ...scan, rows, cursor, sums });
      return rows;
    }
    const end: TableChange = isCheck
      ? { op: "checksums", since, rows, columns, sums }
      : { op: "complete", since, rows };
    append(JSON.stringify(end));
    this.cancel(shape.name);
    return null;
  }

  get #fresh(): Omit<Scan, "isCheck" | "buckets"> {
    return { since: this.#stream.appended.last, rows: 0, cursor: [], sums: [] };
  }

  #load(table: string): Scan | null {
    return this.#file.readRow(
      "SELECT scan FROM _trivet_scans WHERE name = ?",
      [asciiLowerCase(table)],
      (row) => SCAN.decode(row.readColumn(0) as Uint8Array),
    );
  }

  #save(table: string, scan: Scan): void {
    this.#file.run("REPLACE INTO _trivet_scans VALUES (?, ?)", [asciiLowerCase(table), SCAN.encode(scan)]);
  }
}
