import { parseErrorCode } from "../../../platform/errors.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import {
  type CommandResult,
  NOTHING_CHANGED,
  type SqlStatement,
  type StatementResult,
} from "../../store/data/types.ts";
import { readSqlShape } from "../../store/sql/sql-shape.ts";
import { asciiLowerCase, quoteName, type SqlTokens, tokenizeSql } from "../../store/sql/sql-tokens.ts";
import type { ConnectionState } from "./connection-state.ts";

/**
 * libSQL's `ALTER TABLE t ALTER COLUMN c TO definition`, which drizzle-kit writes. SQLite lacks it, so the table is rebuilt in one
 * transaction, as in "Making Other Kinds Of Table Schema Changes" of SQLite's documentation.
 */

export interface ColumnChange {
  readonly table: string;
  readonly column: string;
  /** The new definition, which begins with the column's name. */
  readonly definition: string;
}

interface Connection {
  readonly state: ConnectionState;
  run(statements: readonly SqlStatement[]): Promise<CommandResult>;
}

/** Runs a statement, and resolves with its rows as text. Rejects with the statement's error. */
type Run = (sql: string, ...parameters: readonly string[]) => Promise<readonly (readonly string[])[]>;

const DEFINITIONS = `SELECT type, name, sql FROM sqlite_schema WHERE tbl_name = ? COLLATE NOCASE AND sql NOT NULL ORDER BY type <> 'table', rowid`;
const IN_TRANSACTION = {
  begin: "SAVEPOINT alter_column",
  end: "RELEASE alter_column",
  undo: ["ROLLBACK TO alter_column", "RELEASE alter_column"],
};
const ALONE = { begin: "BEGIN", end: "COMMIT", undo: ["ROLLBACK"] };

/** Returns null for any other statement. */
export function parseColumnChange(sql: string): ColumnChange | null {
  if (!/\balter\s+column\b/i.test(sql)) return null;
  const { verb, tokens, isExplain, hasSecond } = readSqlShape(sql);
  const tableAt = tokens.isOperator(3, ".") ? 4 : 2;
  const isChange = tokens.keyword(tableAt + 1) === "ALTER" && isSame(tokens.text(tableAt + 4), "TO");
  if (verb !== "ALTER" || isExplain || hasSecond || !isChange) return null;
  const rest = tokens.slice(tableAt + 5);
  return {
    table: tokens.text(tableAt),
    column: tokens.text(tableAt + 3),
    definition: rest.written(rest.length),
  };
}

/** Changes the column, or rejects and changes nothing. */
export async function changeColumn(connection: Connection, change: ColumnChange): Promise<StatementResult> {
  const run: Run = async (sql, ...parameters) => {
    const [result] = await connection.run([{ sql, parameters }]);
    if (result?.kind === "error") throw new TrivetError(parseErrorCode(result.code), result.message);
    return result?.kind === "rows" ? result.values.map((row) => row.map(String)) : [];
  };
  const { transaction, pragmas } = connection.state;
  const { begin, end, undo } = transaction === null ? ALONE : IN_TRANSACTION;
  const restorePragma = `PRAGMA legacy_alter_table = ${pragmas.includes("legacy_alter_table")}`;
  await run(begin);
  try {
    // Otherwise RENAME would fail on each view and trigger that mentions the table, which is missing at that moment.
    await run("PRAGMA legacy_alter_table = true");
    await rebuild(run, change);
    await run(restorePragma);
    await run(end);
    return NOTHING_CHANGED;
  } catch (error) {
    for (const sql of [...undo, restorePragma]) await connection.run([{ sql, parameters: [] }]);
    throw error;
  }
}

async function rebuild(run: Run, change: ColumnChange): Promise<void> {
  const [[type, name = "", creation = ""] = [], ...dependents] = await run(DEFINITIONS, change.table);
  if (type !== "table") throw new TrivetError("sql-error", `no such table: ${change.table}`);
  const newName = `__new_${name}`;
  const body = replaceColumn(tokenizeSql(creation), change);
  await run(`CREATE TABLE ${quoteName(newName)} ${body}`);
  // This list has no generated columns.
  const columns = (await run("SELECT name FROM pragma_table_info(?)", newName)).flat().map(quoteName);
  const [[withoutRowid] = []] = await run("SELECT wr FROM pragma_table_list(?)", newName);
  const copied = withoutRowid === "1" ? columns : ["_rowid_", ...columns];
  if (hasWord(body, "AUTOINCREMENT"))
    await run("INSERT INTO sqlite_sequence SELECT ?, seq FROM sqlite_sequence WHERE name = ?", newName, name);
  // OR ABORT overrides the table's own conflict clauses, which could drop rows.
  await run(
    `INSERT OR ABORT INTO ${quoteName(newName)} (${copied}) SELECT ${copied} FROM ${quoteName(name)}`,
  );
  await run(`DROP TABLE ${quoteName(name)}`);
  await run(`ALTER TABLE ${quoteName(newName)} RENAME TO ${quoteName(name)}`);
  for (const [, , sql = ""] of dependents) await run(sql);
}

/** Returns the part of a CREATE TABLE that follows the name, with the column's new definition. */
function replaceColumn(creation: SqlTokens, { table, column, definition }: ColumnChange): string {
  const body = creation.slice(creation.findIndex((at) => creation.isOperator(at, "(")));
  const found = creation.keyword(1) === "TABLE" ? findColumn(body, column) : null;
  if (found === null) throw new TrivetError("sql-error", `no such column: ${column}`);
  const old = body.slice(found.from).written(found.to - found.from);
  if (!isSame(tokenizeSql(definition).text(0), column))
    throw new TrivetError(
      "sql-error",
      `The new definition must begin with ${column}. To rename it, use RENAME COLUMN.`,
    );
  if (hasWord(old, "PRIMARY") && !hasWord(definition, "PRIMARY"))
    throw new TrivetError(
      "sql-error",
      `The new definition of ${column} would drop the PRIMARY KEY of ${table}.`,
    );
  const after = body.slice(found.to);
  return withoutQualifier(`${body.written(found.from)}${definition}${after.written(after.length)}`, table);
}

/** Returns the range of tokens that defines the column. `body` begins with the table's opening parenthesis. */
function findColumn(body: SqlTokens, column: string): { readonly from: number; readonly to: number } | null {
  let from = 1;
  let depth = 0;
  for (let at = 1; at < body.length && depth >= 0; at++) {
    if (body.isOperator(at, "(")) depth += 1;
    if (body.isOperator(at, ")")) depth -= 1;
    if (depth >= 0 && !(depth === 0 && body.isOperator(at, ","))) continue;
    if (isSame(body.text(from), column)) return { from, to: at };
    from = at + 1;
  }
  return null;
}

/** A CHECK may name a column as `table.column`, which would not compile while the new table has another name. */
function withoutQualifier(sql: string, table: string): string {
  const tokens = tokenizeSql(sql);
  let text = sql;
  for (let at = tokens.length - 1; at >= 0; at--)
    if (tokens.isName(at) && tokens.isOperator(at + 1, ".") && isSame(tokens.text(at), table))
      text = text.slice(0, tokens.offset(at)) + text.slice(tokens.offset(at + 1) + 1);
  return text;
}

function hasWord(sql: string, word: string): boolean {
  const tokens = tokenizeSql(sql);
  return tokens.findIndex((at) => tokens.kind(at) === "word" && isSame(tokens.text(at), word)) >= 0;
}

function isSame(one: string, other: string): boolean {
  return asciiLowerCase(one) === asciiLowerCase(other);
}
