import { errorTraits, parseErrorCode } from "../../../platform/errors.ts";
import { statementRefusal } from "../../replica/proposal.ts";
import { STATEMENTS_MAX } from "../../store/data/limits.ts";
import { errorResult } from "../../store/data/statement-error.ts";
import {
  type CommandResult,
  NOTHING_CHANGED,
  type SqlStatement,
  type StatementResult,
} from "../../store/data/types.ts";
import { parseScopedPragma } from "../../store/sql/pragma-check.ts";
import { checkStatement, type SqlCheck } from "../../store/sql/sql-check.ts";
import { readSqlShape, restoresStatistics } from "../../store/sql/sql-shape.ts";
import type { SqlTokens } from "../../store/sql/sql-tokens.ts";

/** The plan for a write request: the statements that go into the log, and the results that are known in advance. */
interface WritePlan {
  /** True if the client asked for a transaction, or the request contains BEGIN and COMMIT, an `expect`, or a `ScopedPragma`. */
  readonly transaction: boolean;
  readonly accepted: readonly SqlStatement[];
  /** The check result for each statement in `accepted`. */
  readonly checks: readonly SqlCheck[];
  /** Builds the results for all of the client's statements from the results for `accepted`. */
  complete(results: CommandResult): CommandResult;
}

const ENDING_WORDS =
  /\b(?:attach|begin|commit|detach|drop|end|pragma|release|rename|rollback|savepoint|temp|temporary)\b/i;

/** True if a statement may end the request early or affect the others, so that the request needs a plan. May give false positives. */
function needsPlan(statements: readonly SqlStatement[]): boolean {
  return statements.some(({ sql, expect }) => expect !== undefined || ENDING_WORDS.test(sql));
}

const UNUSED_PRAGMA = errorResult(
  "pragma",
  "This PRAGMA has no effect because no write follows it. Send the PRAGMA and the writes in one request.",
);

export interface WriteContext {
  readonly wantsTransaction: boolean;
  /** Returns true if deleting from `table` (in lower case) may delete or change rows in other tables. */
  readonly actsOnDelete: (table: string) => boolean;
  /** False if there has never been a table with AUTOINCREMENT. */
  readonly hasSequences: boolean;
}

export function planWrite(
  given: readonly SqlStatement[],
  givenChecks: readonly SqlCheck[],
  { wantsTransaction, actsOnDelete, hasSequences }: WriteContext,
): WritePlan {
  if (
    !wantsTransaction &&
    !needsPlan(given) &&
    givenChecks.every((check, nth) => needsNoRewrite(check, given[nth]))
  )
    return {
      transaction: false,
      accepted: given,
      checks: givenChecks,
      complete: (results) => results.slice(0, given.length),
    };
  const isAtomic = wantsTransaction || hasWholeFrames(givenChecks);
  const { statements, checks, added, hint } = relaxForeignKeys(given, givenChecks, isAtomic, actsOnDelete);
  const isFramed = hasWholeFrames(checks);
  const setsScopedPragma = checks.some((check) => check.ok && check.isScopedPragma);
  const transaction =
    wantsTransaction || isFramed || setsScopedPragma || given.some(({ expect }) => expect !== undefined);
  const lastWrite = checks.findLastIndex((check) => check.ok && !check.isReadOnly && !check.isScopedPragma);
  const late = isFramed && setsScopedPragma ? findIgnoredPragmas(statements, checks) : [];
  const isSkipped = (check: SqlCheck, nth: number): boolean =>
    (isFramed && frameOf(check) !== undefined) ||
    late.includes(nth) ||
    (transaction && restoresStatistics(statements[nth]?.sql ?? "")) ||
    (transaction && !hasSequences && clearsSequences(check) && !createsSequences(statements));
  /** The result that is known in advance for each statement, or null if the statement must run. */
  const presets = checks.map((check, nth) => {
    if (isSkipped(check, nth)) return NOTHING_CHANGED;
    // Reject a scoped PRAGMA that no write follows, because it is useless. Scripts with BEGIN and COMMIT are exempt: a dump may be empty.
    if (check.ok && check.isScopedPragma && nth > lastWrite && !isFramed) return UNUSED_PRAGMA;
    return statementRefusal(check) ?? (check.ok ? check.result : null);
  });
  const mayEnd = (preset: StatementResult | null): boolean =>
    preset?.kind === "error" &&
    (transaction || errorTraits(parseErrorCode(preset.code)).failsRequest === true);
  const end = presets.findIndex(mayEnd);
  const isAccepted = (_: unknown, nth: number): boolean => end < 0 && presets[nth] === null;
  return {
    transaction,
    accepted: statements.flatMap((statement, nth) => {
      const check = checks[nth];
      return check?.ok && isAccepted(check, nth) ? [{ ...statement, sql: check.sql }] : [];
    }),
    checks: checks.filter(isAccepted),
    complete(results) {
      const next = results[Symbol.iterator]();
      const all: StatementResult[] = [];
      for (const [nth, preset] of presets.entries()) {
        const found = preset ?? (end < 0 ? next.next().value : NOTHING_CHANGED);
        const needsHint = added.includes(nth) && found?.kind === "error";
        const result = needsHint ? { ...found, message: `${found.message}${hint}` } : found;
        // The client expects no result for a PRAGMA that we added. If that PRAGMA fails, report its error for the statement before it.
        if (added.includes(nth) && result?.kind === "error") all.pop();
        if (result !== undefined && (!added.includes(nth) || result.kind === "error")) all.push(result);
        if (result === undefined || (transaction && result.kind === "error") || mayEnd(preset)) break;
      }
      return wantsTransaction || !(transaction || end >= 0) ? all : markUndone(all, given.length);
    },
  };
}

