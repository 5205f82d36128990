import { TrivetError } from "../../platform/trivet-error.ts";
import { isShortSql } from "../replica/parse-queue.ts";
import { STATEMENTS_MAX, TOKENS_MAX } from "../store/data/limits.ts";
import type { SqlStatement } from "../store/data/types.ts";
import { parseScopedPragma } from "../store/sql/pragma-check.ts";
import { splitString } from "../store/sql/split-strings.ts";
import { checkStatement } from "../store/sql/sql-check.ts";
import { FRAME, readSqlShape, splitStatements } from "../store/sql/sql-shape.ts";
import { tokenizeSql } from "../store/sql/sql-tokens.ts";

/** Advice for a valid SQL script that cannot be run directly. */
export const LOAD_AS_DATABASE =
  "Convert the SQL to a database file and load that instead: `sqlite3 new.db < FILE`.";

/** The error for SQL that is not UTF-8. Decoding such SQL anyway would silently lose characters. */
export function notUtf8(cause: unknown): TrivetError {
  const message =
    "The SQL is not UTF-8. Convert it first, with `iconv -f UTF-16 -t UTF-8 FILE` if Windows has saved it as Unicode, or else with `-f WINDOWS-1252`.";
  return new TrivetError("not-loadable", message, { cause });
}

/** Throws `not-loadable` if `bytes` is not valid UTF-8. */
export function decodeScript(bytes: Uint8Array): string {
  try {
    return new TextDecoder("utf-8", { fatal: true }).decode(bytes);
  } catch (cause) {
    throw notUtf8(cause);
  }
}

/** Splits a script into statements that run as one transaction. Throws `too-large` or `not-loadable`. */
export function splitScript(script: string): readonly string[] {
  const tokens = tokenizeSql(script, TOKENS_MAX + 1);
  if (tokens.length > TOKENS_MAX) {
    throw new TrivetError(
      "too-large",
      `The script exceeds the limit of ${TOKENS_MAX} SQL tokens. ${LOAD_AS_DATABASE}`,
    );
  }
  const all = splitStatements(tokens);
  const statements =
    all.length > STATEMENTS_MAX ? joinInserts(all.map((sql) => ({ sql }))).map(({ sql }) => sql) : all;
  if (all.some((sql) => /^pragma\s+writable_schema\b/i.test(sql))) {
    throw new TrivetError(
      "not-loadable",
      `The script creates virtual tables (FTS5) with PRAGMA writable_schema, which is not supported. Nothing was changed. ${LOAD_AS_DATABASE}`,
    );
  }
  const isFrame = (sql: string): boolean => FRAME.includes(readSqlShape(sql, 4).verb);
  if (readSqlShape(statements.findLast(isFrame) ?? "", 4).verb === "BEGIN") {
    throw new TrivetError(
      "not-loadable",
      "The script has a BEGIN without a COMMIT and may be truncated. Nothing was changed.",
    );
  }
  // Keep BEGIN and COMMIT if the script sets a PRAGMA to a non-default value, because a PRAGMA can act differently inside a transaction.
  if (statements.some((sql) => parseScopedPragma(sql)?.isDefault === false)) return statements;
  // Otherwise drop BEGIN and COMMIT, because the whole script is one transaction anyway.
  return statements.filter((sql) => !isFrame(sql));
}

/** Matches the start of most writes, so that they are recognized without parsing. */
const WRITE = /^\s*(?:insert|replace|update|delete|create|drop|alter)\b/i;

/**
 * True if all statements can run as a query. Invalid statements count as reads, because a query rejects them too. Returns false for long
 * SQL, which must not be parsed outside the `ParseQueue`. That is safe, because the write path can also run reads.
 */
export function areReads(statements: readonly SqlStatement[]): boolean {
  if (statements.some(({ sql }) => WRITE.test(sql)) || !isShortSql(statements)) return false;
  return statements.flatMap(splitString).every(({ sql }) => {
    const check = checkStatement(sql);
    return !check.ok || check.isReadOnly;
  });
}

/** The length limit for a merged INSERT. A limit is needed because SQLite compiles each statement as a whole. */
const JOINED_LENGTH_MAX = 64 * 1024;

/** The keywords and functions that dumps use in values, as in `char(10)` or `CAST(X'00' AS TEXT)`. None of them reads a table. */
const PLAIN_WORDS = /^(?:as|cast|char|false|null|replace|text|true|unistr)$/i;

/** Merges consecutive INSERTs that target the same table. A dump has one INSERT per row, so it can exceed `STATEMENTS_MAX`. */
export function joinInserts<Statement extends { readonly sql: string }>(
  statements: readonly Statement[],
): Statement[] {
  const joined: Statement[] = [];
  let last = "";
  for (const statement of statements) {
    const insert = readInsert(statement.sql);
    const before = joined.at(-1);
    if (before && insert?.head === last && before.sql.length + insert.rows.length < JOINED_LENGTH_MAX)
      joined[joined.length - 1] = { ...before, sql: `${before.sql},${insert.rows}` };
    else joined.push(insert === null ? statement : { ...statement, sql: insert.head + insert.rows });
    last = insert?.head ?? "";
  }
  return joined;
}

/** True for an INSERT of constant values. The inserted values cannot depend on concurrent writes. */
export function isPlainInsert(sql: string): boolean {
  return readInsert(sql) !== null;
}

/** Splits an INSERT of constant values into `INSERT INTO t VALUES` and the rows. Returns null for any other statement. */
function readInsert(sql: string): { readonly head: string; readonly rows: string } | null {
  const { tokens, verb, isExplain } = readSqlShape(sql);
  if (verb !== "INSERT" || isExplain || tokens.keyword(1) !== "INTO") return null;
  const values = tokens.findIndex((at) => tokens.keyword(at) === "VALUES");
  if (values < 0) return null;
  for (let at = values + 1; at < tokens.length; at++) {
    const kind = tokens.kind(at);
    const isPlain =
      kind === "word" ? PLAIN_WORDS.test(tokens.text(at)) : kind === "literal" || kind === "string";
    if (!isPlain && ![..."(),.+-"].some((sign) => tokens.isOperator(at, sign))) return null;
  }
  const head = tokens.written(values + 1);
  return { head, rows: tokens.written(tokens.length).slice(head.length) };
}
