import { isUtf8 } from "node:buffer";
import type { SqlValue } from "../data/types.ts";
import type { SqliteConnection } from "../engine/sqlite-connection.ts";
import { withFile, writeWhole } from "../engine/sync-files.ts";
import { quoteName, quoteText } from "../sql/sql-tokens.ts";
import { ORIGIN_TABLE } from "../stream/timelines.ts";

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
export function dumpDatabase(connection: SqliteConnection, path: string): void {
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
