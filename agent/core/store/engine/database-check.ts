import { statSync } from "node:fs";
import { CHECKED_AT_OPEN_BYTES_MAX } from "../data/limits.ts";
import { SQLITE_CORRUPT, SqliteError, StatementError } from "../data/statement-error.ts";
import type { LogPosition } from "../data/types.ts";
import { quoteName, quoteText } from "../sql/sql-tokens.ts";
import { type SqliteConnection, withReadOnly } from "./sqlite-connection.ts";
import type { SqliteWasm } from "./sqlite-wasm.ts";

/** Matches FTS5's errors. They mean that a full-text index is broken, not that the file is corrupt. See `SqliteError.isBrokenIndex`. */
const FULL_TEXT_ERROR = /\bfts5\b/i;

/**
 * True if the database needs a check before use and is small enough for one. It needs a check if the last process crashed (a clean shutdown
 * leaves no WAL), or if it has no page checksums (`!hasChecksums`).
 */
export function isCheckedAtOpen(path: string, hasChecksums: boolean): boolean {
  const bytes = statSync(path, { throwIfNoEntry: false })?.size ?? 0;
  const walBytes = statSync(`${path}-wal`, { throwIfNoEntry: false })?.size ?? 0;
  return (walBytes > 0 || !hasChecksums) && bytes + walBytes <= CHECKED_AT_OPEN_BYTES_MAX;
}

/** Reads the whole file, and throws a `SqliteError` with `isDamage` if any page is corrupt. */
export function requireIntact(connection: SqliteConnection): void {
  // A row that violates a user's CHECK constraint is not corruption.
  connection.run("PRAGMA ignore_check_constraints = ON");
  try {
    for (const row of connection.eachRow("PRAGMA quick_check")) {
      const problem = String(row.readColumn(0));
      if (problem === "ok" || FULL_TEXT_ERROR.test(problem)) continue;
      throw new SqliteError(SQLITE_CORRUPT, `database disk image is malformed: ${problem}`);
    }
  } catch (error) {
    // Ignore an SQL error that the user's schema caused, because it is no evidence of corruption. Rethrow anything else.
    if (!(error instanceof SqliteError) || error.isEnvironmental) throw error;
    // mark: store: a database could not be checked because of the user's schema
  } finally {
    connection.run("PRAGMA ignore_check_constraints = OFF");
  }
}

/** The log position that all the files share, or the first problem found. */
export type FileCheckResult =
  | { readonly kind: "intact"; readonly position: LogPosition }
  | { readonly kind: "corrupt"; readonly problem: string };

/** Checks databases that are not in use. It reads them completely, so it runs in a thread of its own. */
export function checkFiles(wasm: SqliteWasm, paths: readonly string[]): FileCheckResult {
  const corrupt = (problem: string) => ({ kind: "corrupt", problem }) as const;
  let common: LogPosition | undefined;
  for (const path of paths) {
    try {
      const position = withReadOnly(wasm, path, readCheckedPosition);
      if (position === null) return corrupt(`${path} is not a Trivet database`);
      common ??= position;
      if (position.index !== common.index)
        return corrupt(`${path} is at log entry ${position.index}, expected ${common.index}`);
    } catch (error) {
      if (!(error instanceof SqliteError)) throw error;
      return corrupt(`${path}: ${error.message}`);
    }
  }
  return common === undefined
    ? corrupt("no database files were found")
    : { kind: "intact", position: common };
}

/** Returns null if the database is intact but is not a Trivet database. */
function readCheckedPosition(connection: SqliteConnection): LogPosition | null {
  requireIntact(connection);
  const hasMeta = "SELECT count(*) FROM sqlite_schema WHERE type = 'table' AND name = '_trivet_meta'";
  if (connection.readValue(hasMeta) !== 1) return null;
  const index = connection.readValue("SELECT value FROM _trivet_meta WHERE key = 'applied_index'");
  const term = connection.readValue("SELECT value FROM _trivet_meta WHERE key = 'applied_term'");
  return typeof index === "number" && typeof term === "number" ? { index, term } : null;
}