/** True if the statement can enter the log unchanged, which is the common case. */
function needsNoRewrite(check: SqlCheck, statement: SqlStatement | undefined): boolean {
  return check.ok && check.result === null && !check.isNodeSpecific && check.sql === statement?.sql;
}

/** True for DELETE FROM sqlite_sequence. A dump contains this statement if the database has ever had an AUTOINCREMENT table. */
export function clearsSequences(check: SqlCheck): boolean {
  return check.ok && check.traits.verb === "DELETE" && check.traits.table === "sqlite_sequence";
}

export function createsSequences(statements: readonly Pick<SqlStatement, "sql">[]): boolean {
  return statements.some(({ sql }) => /\bautoincrement\b/i.test(sql));
}

interface Checked {
  readonly statements: readonly SqlStatement[];
  readonly checks: readonly SqlCheck[];
  /** The indexes of the statements that the planner added. */
  readonly added: readonly number[];
  /** Advice to append to the error if an added statement fails. */
  readonly hint: string;
}

const HINT_AT_DROP =
  " Delete the referencing rows first. To rebuild the table, send DROP TABLE and ALTER TABLE ... RENAME TO in one request (in a script, between BEGIN and COMMIT).";

/**
 * Turns foreign keys off around statements that assume they are off, as they are by default in SQLite. There are two cases:
 *
 * - DROP TABLE would run foreign key actions, such as CASCADE, on the rows that reference the table. With foreign keys off, those rows
 *   stay, and the drop fails unless another table takes over the name. This protects a client that rebuilds a table in separate requests.
 * - A transaction that creates and fills tables, like a dump, may insert rows before the rows that they reference.
 *
 * After the client's own PRAGMA foreign_keys=ON, foreign keys are turned off only around statements that replace a dropped table.
 * drizzle-kit needs this exception, because it turns foreign keys back on after the first of several table rebuilds.
 */
function relaxForeignKeys(
  given: readonly SqlStatement[],
  givenChecks: readonly SqlCheck[],
  isAtomic: boolean,
  actsOnDelete: WriteContext["actsOnDelete"],
): Checked {
  /** The PRAGMAs to add, by the index of the statement that they precede. */
  const additions = new Map<number, string>();
  let hint = "";
  let start = 0;
  let areOn = true;
  let isExplicit = false;
  for (let end = 0; end <= given.length; end++) {
    const found = parseScopedPragma(given[end]?.sql ?? "");
    if (end < given.length && found?.name !== "foreign_keys") continue;
    const part = [given.slice(start, end), givenChecks.slice(start, end)] as const;
    const region = areOn
      ? findRelaxed(...part, isAtomic && !isExplicit, isExplicit ? () => false : actsOnDelete)
      : null;
    if (region !== null) {
      additions.set(start + region.from, "PRAGMA foreign_keys=OFF");
      additions.set(start + region.to, "PRAGMA foreign_keys=ON");
      if (region.hasDrop) hint = HINT_AT_DROP;
    }
    start = end + 1;
    areOn = found?.isOn === true;
    isExplicit = true;
  }
  if (additions.size === 0) return { statements: given, checks: givenChecks, added: [], hint };
  const statements: SqlStatement[] = [];
  const checks: SqlCheck[] = [];
  const added: number[] = [];
  for (let nth = 0; nth <= given.length; nth++) {
    const sql = additions.get(nth);
    if (sql !== undefined) {
      added.push(statements.length);
      statements.push({ sql, parameters: [] });
      checks.push(checkStatement(sql));
    }
    statements.push(...given.slice(nth, nth + 1));
    checks.push(...givenChecks.slice(nth, nth + 1));
  }
  return { statements, checks, added, hint };
}

