import { isUtf8 } from "node:buffer";
import { renameSync, writeFileSync } from "node:fs";
import type { ObjectSources } from "../data/saved-objects.ts";
import { SqliteError, toErrorResult } from "../data/statement-error.ts";
import type { SqlValue } from "../data/types.ts";
import { requireIntact } from "../engine/database-check.ts";
import { type SqliteConnection, withReadOnly, withUnjournaled } from "../engine/sqlite-connection.ts";
import type { SqliteWasm } from "../engine/sqlite-wasm.ts";
import { withFile, writeWhole } from "../engine/sync-files.ts";
import { saveKeySpace } from "../keyvalue/saved-key-space.ts";
import { quoteName, quoteText } from "../sql/sql-tokens.ts";
import type { BackupFormat } from "../store.ts";
import { ORIGIN_TABLE, readOrigin, writeOrigin } from "../stream/timelines.ts";
import { addObjects } from "./saved-objects.ts";

/** A job that creates a backup in a separate thread. The source files must not change while it runs. */
export interface ExportOptions {
  readonly kind: "export";
  /** The path of an `app.db`, or null to omit the user's tables. */
  readonly sqlPath: string | null;
  /** The path of a `state.db` or of a backup of its key space, or null to omit the key space. */
  readonly keysPath: string | null;
  /** Null to omit the objects, the retained messages and the tokens. */
  readonly objects: ObjectSources | null;
  readonly path: string;
  /** A temporary file, which may remain if the job fails. */
  readonly tempPath: string;
  readonly format: BackupFormat;
}

/** SQLite's error message, or null on success. */
export type ExportResult = string | null;

/** Writes one file that any SQLite can open, without deleted rows or Trivet's own tables. The file is verified but not synced. */
export function exportDatabase(wasm: SqliteWasm, options: ExportOptions): ExportResult {
  const { sqlPath, keysPath, objects, path, tempPath, format } = options;
  try {
    if (sqlPath === null) createEmpty(path);
    else withReadOnly(wasm, sqlPath, (source) => copyUserData(source, path));
    if (format === "database" && withUnjournaled(wasm, path, mergeFullText)) {
      // Copy the database again, because merging the full-text indexes leaves fragments of deleted text in the unused parts of pages.
      withReadOnly(wasm, path, (merged) => copyUserData(merged, tempPath));
      renameSync(tempPath, path);
    }
    withUnjournaled(wasm, path, (backup) => {
      if (keysPath !== null)
        withReadOnly(wasm, keysPath, (keys) => saveKeySpace(backup, keys, sqlPath !== null));
      if (objects !== null) addObjects(backup, objects, sqlPath === null);
      requireIntact(backup);
      if (format === "sql") dumpDatabase(backup, tempPath);
    });
    if (format === "sql") renameSync(tempPath, path);
    return null;
  } catch (error) {
    if (!(error instanceof SqliteError)) throw error;
    return error.message;
  }
}

/**
 * Writes the user's data in `source`, and its `Origin`, to a new file. VACUUM omits free pages and copies each index in order, so it needs
 * no memory for sorting. Throws `SqliteError`.
 */
export function copyUserData(source: SqliteConnection, path: string): void {
  const origin = readOrigin(source);
  createEmpty(path);
  source.run(`VACUUM INTO ${quoteText(path)}`);
  withUnjournaled(source.wasm, path, (copy) => {
    // Overwrite dropped tables with zeros, because Trivet's tables hold responses to clients, and `sqlite_stat4` may sample deleted rows.
    copy.run("PRAGMA secure_delete = ON");
    renameReservedIndex(copy);
    const reserved = "SELECT name FROM sqlite_schema WHERE type = 'table' AND name GLOB '_trivet_*'";
    for (const [name = ""] of copy.readRows(reserved)) copy.run(`DROP TABLE ${quoteName(name)}`);
    copy.run("DROP TABLE IF EXISTS sqlite_stat4");
    if (origin !== null) writeOrigin(copy, origin);
    copy.run("PRAGMA incremental_vacuum");
  });
}

/** Release 0.1.0 accepted a full-text index named `_trivet`. Its shadow tables have reserved names, and would be dropped with Trivet's own. */
export function renameReservedIndex(database: SqliteConnection): void {
  const found = "SELECT 1 FROM pragma_table_list WHERE type = 'virtual' AND lower(name) = '_trivet'";
  if (database.readValue(found) === undefined) return;
  // Otherwise any broken view would fail the change.
  database.run("PRAGMA legacy_alter_table = ON");
  database.run("ALTER TABLE _trivet RENAME TO trivet_index");
}

/** Merges the segments of all full-text indexes, which purges the words of deleted rows. Returns false if there is no such index. */
function mergeFullText(backup: SqliteConnection): boolean {
  const indexes = backup.readRows("SELECT name FROM pragma_table_list WHERE type = 'virtual'");
  for (const [name = ""] of indexes) {
    backup.run("PRAGMA journal_mode = DELETE");
    try {
      backup.run(`INSERT INTO ${quoteName(name)} (${quoteName(name)}) VALUES ('optimize')`);
    } catch (error) {
      // `toErrorResult` rethrows disk errors. Other errors mean that the user's SQL broke the index, which is then saved unmerged.
      toErrorResult(error);
    }
  }
  return indexes.length > 0;
}

/** Creates the file with owner-only access, because SQLite would make it world-readable. */
function createEmpty(path: string): void {
  writeFileSync(path, "", { mode: 0o600 });
}

