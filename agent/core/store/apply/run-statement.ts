import { invariant } from "../../../platform/invariant.ts";
import { isTrivetError } from "../../../platform/trivet-error.ts";
import { QUERY_RESULT_LIMITS } from "../data/limits.ts";
import { ResultBudget } from "../data/result-budget.ts";
import { errorResult, StatementError, toErrorResult } from "../data/statement-error.ts";
import {
  NOTHING_CHANGED,
  type Query,
  type QueryResponse,
  type RowDetails,
  type SqlParameters,
  type SqlStatement,
  type SqlValue,
  type StatementResult,
} from "../data/types.ts";
import type { CachedStatement, OpenDatabase } from "../engine/database-file.ts";
import { type PreparedStatement, type StorageClass, toNumberIfExact } from "../engine/prepared-statement.ts";
import { atTime } from "../engine/sqlite-wasm.ts";
import { parseDescribe } from "../sql/describe-sql.ts";
import { encodeIfSmall } from "../sql/encode-results.ts";
import { parseStatements } from "../sql/parse-statements.ts";
import { checkRequest } from "../sql/request-check.ts";
import { joinResults, splitString } from "../sql/split-strings.ts";
import { checkStatement, SEVERAL_STATEMENTS, type SqlCheck } from "../sql/sql-check.ts";
import { COUNTED_VERBS, readSqlShape } from "../sql/sql-shape.ts";

export interface RanStatement {
  /** The `verb` of the statement's `SqlShape`. */
  readonly verb: string;
  readonly result: StatementResult;
}

/** Runs one statement to completion. Throws `SqliteError` or `StatementError`, and the caller decides what to roll back. */
export function runStatement(
  file: OpenDatabase,
  statement: SqlStatement,
  budget: ResultBudget,
): RanStatement {
  return file.statements.use(statement.sql, (cached) => {
    if (cached === null)
      throw new StatementError("empty-statement", "The statement is empty. Send one SQL statement.");
    requireSingle(cached);
    const { prepared, verb } = cached;
    prepared.bind(statement.parameters);
    const hasRow = prepared.step();
    const rows = prepared.columnCount > 0 ? readRows(prepared, hasRow, budget) : null;
    const rowsAffected = COUNTED_VERBS.has(verb) ? file.connection.changes : 0;
    requireExpected(statement, rowsAffected);
    const lastInsertId = toNumberIfExact(file.connection.lastInsertRowid);
    if (rows === null) return { verb, result: { kind: "changed", lastInsertId, rowsAffected } };
    const { columns, types, values, wholeReals } = rows;
    const details = {
      declaredTypes: readDeclaredTypes(file, cached),
      wholeReals,
      // A query must not show the rowid of another client's write.
      lastInsertId: rowsAffected > 0 ? lastInsertId : 0,
    };
    return { verb, result: { kind: "rows", columns, types, values, details } };
  });
}

/** Runs a query. A failed statement gives an error result. Malformed or oversized requests and oversized results throw `StatementError`. */
export function runQuery(file: OpenDatabase, { json, format }: Query, timeMs: number): QueryResponse {
  const { inTransaction } = file.connection;
  const budget = new ResultBudget(QUERY_RESULT_LIMITS);
  try {
    const strings = parseStatements(json).map(splitString);
    const statements = strings.flat();
    const run = (check: SqlCheck, nth: number): StatementResult =>
      runRead(file, check, statements[nth]?.parameters ?? [], budget);
    const results = joinResults(
      strings,
      atTime(timeMs, () => checkRequest(statements).map(run)),
    );
    invariant(file.connection.inTransaction === inTransaction, "a query has ended the open transaction");
    return (format && encodeIfSmall(results, format)) ?? results;
  } catch (error) {
    throw isTrivetError(error) ? new StatementError(error.code, error.message) : error;
  }
}

