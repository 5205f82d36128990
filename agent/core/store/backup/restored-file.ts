import { renameSync, rmSync } from "node:fs";
import { join } from "node:path";
import { syncDirectoryNow } from "../../../platform/files/directory.ts";
import { PAGE_BYTES } from "../data/limits.ts";
import { sumsName } from "../data/snapshot.ts";
import { StatementError } from "../data/statement-error.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import { type SqliteConnection, withUnjournaled } from "../engine/sqlite-connection.ts";
import { quoteName } from "../sql/sql-tokens.ts";
import { ORIGIN_TABLE } from "../stream/timelines.ts";
import { listStoredTables } from "./add-database.ts";

/**
 * A restore replaces the whole file `app.db`, so it needs no memory for sorting and writes each page once. It has three steps:
 * 1. Stage: the database that arrived through the log, in chunks, becomes `restored.db`.
 * 2. Adopt: the reserved tables of `app.db` are copied to `restored.db`, and the state machine switches to `restored.db`.
 * 3. Swap: after the next commit, `restored.db` is renamed to `app.db`.
 *
 * The rename is the commit point. If the node crashes earlier, the old `app.db` still has the chunks, and the log replays the restore.
 */
export const RESTORED_NAME = "restored.db";

const RESERVED_TABLES = `SELECT name, sql FROM sqlite_schema WHERE name GLOB '_trivet_*' AND name <> '${ORIGIN_TABLE}' ORDER BY rowid`;

/**
 * Moves the verified database at `path`, which `source` has open, to `restored.db`, and returns its number of rows.
 * Throws a `StatementError` if `validateUpload` has not prepared the file, because no node could open an unprepared file as `app.db`.
 */
export function stageRestored(source: SqliteConnection, path: string, directory: string): number {
  if (source.readValue("PRAGMA page_size") !== PAGE_BYTES || source.readRows(RESERVED_TABLES).length > 0)
    throw new StatementError("not-a-database", "The database was not prepared for a restore.");
  const counts = listStoredTables(source).map((name) =>
    source.readValue(`SELECT count(*) FROM ${quoteName(name)}`),
  );
  renameSync(path, join(directory, RESTORED_NAME));
  return counts.reduce((rows: number, count) => rows + Number(count), 0);
}

/** Copies the reserved tables of `app`, including uncommitted changes, into `restored.db`. */
export function copyReservedTables(app: DatabaseFile, directory: string): void {
  const { connection } = app;
  app.saveMeta();
  withUnjournaled(connection.wasm, join(directory, RESTORED_NAME), (restored) => {
    for (const [name, sql = ""] of connection.readRows(RESERVED_TABLES)) {
      restored.run(sql);
      restored.insertRows(name ?? "", connection.eachRow(`SELECT * FROM ${name}`));
    }
  });
}

/** Durably renames `restored.db` to `app.db`. Both must be checkpointed and closed. */
export function swapRestored(directory: string): void {
  const restored = join(directory, RESTORED_NAME);
  const app = join(directory, "app.db");
  // Remove the old file's page checksums first, because they would make the new file seem corrupt. Missing checksums are simply rebuilt.
  rmSync(sumsName(app), { force: true });
  syncDirectoryNow(directory);
  renameSync(restored, app);
  syncDirectoryNow(directory);
  renameSync(sumsName(restored), sumsName(app));
  syncDirectoryNow(directory);
}

/** Removes the files that a crash during a restore may have left. */
export function removeRestored(directory: string): void {
  const path = join(directory, RESTORED_NAME);
  for (const each of [path, sumsName(path), `${path}-wal`, `${path}-journal`, `${path}.lock`])
    rmSync(each, { force: true, recursive: true });
}
