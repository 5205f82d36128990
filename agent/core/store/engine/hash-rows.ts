import { createHash, type Hash } from "node:crypto";
import type { RowsHash } from "../data/types.ts";
import { quoteName, quoteText } from "../sql/sql-tokens.ts";
import type { PreparedStatement } from "./prepared-statement.ts";
import { type SqliteConnection, withReadOnly } from "./sqlite-connection.ts";
import type { SqliteWasm } from "./sqlite-wasm.ts";
import { findStaleIndexes } from "./stale-indexes.ts";

const SCHEMA = "SELECT type, name, tbl_name, sql FROM sqlite_schema ORDER BY type, name";
/** A virtual table has no root page, and its rows are in other tables. `_trivet_meta` has values that are each node's own. */
const TABLES = `SELECT name FROM sqlite_schema
  WHERE type = 'table' AND rootpage > 0 AND name <> '_trivet_meta' ORDER BY name`;
const ROWID_NAMES = ["rowid", "_rowid_", "oid"];
/** A table may have as many columns as a query, which would leave no room for its rowid. */
const COLUMNS_PER_SCAN = 1_000;
const BUFFER_BYTES = 64 * 1024;
/** A value begins with its type, and then has eight bytes: the number itself, or the length of the text or BLOB that follows. */
const HEAD_BYTES = 9;
/** The types of `sqlite3_column_type`. */
const TYPE = { integer: 1, float: 2 } as const;

/**
 * Hashes the schema and the rows of databases that do not change meanwhile. Replicas with equal contents get the same hash, however their
 * pages are laid out. Only hashes from the same version of SQLite are ever compared.
 */
export function hashRows(wasm: SqliteWasm, paths: readonly string[]): RowsHash {
  const hash = createHash("sha256");
  const staleIndexes: string[] = [];
  for (const path of paths)
    withReadOnly(wasm, path, (database) => {
      const scans = database.readRows(TABLES).flatMap(([table = ""]) => scansOf(database, table));
      for (const sql of [SCHEMA, ...scans]) hashValues(hash.update(sql), wasm, database.eachRow(sql));
      staleIndexes.push(...findStaleIndexes(database));
    });
  return { hash: hash.digest(), staleIndexes };
}

/** Returns the queries that read everything that a table stores. */
function scansOf(database: SqliteConnection, table: string): readonly string[] {
  const all = database.readRows(`SELECT name, hidden FROM pragma_table_xinfo(${quoteText(table)})`);
  // A virtual generated column is not stored, and computing it may fail.
  const columns = all.filter(([, hidden]) => hidden !== "2").map(([name = ""]) => quoteName(name));
  const rowid = ROWID_NAMES.find((each) => all.every(([name]) => name?.toLowerCase() !== each));
  const hasRowid = database.readValue(`SELECT wr FROM pragma_table_list(${quoteText(table)})`) === 0;
  if (hasRowid && rowid !== undefined) columns.push(rowid);
  const scans = [];
  while (columns.length > 0)
    scans.push(`SELECT ${columns.splice(0, COLUMNS_PER_SCAN)} FROM ${quoteName(table)} NOT INDEXED`);
  return scans;
}

/** Reads SQLite's own bytes. JavaScript's values would hide the difference between 1 and 1.0, or between two invalid texts. */
function hashValues(hash: Hash, { api, memory }: SqliteWasm, rows: Iterable<PreparedStatement>): void {
  // One update for each value would cost more than the hashing.
  const buffer = Buffer.alloc(BUFFER_BYTES);
  let end = 0;
  const flush = (): void => {
    hash.update(buffer.subarray(0, end));
    end = 0;
  };
  for (const { pointer, columnCount } of rows)
    for (let column = 0; column < columnCount; column++) {
      if (end + HEAD_BYTES > BUFFER_BYTES) flush();
      const type = api._sqlite3_column_type(pointer, column);
      end = buffer.writeUInt8(type, end);
      if (type === TYPE.integer)
        end = buffer.writeBigInt64LE(api._sqlite3_column_int64(pointer, column), end);
      else if (type === TYPE.float)
        end = buffer.writeDoubleLE(api._sqlite3_column_double(pointer, column), end);
      else {
        const start = api._sqlite3_column_blob(pointer, column);
        const bytes = api._sqlite3_column_bytes(pointer, column);
        end = buffer.writeDoubleLE(bytes, end);
        if (end + bytes <= BUFFER_BYTES) end += memory().copy(buffer, end, start, start + bytes);
        else {
          flush();
          hash.update(memory().subarray(start, start + bytes));
        }
      }
    }
  flush();
}