/** The number of characters to buffer before writing. */
const BUFFERED_MAX = 64 * 1024;

const CARRIAGE_RETURN = 0x0d;

/** The user's tables with their type and SQL. Full-text indexes come last, and their shadow tables are omitted. */
const TABLES = `SELECT l.name, l.type, s.sql FROM pragma_table_list AS l
  JOIN sqlite_schema AS s ON s.name = l.name AND s.type = 'table'
  WHERE l.schema = 'main' AND l.type <> 'shadow' AND l.name NOT GLOB 'sqlite_*' AND l.name <> '${ORIGIN_TABLE}'
  ORDER BY l.type = 'virtual', s.rowid`;
const REST = `SELECT sql FROM sqlite_schema
  WHERE type <> 'table' AND sql IS NOT NULL ORDER BY type = 'trigger', rowid`;

/** Writes the SQL that recreates the database, like `sqlite3 .dump`. Throws `SqliteError` or a system error. */
function dumpDatabase(connection: SqliteConnection, path: string): void {
  withFile(path, "w", (file) => {
    let [buffered, end] = ["", 0];
    for (const statement of dumpStatements(connection)) {
      buffered += `${statement};\n`;
      if (buffered.length < BUFFERED_MAX) continue;
      end = writeWhole(file, Buffer.from(buffered), end);
      buffered = "";
    }
    writeWhole(file, Buffer.from(buffered), end);
  });
}

function* dumpStatements(connection: SqliteConnection): Generator<string, void, undefined> {
  yield "PRAGMA foreign_keys=OFF";
  yield "BEGIN TRANSACTION";
  // Migration tools keep their state in these values, which `sqlite3 .dump` omits.
  for (const name of ["application_id", "user_version"]) {
    const value = connection.readValue(`PRAGMA ${name}`);
    if (value !== 0) yield `PRAGMA ${name}=${value}`;
  }
  for (const [name = "", type, sql = ""] of connection.readRows(TABLES)) {
    yield sql;
    const isIndex = type === "virtual";
    const refill = isIndex ? chooseRefill(sql) : "rows";
    if (refill === "rows") yield* dumpRows(connection, name, isIndex);
    if (refill === "rebuild") yield `INSERT INTO ${quoteName(name)}(${quoteName(name)}) VALUES('rebuild')`;
  }
  // Dump `sqlite_sequence` only if an AUTOINCREMENT table still exists. Otherwise the restored database would not have that table.
  const hasCounted = "SELECT 1 FROM sqlite_schema WHERE type = 'table' AND sql LIKE '%AUTOINCREMENT%'";
  if (connection.readValue(hasCounted) !== undefined) {
    yield "DELETE FROM sqlite_sequence";
    yield* dumpRows(connection, "sqlite_sequence", false);
  }
  for (const [sql = ""] of connection.readRows(REST)) yield sql;
  yield "COMMIT";
}

/** Yields an INSERT for each row. `isIndex` is true for a full-text index, whose rowids must be preserved. */
function* dumpRows(
  connection: SqliteConnection,
  table: string,
  isIndex: boolean,
): Generator<string, void, undefined> {
  const all = connection.readRows(`SELECT name, hidden FROM pragma_table_xinfo(${quoteText(table)})`);
  const found = all.filter(([, hidden]) => hidden === "0");
  const columns = [...(isIndex ? ["rowid"] : []), ...found.map(([name = ""]) => quoteName(name))];
  // Omit the column names if possible, because they would double the size of the dump.
  const names = isIndex || found.length < all.length ? `(${columns.join(",")})` : "";
  const into = `INSERT INTO ${quoteName(table)}${names} VALUES(`;
  // Read text as raw bytes, because it may not be valid UTF-8. Read all other values as SQL literals.
  const values = columns.map(
    (name) => `iif(typeof(${name}) = 'text', CAST(${name} AS BLOB), quote(${name}))`,
  );
  for (const row of connection.eachRow(`SELECT ${values} FROM ${quoteName(table)}`))
    yield `${into}${values.map((_, nth) => toLiteral(row.readColumn(nth))).join(",")})`;
}

/**
 * Formats a dumped value as SQL. Text becomes a hex literal if quoting would not preserve it: SQL ends at a NUL, most tools alter invalid
 * UTF-8, and the sqlite3 shell strips a carriage return at the end of a line.
 */
function toLiteral(value: SqlValue): string {
  if (!(value instanceof Uint8Array)) return String(value);
  const bytes = Buffer.from(value.buffer, value.byteOffset, value.byteLength);
  const isPlain = isUtf8(bytes) && !bytes.includes(0) && !bytes.includes(CARRIAGE_RETURN);
  return isPlain ? quoteText(bytes.toString()) : `CAST(X'${bytes.toString("hex")}' AS TEXT)`;
}

/**
 * Returns how to refill the virtual table that `sql` creates: by inserting its rows, or with the FTS5 command `rebuild`. Returns null if
 * neither works, as for a contentless index or a table that only exposes another table's rows.
 */
function chooseRefill(sql: string): "rows" | "rebuild" | null {
  if (!/\bfts5\s*\(/i.test(sql)) return null;
  // Find the value of the option `content`. FTS5 also accepts any abbreviation of that name, such as `c`.
  const content = sql.split(/[(,]\s*c\w*\s*=\s*/i)[1];
  if (content === undefined) return "rows";
  return /^(?:''|"")/.test(content) ? null : "rebuild";
}
