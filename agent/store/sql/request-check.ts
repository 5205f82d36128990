import { TrivetError } from "../../platform/trivet-error.ts";
import { REQUEST_BYTES_MAX, STATEMENTS_MAX, TOKENS_MAX } from "../data/limits.ts";
import { requestBytes } from "../data/result-budget.ts";
import { errorResult } from "../data/statement-error.ts";
import type { CommandResult, SqlStatement, StatementResult } from "../data/types.ts";
import { checkStatement, type SqlCheck, TOO_MANY_TOKENS } from "./sql-check.ts";
import { COUNTED_VERBS, readSqlShape } from "./sql-shape.ts";
import type { WriteTraits } from "./write-traits.ts";

/**
 * Checks each statement. Throws `too-large` if the request exceeds a limit, and `wrong-shape` for a misplaced `expect`.
 * For long SQL this is the main thread's most expensive step, so each node runs it once per request and passes the result along.
 */
export function checkRequest(statements: readonly SqlStatement[]): readonly SqlCheck[] {
  if (statements.length > STATEMENTS_MAX) {
    throw tooLarge(
      `The request has ${statements.length} statements, which exceeds the limit of ${STATEMENTS_MAX} statements. Split it into several requests.`,
    );
  }
  const bytes = requestBytes(statements);
  if (bytes > REQUEST_BYTES_MAX) {
    throw tooLarge(
      `The SQL and parameters total ${bytes} bytes, which exceeds the limit of ${REQUEST_BYTES_MAX} bytes. Send several requests.`,
    );
  }
  let tokens = 0;
  return statements.map(({ sql, expect }, index) => {
    const check = checkStatement(sql);
    tokens += check.tokenCount;
    if (tokens > TOKENS_MAX) throw tooLarge(TOO_MANY_TOKENS);
    if (expect !== undefined && !countsChanges(sql)) {
      const message = `Statement ${index + 1} cannot have "expect": only INSERT, UPDATE and DELETE change rows.`;
      throw new TrivetError("wrong-shape", message);
    }
    return check;
  });
}

function countsChanges(sql: string): boolean {
  const { verb, isExplain } = readSqlShape(sql);
  return COUNTED_VERBS.has(verb) && !isExplain;
}

function tooLarge(message: string): TrivetError {
  return new TrivetError("too-large", message);
}

export function collectTraits(checks: readonly SqlCheck[]): readonly WriteTraits[] {
  return checks.filter((check) => check.ok).map(({ traits }) => traits);
}

/** A query request, split into the statements that SQLite must run and those that already have a result, such as a rejection. */
export interface QueryPlan {
  readonly statements: readonly SqlStatement[];
  /** Merges SQLite's results for `statements` with the known results, in request order. */
  complete(results: CommandResult): CommandResult;
}

/**
 * Filters out the statements that are not allowed in a query. It decides from the SQL text, because toggling SQLite's `query_only` would
 * recompile every statement. It calls `checkRequest`, so long SQL blocks the main thread, and it can throw `too-large`.
 */
export function planQuery(statements: readonly SqlStatement[]): QueryPlan {
  const checks = checkRequest(statements);
  const known = checks.map(knownResult);
  const toRun: SqlStatement[] = [];
  for (const [at, { parameters }] of statements.entries()) {
    const check = checks[at];
    // Prefix an unrecognized statement with EXPLAIN. SQLite then reports its syntax error, but does not run it if it turns out to be valid.
    if (known[at] === null && check?.ok)
      toRun.push({ sql: check.isUnrecognized ? `EXPLAIN ${check.sql}` : check.sql, parameters });
  }
  return {
    statements: toRun,
    complete(results) {
      let next = 0;
      return known.map((result) => result ?? results[next++]).filter((result) => result !== undefined);
    },
  };
}

function knownResult(check: SqlCheck): StatementResult | null {
  if (!check.ok) return errorResult(check.code, check.message);
  if (check.result !== null) return check.result;
  if (check.isReadOnly || check.isUnrecognized) return null;
  return errorResult(
    "read-only",
    "The statement is not a plain SELECT and might write. Send it to /db/execute.",
  );
}
