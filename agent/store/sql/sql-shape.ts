import type { Keyword, SqlTokens } from "./sql-tokens.ts";
import { tokenizeSql } from "./tokenize-sql.ts";

/** What the tokens of a statement tell about it, without knowing the schema. */
export interface SqlShape {
  /** Of the first statement in the text, without EXPLAIN and without the `;`. */
  readonly tokens: SqlTokens;
  /** Of the whole text. */
  readonly tokenCount: number;
  /** True if another statement follows. */
  readonly hasSecond: boolean;
  readonly isExplain: boolean;
  /**
   * The keyword that says what is done: that behind the common table expressions of WITH, REPLACE for itself; "" if it begins
   * with something else.
   */
  readonly verb: Keyword | "";
}

/** Verbs after which sqlite3_changes() refers to this statement, and not to an earlier one. */
export const COUNTED_VERBS: ReadonlySet<string> = new Set(["INSERT", "REPLACE", "UPDATE", "DELETE"]);

const SCHEMA_VERBS: ReadonlySet<string> = new Set(["CREATE", "DROP", "ALTER", "ANALYZE", "REINDEX"]);

/** True if a statement with this verb may change the schema or the planner's statistics. */
export function changesSchema(verb: string): boolean {
  return SCHEMA_VERBS.has(verb);
}

/** Reads at most `countMax` tokens. */
export function readSqlShape(sql: string, countMax?: number): SqlShape {
  const all = tokenizeSql(sql, countMax);
  const rest = all.slice(skipSemicolons(all, 0));
  const explained = explainLength(rest);
  const end = findEnd(rest, explained);
  const tokens = rest.slice(explained, end);
  return {
    tokens,
    tokenCount: all.length,
    hasSecond: skipSemicolons(rest, end) < rest.length,
    isExplain: explained > 0,
    verb: findVerb(tokens),
  };
}

/** The statements in a text, as they are written, without the `;` between them. */
export function statementsIn(all: SqlTokens): readonly string[] {
  const statements: string[] = [];
  for (let rest = all; ; ) {
    rest = rest.slice(skipSemicolons(rest, 0));
    if (rest.length === 0) return statements;
    const end = findEnd(rest, 0);
    statements.push(rest.written(end));
    rest = rest.slice(end);
  }
}

/** What stands around the statements of a transaction. */
export const FRAME: readonly string[] = ["BEGIN", "COMMIT", "END"];

/**
 * True for what a dump says of the planner's statistics, such as `INSERT INTO sqlite_stat1 ...` and `ANALYZE sqlite_schema`. They are of no use
 * to another database: ANALYZE makes them anew.
 */
export function isOfStatistics(sql: string): boolean {
  if (!/\bsqlite_(?:stat\d|schema|master)\b/i.test(sql)) return false;
  const { verb, tokens } = readSqlShape(sql, 8);
  if (verb === "ANALYZE") return /^sqlite_(?:schema|master)$/i.test(tokens.text(tokens.length - 1));
  return (verb === "INSERT" || verb === "DELETE") && /^sqlite_stat\d$/i.test(tokens.text(2));
}

function skipSemicolons(tokens: SqlTokens, start: number): number {
  let at = start;
  while (tokens.isOperator(at, ";")) at += 1;
  return at;
}

const MAIN_VERBS: ReadonlySet<Keyword | ""> = new Set([
  "SELECT",
  "VALUES",
  "INSERT",
  "REPLACE",
  "UPDATE",
  "DELETE",
]);

function findVerb(tokens: SqlTokens): Keyword | "" {
  const first = tokens.keyword(0);
  if (first !== "WITH") return first;
  let depth = 0;
  for (let at = 0; at < tokens.length; at++) {
    if (tokens.isOperator(at, "(")) depth += 1;
    else if (tokens.isOperator(at, ")")) depth -= 1;
    else if (depth === 0 && MAIN_VERBS.has(tokens.keyword(at))) return tokens.keyword(at);
  }
  return first;
}

/** How many tokens EXPLAIN or EXPLAIN QUERY PLAN takes; 0 without it. */
function explainLength(tokens: SqlTokens): number {
  if (tokens.keyword(0) !== "EXPLAIN") return 0;
  return tokens.keyword(1) === "QUERY" && tokens.keyword(2) === "PLAN" ? 3 : 1;
}

/**
 * Where the first statement ends: at its `;`. The body of CREATE TRIGGER has `;` inside, and ends with an END that
 * stands right after one (the rule of sqlite3_complete).
 */
function findEnd(tokens: SqlTokens, start: number): number {
  let isInBody = false;
  const mayHaveBody = isCreateTrigger(tokens, start);
  for (let at = 0; at < tokens.length; at++) {
    if (mayHaveBody && tokens.keyword(at) === "BEGIN") isInBody = true;
    if (!tokens.isOperator(at, ";")) continue;
    const isBodyEnd = tokens.keyword(at - 1) === "END" && tokens.isOperator(at - 2, ";");
    if (!isInBody || isBodyEnd) return at;
  }
  return tokens.length;
}

function isCreateTrigger(tokens: SqlTokens, start: number): boolean {
  if (tokens.keyword(start) !== "CREATE") return false;
  const second = tokens.keyword(start + 1);
  return tokens.keyword(start + (second === "TEMP" || second === "TEMPORARY" ? 2 : 1)) === "TRIGGER";
}

/** True for a statement that makes a view or trigger, and has something in double quotes. */
export function mayHoldQuotedText(sql: string): boolean {
  const isCreate = sql.includes('"') && readSqlShape(sql, 2).verb === "CREATE";
  return isCreate && /^[^"]*\b(?:trigger|view)\b/i.test(sql);
}
