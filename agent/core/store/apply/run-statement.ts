import { invariant } from "../../../platform/invariant.ts";
import { isTrivetError } from "../../../platform/trivet-error.ts";
import { QUERY_RESULT_LIMITS } from "../data/limits.ts";
import { ResultBudget } from "../data/result-budget.ts";
import { errorResult, StatementError, toErrorResult } from "../data/statement-error.ts";
import type {
  Query,
  QueryResponse,
  SqlParameters,
  SqlStatement,
  SqlValue,
  StatementResult,
} from "../data/types.ts";
import type { CachedStatement, DatabaseFile } from "../engine/database-file.ts";
import { type PreparedStatement, toNumberIfExact } from "../engine/prepared-statement.ts";
import { encodeIfSmall } from "../sql/encode-results.ts";
import { parseStatements } from "../sql/parse-statements.ts";
import { checkRequest } from "../sql/request-check.ts";
import { joinResults, splitString } from "../sql/split-strings.ts";
import { SEVERAL_STATEMENTS, type SqlCheck } from "../sql/sql-check.ts";
import { COUNTED_VERBS, readSqlShape } from "../sql/sql-shape.ts";

export interface RanStatement {
  /** The `verb` of the statement's `SqlShape`. */
  readonly verb: string;
  readonly result: StatementResult;
}

/** Runs one statement to completion. Throws `SqliteError` or `StatementError`, and the caller decides what to roll back. */
export function runStatement(
  file: DatabaseFile,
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
    if (rows !== null) return { verb, result: rows };
    const lastInsertId = toNumberIfExact(file.connection.lastInsertRowid);
    return { verb, result: { kind: "changed", lastInsertId, rowsAffected } };
  });
}

/** Runs a query. A failed statement gives an error result. Malformed or oversized requests and oversized results throw `StatementError`. */
export function runQuery(file: DatabaseFile, { json, format }: Query): QueryResponse {
  const { inTransaction } = file.connection;
  const budget = new ResultBudget(QUERY_RESULT_LIMITS);
  try {
    const strings = parseStatements(json).map(splitString);
    const statements = strings.flat();
    const results = joinResults(
      strings,
      checkRequest(statements).map((check, nth) =>
        runRead(file, check, statements[nth]?.parameters ?? [], budget),
      ),
    );
    invariant(file.connection.inTransaction === inTransaction, "a query has ended the open transaction");
    return (format && encodeIfSmall(results, format)) ?? results;
  } catch (error) {
    throw isTrivetError(error) ? new StatementError(error.code, error.message) : error;
  }
}

/** Runs a statement unless its text shows that it might write. Toggling SQLite's `query_only` instead would recompile every statement. */
export function runRead(
  file: DatabaseFile,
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
  try {
    return runStatement(file, { sql, parameters }, budget).result;
  } catch (error) {
    if (budget.isExceeded) throw error;
    return toErrorResult(error);
  }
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

function readRows(prepared: PreparedStatement, hasRow: boolean, budget: ResultBudget): StatementResult {
  const columns = prepared.readColumnNames();
  for (const column of columns) budget.spendValue(column);
  const types = columns.map(() => "");
  const values: SqlValue[][] = [];
  for (let isRow = hasRow; isRow; isRow = prepared.step()) {
    const row: SqlValue[] = [];
    for (const [column, type] of types.entries()) {
      const value = prepared.readColumn(column);
      if (type === "" && value !== null) types[column] = prepared.readColumnType(column);
      else if (NUMERIC_TYPES.has(type)) {
        const isIntegral = type === "real" && Number.isInteger(value);
        const isInteger = isIntegral && prepared.readColumnType(column) === "integer";
        types[column] = isInteger ? "numeric" : widen(type, value);
      }
      budget.spendValue(value);
      row.push(value);
    }
    budget.spendRow();
    values.push(row);
  }
  return { kind: "rows", columns, types, values };
}

const NUMERIC_TYPES: ReadonlySet<string> = new Set(["integer", "real", "numeric"]);

/**
 * Widens a numeric column type so that it also covers `value`, because clients convert every value to the column's type. For example, a
 * DECIMAL column stores 5 as an integer and 2.5 as a real, and rqlite's client would truncate the 2.5 to 2.
 */
function widen(type: string, value: SqlValue): string {
  if (typeof value === "string") return "text";
  if (value instanceof Uint8Array) return "blob";
  return type === "integer" && typeof value === "number" && !Number.isInteger(value) ? "numeric" : type;
}
