import { renameSync, writeFileSync } from "node:fs";
import type { ObjectSources } from "../data/saved-objects.ts";
import { SqliteError, StatementError, toErrorResult } from "../data/statement-error.ts";
import { requireIntact } from "../engine/database-check.ts";
import { type SqliteConnection, withReadOnly, withUnjournaled } from "../engine/sqlite-connection.ts";
import type { SqliteWasm } from "../engine/sqlite-wasm.ts";
import { saveKeySpace } from "../keyvalue/saved-key-space.ts";
import { quoteName, quoteText } from "../sql/sql-tokens.ts";
import type { BackupFormat } from "../store.ts";
import { readOrigin, writeOrigin } from "../stream/timelines.ts";
import { dumpDatabase } from "./dump-database.ts";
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
    if (withUnjournaled(wasm, path, mergeFullText) && format === "database") {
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
    if (!(error instanceof SqliteError || error instanceof StatementError)) throw error;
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
  if (database.readValue("SELECT 1 FROM sqlite_schema WHERE lower(name) = '_trivet_config'") === undefined) {
    // That release has dropped them from this file. SQLite can neither open nor drop such an index.
    database.run("PRAGMA writable_schema = ON");
    database.run("DELETE FROM sqlite_schema WHERE lower(name) = '_trivet'");
    database.run("PRAGMA writable_schema = RESET");
    return;
  }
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