/** Selects the tables with foreign keys, sorted so that all nodes report the same violation. SQLite's own order can vary by node. */
const CHILDREN = `SELECT DISTINCT t.name FROM sqlite_schema AS t, pragma_foreign_key_list(t.name)
  WHERE t.type = 'table' ORDER BY t.name`;

/**
 * Scans all tables that have foreign keys, and throws a `StatementError` that names the first row whose parent is missing.
 * SQLite cannot check a key that references non-unique columns. A table with such a key is rejected, or skipped if `skipsUncheckable`.
 */
export function requireParents(connection: SqliteConnection, { skipsUncheckable = false } = {}): void {
  for (const [table = ""] of connection.readRows(CHILDREN)) {
    const [orphan] = findOrphan(connection, table, skipsUncheckable);
    if (orphan === undefined) continue;
    const [rowid, parent, columns] = orphan;
    const row = rowid === "" ? `a row in ${table}` : `rowid ${rowid} in ${table}`;
    throw new StatementError(
      "constraint",
      `FOREIGN KEY constraint failed: ${row} references a missing row in ${parent} (foreign key: ${columns}).`,
    );
  }
}

function findOrphan(
  connection: SqliteConnection,
  table: string,
  skipsUncheckable: boolean,
): readonly (readonly string[])[] {
  const name = quoteText(table);
  const columns = `SELECT group_concat("from", ', ') FROM pragma_foreign_key_list(${name}) WHERE id = c.fkid`;
  const sql = `SELECT rowid, parent, (${columns}) FROM pragma_foreign_key_check(${name}) AS c ORDER BY rowid, fkid LIMIT 1`;
  try {
    return connection.readRows(sql);
  } catch (error) {
    if (!(error instanceof SqliteError) || error.isEnvironmental) throw error;
    if (skipsUncheckable) return [];
    const message = `The foreign keys of ${table} cannot be checked: ${error.message}. They must refer to a PRIMARY KEY or to UNIQUE columns.`;
    throw new StatementError("constraint", message);
  }
}

const PROGRAMS =
  "SELECT type, name FROM sqlite_schema WHERE type IN ('view', 'trigger') ORDER BY length(name) DESC";
/** Renaming a table makes SQLite resolve all views and triggers, and report the first one that is invalid. */
const PROBE = ["CREATE TABLE _trivet_probe (a)", "ALTER TABLE _trivet_probe RENAME TO _trivet_probed"];

/**
 * Throws a `StatementError` if a view or trigger has a double-quoted string. Most SQLite builds accept such a string if no column has that
 * name. This build does not, so every use of the view or trigger would fail. Errors that any build would report are ignored.
 */
export function refuseDoubleQuotedText(connection: SqliteConnection): void {
  const programs = connection.readRows(PROGRAMS);
  if (programs.length === 0) return;
  connection.run("SAVEPOINT probe");
  try {
    for (;;) {
      const problem = findSchemaError(connection);
      const isIn = ([type, name]: readonly string[]): boolean =>
        problem?.startsWith(`error in ${type} ${name}: `) ?? false;
      const [type, name = ""] = programs.find(isIn) ?? [];
      if (problem === null || type === undefined) return;
      const [, text] = /no such column: (".*") - should this be a string literal/s.exec(problem) ?? [];
      if (text !== undefined) throw refusal(`${type} ${quoteName(name)}`, text);
      connection.run(`DROP ${type} IF EXISTS ${quoteName(name)}`);
    }
  } finally {
    connection.run("ROLLBACK TO probe");
    connection.run("RELEASE probe");
  }
}

function findSchemaError(connection: SqliteConnection): string | null {
  connection.run("SAVEPOINT rename");
  try {
    for (const sql of PROBE) connection.run(sql);
    return null;
  } catch (error) {
    if (!(error instanceof SqliteError) || error.isEnvironmental) throw error;
    return error.message;
  } finally {
    connection.run("ROLLBACK TO rename");
    connection.run("RELEASE rename");
  }
}

function refusal(program: string, text: string): StatementError {
  return new StatementError(
    "sql-error",
    `The ${program} would always fail: ${text} is in double quotes, which are only for identifiers. Use single quotes for strings.`,
  );
}
