import { StatementError, toErrorResult } from "../data/statement-error.ts";
import { requireParents } from "../engine/database-check.ts";
import type { SqliteConnection } from "../engine/sqlite-connection.ts";
import { quoteName, quoteText } from "../sql/sql-tokens.ts";

/** Selects the user's tables. The shadow tables of a full-text index come last, because they exist only once the index is created. */
const TABLES = `SELECT l.name, l.type, l.wr, s.sql FROM pragma_table_list AS l
  JOIN sqlite_schema AS s ON s.name = l.name AND s.type = 'table'
  WHERE l.schema = 'main' AND l.name NOT GLOB 'sqlite_*' AND l.name NOT GLOB '_trivet_*'
  ORDER BY l.type = 'shadow', l.type = 'virtual', s.rowid`;

/** `sqlite_sequence` is the table of AUTOINCREMENT counters. */
const HAS_COUNTERS = "SELECT 1 FROM sqlite_schema WHERE name = 'sqlite_sequence'";

const ROWIDS = ["rowid", "_rowid_", "oid"];

/**
 * Copies the schema and rows of `source` into the open transaction of `target`, and returns the number of rows. Call this inside
 * `EngineInternals.unguarded`. Throws `SqliteError` or `StatementError`, for example on a name conflict, and the caller must then roll
 * back. Values are copied within SQLite's memory without conversion. The statistics of ANALYZE are not copied.
 */
export function addDatabase(target: SqliteConnection, source: SqliteConnection, checksKeys: boolean): number {
  // Create the indexes before copying the rows, because building an index afterwards would sort all of its keys in memory.
  createTables(target, source);
  const tables = source.readRows(TABLES);
  let rows = 0;
  for (const [name = "", type, isWithoutRowid] of tables) {
    // Clear each shadow table before copying into it, because FTS5 inserted initial rows when the index was created.
    if (type === "shadow") target.run(`DELETE FROM ${quoteName(name)}`);
    if (type !== "virtual") rows += copyRows(target, source, name, isWithoutRowid === "0");
  }
  if ([target, source].every((each) => each.readValue(HAS_COUNTERS) !== undefined)) {
    for (const [name = ""] of tables)
      target.run(`DELETE FROM sqlite_sequence WHERE name = ${quoteText(name)}`);
    copyRows(target, source, "sqlite_sequence", false);
  }
  for (const type of ["view", "trigger"]) createAll(target, source, type);
  if (checksKeys) requireParents(target);
  return rows;
}

/** Creates the tables and indexes of `source` in `target`, without rows. Throws a `StatementError` that quotes the failed statement. */
export function createTables(target: SqliteConnection, source: SqliteConnection): void {
  for (const [, type, , sql = ""] of source.readRows(TABLES)) if (type !== "shadow") create(target, sql);
  createAll(target, source, "index");
}

/** Returns the names of the user's tables, except for virtual tables, which store no rows. */
export function listStoredTables(database: SqliteConnection): readonly string[] {
  return database.readRows(TABLES).flatMap(([name = "", type]) => (type === "virtual" ? [] : name));
}

function createAll(target: SqliteConnection, source: SqliteConnection, type: string): void {
  const statements = `SELECT sql FROM sqlite_schema WHERE type = '${type}' AND sql IS NOT NULL
    AND tbl_name NOT GLOB '_trivet_*' ORDER BY rowid`;
  for (const [sql = ""] of source.readRows(statements)) create(target, sql);
}

function create(target: SqliteConnection, sql: string): void {
  try {
    target.run(sql);
  } catch (error) {
    const { code, message } = toErrorResult(error);
    throw new StatementError(code, `${message}. Statement: ${sql.slice(0, 200)}.`);
  }
}

function copyRows(
  target: SqliteConnection,
  source: SqliteConnection,
  name: string,
  hasRowid: boolean,
): number {
  const table = quoteName(name);
  const found = source.readRows(`SELECT name FROM pragma_table_xinfo(${quoteText(name)}) WHERE hidden = 0`);
  const names = found.map(([column = ""]) => column);
  // The rowid has three names. Use one that is not also the name of a column.
  const rowid = ROWIDS.find((each) => !names.some((column) => column.toLowerCase() === each));
  const columns = [...(hasRowid && rowid !== undefined ? [rowid] : []), ...names.map(quoteName)];
  return target.insertRows(
    `${table} (${columns})`,
    source.eachRow(`SELECT ${columns} FROM ${table} NOT INDEXED`),
  );
}