/** Returns the range of statements that needs foreign keys off, or null. */
function findRelaxed(
  statements: readonly SqlStatement[],
  checks: readonly SqlCheck[],
  isAtomic: boolean,
  actsOnDelete: WriteContext["actsOnDelete"],
): { readonly from: number; readonly to: number; readonly hasDrop: boolean } | null {
  const dropped = new Map<string, number>();
  /** The new names of the parent tables that this request renames. SQLite updates foreign keys to point to the new name. */
  const renamed = new Set<string>();
  const cascades = (table: string): boolean => renamed.has(table) || actsOnDelete(table);
  let from = statements.length;
  let to = -1;
  let lastDrop = -1;
  for (const [nth, { sql }] of statements.entries()) {
    const check = checks[nth];
    if (!check?.ok || !check.traits.mayChangeSchema) continue;
    const { verb, tokens, isExplain } = readSqlShape(sql, DROP_OR_RENAME_TOKENS);
    if (isExplain) continue;
    const name = tokens.text(tokens.length - 1).toLowerCase();
    // A dropped table is being recreated. Extend the range to the end of the request, because later statements refill the table.
    if (verb === "CREATE" && dropped.has(createdTable(tokens)) && cascades(createdTable(tokens)))
      to = statements.length;
    if (verb === "DROP" && tokens.keyword(1) === "TABLE") {
      if (!dropped.has(name)) dropped.set(name, nth);
      lastDrop = nth;
      if (cascades(name)) from = Math.min(from, nth);
    }
    if (verb !== "ALTER" || tokens.text(tokens.length - 3).toUpperCase() !== "RENAME") continue;
    if (cascades(tokens.text(tokens.length - 4).toLowerCase())) renamed.add(name);
    if (dropped.has(name)) {
      from = Math.min(from, dropped.get(name) ?? nth);
      to = nth + 1;
    }
  }
  if (to < 0 && isAtomic && isDump(statements, checks)) {
    from = 0;
    to = statements.length;
  }
  if (from <= lastDrop) to = Math.max(to, lastDrop + 1);
  return to < 0 ? null : { from, to, hasDrop: lastDrop >= 0 };
}

/** Returns the lower-case name in a CREATE TABLE statement, or "" for any other CREATE. */
function createdTable(tokens: SqlTokens): string {
  if (tokens.keyword(1) !== "TABLE") return "";
  const at = tokens.keyword(2) === "IF" ? 5 : 2;
  return tokens.text(tokens.isOperator(at + 1, ".") ? at + 2 : at).toLowerCase();
}

/** True if the statements look like a dump: they create or replace tables with foreign keys, then insert rows, and delete no rows. */
export function isDump(
  statements: readonly Pick<SqlStatement, "sql">[],
  checks: readonly SqlCheck[],
): boolean {
  const hasKeys = (check: SqlCheck, nth: number): boolean =>
    check.ok && check.traits.mayChangeSchema && /\breferences\b/i.test(statements[nth]?.sql ?? "");
  const first = checks.findIndex(hasKeys);
  const isFilled = checks.some((check, nth) => nth > first && check.ok && check.traits.verb === "INSERT");
  return first >= 0 && isFilled && statements.length + 2 <= STATEMENTS_MAX && checks.every(isDumpStatement);
}

/** False if the statement deletes or updates user rows (DROP is allowed). Such a statement cannot defer foreign key checks to the end. */
export function isDumpStatement(check: SqlCheck): boolean {
  if (!check.ok) return true;
  const { verb, mayRemove, table } = check.traits;
  return !mayRemove || verb === "DROP" || table === "sqlite_sequence";
}

/** Enough tokens for a whole DROP TABLE or ALTER TABLE ... RENAME TO statement. */
const DROP_OR_RENAME_TOKENS = 16;

/** If a statement failed, marks all others as `undone`, because a client that asked for no transaction would assume they were applied. */
export function markUndone(results: CommandResult, count: number): CommandResult {
  const failed = results.findIndex(({ kind }) => kind === "error");
  const failure = results[failed];
  if (failure?.kind !== "error") return results;
  const undone = errorResult(
    "undone",
    `The request was not applied because statement ${failed + 1} failed. See that statement's error.`,
  );
  return Array.from({ length: count }, (_, nth) => (nth === failed ? failure : undone));
}

/** True if the request contains BEGIN and COMMIT, in matching pairs. */
function hasWholeFrames(checks: readonly SqlCheck[]): boolean {
  const frames = checks.map(frameOf).filter((frame) => frame !== undefined);
  return frames.length > 0 && frames.length % 2 === 0 && frames.every(alternates);
}

function alternates(frame: "begin" | "end", nth: number): boolean {
  return frame === (nth % 2 === 0 ? "begin" : "end");
}

function frameOf(check: SqlCheck): "begin" | "end" | undefined {
  return check.ok ? undefined : check.frame;
}

/**
 * Returns the indexes of PRAGMAs that turn foreign keys back on between BEGIN and COMMIT. These must be skipped, because SQLite ignores
 * such a PRAGMA, and so the statements after it may rely on foreign keys staying off.
 */
function findIgnoredPragmas(
  statements: readonly SqlStatement[],
  checks: readonly SqlCheck[],
): readonly number[] {
  const late: number[] = [];
  let isOff = false;
  let isWithin = false;
  for (const [nth, { sql }] of statements.entries()) {
    const check = checks[nth];
    const frame = check && frameOf(check);
    if (frame !== undefined) isWithin = frame === "begin";
    const found = parseScopedPragma(sql);
    if (found?.name !== "foreign_keys") continue;
    if (!isWithin) isOff = !found.isOn;
    else if (isOff && found.isOn) late.push(nth);
  }
  return late;
}
