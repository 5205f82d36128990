import { TrivetError } from "../../../platform/trivet-error.ts";
import type { SqlStatement, StatementResult } from "../../store/data/types.ts";
import type { SqlCheck } from "../../store/sql/sql-check.ts";
import { COUNTED_VERBS, readSqlShape } from "../../store/sql/sql-shape.ts";
import { isWrite } from "../../store/sql/transaction-sql.ts";
import type { Counters } from "./connection-state.ts";

/**
 * Gives each client its own last_insert_rowid() and changes(). All clients share the store's connection, which starts each write and each
 * transaction at 0. So the client's values are written into its SQL, where every node finds them.
 */

const COUNTER = /\b(?:last_insert_rowid|changes)\b/i;
/** Matches a replaced call, and captures the original. */
const REPLACED = /\(\/\*counter\*\/.*?\/\*(.*?)\*\/\)/g;

export function mayReadRowid({ sql }: SqlStatement): boolean {
  return /\blast_insert_rowid\b/i.test(sql);
}

/** Returns the counters after a statement has given this result. */
export function countAfter(
  before: Counters | undefined,
  check: SqlCheck,
  result: StatementResult,
): Counters | undefined {
  if (!check.ok || !isWrite(check) || !COUNTED_VERBS.has(check.traits.verb)) return before;
  const { verb, table } = check.traits;
  const count = (rowid: number | bigint, changes: number): Counters => {
    if (rowid !== 0) return { lastInsertId: rowid, changes };
    const isDoubtful = changes > 0 && table !== null && (verb === "INSERT" || verb === "REPLACE");
    return { lastInsertId: 0, ...before, changes, ...(isDoubtful && { doubtfulTable: table }) };
  };
  if (result.kind === "changed") return count(result.lastInsertId, result.rowsAffected);
  return result.kind === "rows" ? count(result.details?.lastInsertId ?? 0, result.values.length) : before;
}

/**
 * Replaces the calls whose values the store does not know. `followsWrite` is true if the store runs the statement after another write of the
 * same transaction. Throws `refused-function` if the connection has no counters, because most drivers open one for each statement.
 */
export function withCounters(
  statement: SqlStatement,
  check: SqlCheck,
  counters: Counters | undefined,
  followsWrite: boolean,
): SqlStatement {
  const { sql } = statement;
  if (!COUNTER.test(sql) || !check.ok || check.traits.mayChangeSchema) return statement;
  const { tokens, isExplain } = readSqlShape(sql);
  if (isExplain || (followsWrite && counters === undefined)) return statement;
  let text = "";
  let done = 0;
  for (let at = 0; at < tokens.length; at++) {
    const name = tokens.text(at);
    const isCall =
      tokens.kind(at) === "word" && tokens.isOperator(at + 1, "(") && tokens.isOperator(at + 2, ")");
    if (!isCall || !COUNTER.test(name)) continue;
    if (counters === undefined) throw noCounters(name);
    const { lastInsertId, changes } = counters;
    const isRowid = name.toLowerCase() === "last_insert_rowid";
    if (!isRowid && followsWrite) continue;
    // The rows that the store has inserted since then take precedence.
    const rowid =
      followsWrite || isWrite(check) ? `coalesce(nullif(${name}(), 0), ${lastInsertId})` : lastInsertId;
    text += `${sql.slice(done, tokens.offset(at))}(/*counter*/${isRowid ? rowid : changes}/*${name}()*/)`;
    done = tokens.offset(at + 2) + 1;
  }
  return { ...statement, sql: text + sql.slice(done) };
}

/** SQLite names a column after its expression, which must read as the client wrote it. */
export function restoreColumnNames(result: StatementResult): StatementResult {
  if (result.kind !== "rows") return result;
  return { ...result, columns: result.columns.map((name) => name.replace(REPLACED, "$1")) };
}

function noCounters(name: string): TrivetError {
  return new TrivetError(
    "refused-function",
    `${name}() has no value, because this connection has changed no rows. Use RETURNING, or run both statements in one transaction.`,
  );
}