/** Runs a statement unless its text shows that it might write. Toggling SQLite's `query_only` instead would recompile every statement. */
export function runRead(
  file: OpenDatabase,
  check: SqlCheck,
  parameters: SqlParameters,
  budget: ResultBudget,
): StatementResult {
  if (!check.ok) return errorResult(check.code, check.message);
  if (check.result !== null) return check.result;
  if (!check.isReadOnly && !check.isUnrecognized)
    return errorResult(
      "read-only",
      "The statement is not a plain SELECT and might write. Send it to /db/execute.",
    );
  // Prefix an unrecognized statement with EXPLAIN. SQLite then reports its syntax error, but does not run it if it turns out to be valid.
  const sql = check.isUnrecognized ? `EXPLAIN ${check.sql}` : check.sql;
  const described = parseDescribe(sql);
  try {
    if (described !== null) return describe(file, described, budget);
    return runStatement(file, { sql, parameters }, budget).result;
  } catch (error) {
    if (budget.isExceeded) throw error;
    return toErrorResult(error);
  }
}

/** Compiles a statement without running it, and returns its columns with no rows. */
function describe(file: OpenDatabase, sql: string, budget: ResultBudget): StatementResult {
  // The caller has checked the text only as an EXPLAIN, and SQLite applies some PRAGMAs as soon as it compiles them.
  const check = checkStatement(sql);
  if (!check.ok || check.isScopedPragma || check.result !== null) return NOTHING_CHANGED;
  return file.statements.use(check.sql, (cached) => {
    if (cached === null) return NOTHING_CHANGED;
    const { columns, types, values, wholeReals } = readRows(cached.prepared, false, budget);
    const details = { declaredTypes: readDeclaredTypes(file, cached), wholeReals, lastInsertId: 0 };
    return { kind: "rows", columns, types, values, details };
  });
}

function readDeclaredTypes(file: OpenDatabase, statement: CachedStatement): RowDetails["declaredTypes"] {
  return statement.isExplain ? [] : file.internals.declaredTypes(statement.prepared);
}

function requireExpected({ expect }: SqlStatement, changes: number): void {
  if (expect === undefined || expect === changes) return;
  throw new StatementError(
    "unexpected-changes",
    `The number of changed rows is ${changes}, but "expect" is ${expect}. The transaction was rolled back.`,
  );
}

/** Throws if the SQL has more than one statement, because SQLite would compile the first and silently ignore the rest. */
function requireSingle({ prepared }: CachedStatement): void {
  if (prepared.tail === "" || readSqlShape(prepared.tail).tokens.length === 0) return;
  throw new StatementError("several-statements", SEVERAL_STATEMENTS);
}

interface Rows extends Pick<RowDetails, "wholeReals"> {
  readonly columns: readonly string[];
  readonly types: readonly string[];
  readonly values: readonly (readonly SqlValue[])[];
}

function readRows(prepared: PreparedStatement, hasRow: boolean, budget: ResultBudget): Rows {
  const columns = prepared.readColumnNames();
  for (const column of columns) budget.spendValue(column);
  const types = columns.map(() => "");
  const values: SqlValue[][] = [];
  const wholeReals: number[] = [];
  for (let isRow = hasRow; isRow; isRow = prepared.step()) {
    // A copy has exactly the room that it needs. `push` would reserve 17 places, which the garbage collector then has to move.
    const row: SqlValue[] = columns.slice();
    for (let column = 0; column < columns.length; column++) {
      const stored = prepared.readColumnType(column);
      const value = prepared.readColumn(column, stored);
      if (stored === "real" && Number.isSafeInteger(value))
        wholeReals.push(values.length * columns.length + column);
      if (stored !== "null") types[column] = widen(types[column] ?? "", stored, value);
      budget.spendValue(value);
      row[column] = value;
    }
    budget.spendRow();
    values.push(row);
  }
  const isMixed = (cell: number): boolean => types[cell % columns.length] !== "real";
  return { columns, types, values, wholeReals: wholeReals.filter(isMixed) };
}

/**
 * Widens a column's type so that it also covers `value`, because clients convert every value to the column's type. For example, a DECIMAL
 * column stores 5 as an integer and 2.5 as a real, and rqlite's client would truncate the 2.5 to 2.
 * The types are part of the results that nodes compare, so these rules must never change.
 */
function widen(type: string, stored: StorageClass, value: SqlValue): string {
  if (type === "text" || type === "blob") return type;
  if (type === "" || stored === "text" || stored === "blob") return stored;
  if (typeof value !== "number") return type;
  const isMixed = type === "real" ? stored === "integer" : !Number.isInteger(value);
  return isMixed ? "numeric" : type;
}
