import { LRUCache } from "lru-cache";
import type { ErrorCode } from "../../../platform/errors.ts";
import { TOKENS_MAX } from "../data/limits.ts";
import type { StatementResult } from "../data/types.ts";
import { hideReserved } from "./hide-reserved.ts";
import {
  ALLOWED_PRAGMAS,
  classifyPragma,
  emulatePragma,
  isPragmaFunctionAllowed,
  isPragmaNodeLocal,
  rewriteTableList,
} from "./pragma-check.ts";
import { FRAME, readSqlShape, type SqlShape } from "./sql-shape.ts";
import type { SqlTokens } from "./sql-tokens.ts";
import { readWriteTraits, type WriteTraits } from "./write-traits.ts";

/**
 * The result of checking whether a statement may enter the log. The SQL must be deterministic and must not touch the replication state.
 * The check runs before a statement is proposed, never when it is applied, so nodes with different versions of the check cannot diverge.
 * The check is a deny list: everything else, including invalid SQL, goes to SQLite, which reports its own errors.
 */
export type SqlCheck = SqlVerdict & {
  /** The number of tokens in the text, capped at `TOKENS_MAX + 1`. */
  readonly tokenCount: number;
};

type SqlVerdict =
  | {
      readonly ok: true;
      /** The SQL to run: the original text, or a rewrite that hides the reserved tables. */
      readonly sql: string;
      /** For a PRAGMA that Trivet ignores, the result to return instead of running it in SQLite. Null for any other statement. */
      readonly result: StatementResult | null;
      readonly isReadOnly: boolean;
      /** True if the statement starts with no known verb. SQLite will report the syntax error. */
      readonly isUnrecognized: boolean;
      /** True if the result depends on the node's file or SQLite build. The statement may then be a query, but must not enter the log. */
      readonly isNodeSpecific: boolean;
      /** True if the statement affects later ones (see `ScopedPragma`). Its request then runs as one transaction. */
      readonly isScopedPragma: boolean;
      readonly traits: WriteTraits;
    }
  | {
      readonly ok: false;
      readonly code: ErrorCode;
      readonly message: string;
      /** Set for BEGIN and COMMIT, which may enclose the statements of a request. */
      readonly frame?: "begin" | "end";
    };

export const TOO_MANY_TOKENS = `The request exceeds the limit of ${TOKENS_MAX} SQL tokens. Pass values as parameters, or send several requests.`;

export const SEVERAL_STATEMENTS =
  "The string contains more than one statement, so it cannot have parameters. Send the statements as a list.";

type Refusal = Extract<SqlVerdict, { readonly ok: false }>;

/** Names with this prefix are reserved for the store, regardless of case. */
const RESERVED_PREFIX = "_trivet_";

/**
 * The longest SQL text whose check is cached. Caching helps because most clients repeat a few statements. Longer texts are bulk loads with
 * inline values. A caller that needs the check of a longer text twice must keep the result itself.
 */
const CACHED_LENGTH_MAX = 4096;
const CACHE_COUNT_MAX = 512;
const CACHE_LENGTH_MAX = 128 * CACHED_LENGTH_MAX;
const recent = new LRUCache<string, SqlCheck>({ max: CACHE_COUNT_MAX, maxSize: CACHE_LENGTH_MAX });

/** Checks whether a statement may enter the log. The result depends only on `sql`. */
export function checkStatement(sql: string): SqlCheck {
  if (sql.length > CACHED_LENGTH_MAX) return checkText(sql);
  const known = recent.get(sql);
  if (known !== undefined) return known;
  const check = checkText(sql);
  // The cache throws if a size is 0.
  recent.set(sql, check, { size: Math.max(1, sql.length) });
  return check;
}

/** True if `sql` is valid and read-only. */
export function isReadOnly(sql: string): boolean {
  const check = checkStatement(sql);
  return check.ok && check.isReadOnly;
}

/** Like `checkStatement`, but allows reserved names. See `SqlStatement.isInternal`. */
export function checkInternal(sql: string): SqlCheck {
  const shape = readSqlShape(sql, TOKENS_MAX + 1);
  return { ...checkShape(sql, shape, false), tokenCount: shape.tokenCount };
}

/** Matches every word that `checkTokens` can reject. Most statements do not match and skip that slower check. */
const SUSPECT = /_trivet_|sqlite_|dbstat|pragma_|total_changes|fts5_|load_extension|rollback/i;

function checkText(sql: string): SqlCheck {
  const shape = readSqlShape(sql, TOKENS_MAX + 1);
  return { ...checkShape(sql, shape, SUSPECT.test(sql)), tokenCount: shape.tokenCount };
}

function checkShape(sql: string, shape: SqlShape, isSuspect: boolean): SqlVerdict {
  if (sql.includes("\0")) {
    const advice = "Pass such text as a parameter. If the SQL is in UTF-16, convert it to UTF-8.";
    return refuse("nul-in-sql", `The statement contains a NUL character. ${advice}`);
  }
  if (shape.tokenCount > TOKENS_MAX) return refuse("too-large", TOO_MANY_TOKENS);
  if (shape.hasSecond) return refuse("several-statements", SEVERAL_STATEMENTS);
  if (shape.tokens.length === 0)
    return refuse("empty-statement", "The statement is empty. Send one SQL statement.");
  const reads = shape.isExplain || readsOnly(shape);
  const refusal = checkVerb(shape) ?? (isSuspect ? checkTokens(shape, reads) : null);
  if (refusal !== null) return refusal;
  const isNodeSpecific =
    shape.isExplain ||
    (shape.verb === "PRAGMA" && isPragmaNodeLocal(shape.tokens)) ||
    (reads && isSuspect && checkTokens(shape, false) !== null);
  const isScopedPragma = shape.verb === "PRAGMA" && classifyPragma(shape.tokens) === "scoped";
  return {
    ok: true,
    sql: reads && !shape.isExplain ? hideIn(sql, shape) : sql,
    result: shape.verb === "PRAGMA" ? emulatePragma(shape.tokens) : null,
    isReadOnly: reads,
    isUnrecognized: !reads && !WRITES.has(shape.verb),
    isNodeSpecific,
    isScopedPragma,
    traits: readWriteTraits(shape),
  };
}

function hideIn(sql: string, { verb, tokens }: SqlShape): string {
  const query = verb === "PRAGMA" ? rewriteTableList(tokens) : sql;
  // `table_list` is the only PRAGMA that is rewritten. The others list no tables, and rewriting them would produce invalid SQL.
  if (query === null) return sql;
  return SUSPECT.test(query) ? hideReserved(query) : query;
}

function readsOnly({ verb, tokens }: SqlShape): boolean {
  return verb === "SELECT" || verb === "VALUES" || (verb === "PRAGMA" && classifyPragma(tokens) === "reads");
}

/** The supported verbs that write. */
const WRITES: ReadonlySet<string> = new Set([
  "ALTER",
  "ANALYZE",
  "CREATE",
  "DELETE",
  "DROP",
  "INSERT",
  "PRAGMA",
  "REINDEX",
  "REPLACE",
  "UPDATE",
]);

const TRANSACTION_VERBS: ReadonlySet<string> = new Set([
  "BEGIN",
  "COMMIT",
  "END",
  "ROLLBACK",
  "SAVEPOINT",
  "RELEASE",
]);

function checkVerb({ verb, tokens, isExplain }: SqlShape): Refusal | null {
  if (TRANSACTION_VERBS.has(verb)) {
    const refusal = refuse(
      "transaction-control",
      `${verb} is not supported here. Send all the statements in one request with ?transaction, or use a libSQL driver, whose transactions can span requests.`,
    );
    if (isExplain || !FRAME.includes(verb)) return refusal;
    return { ...refusal, frame: verb === "BEGIN" ? "begin" : "end" };
  }
  if (verb === "ATTACH" || verb === "DETACH") {
    return refuse("attach", `${verb} is not supported: only the cluster's own database is replicated.`);
  }
  if (verb === "VACUUM") {
    return refuse("vacuum", "VACUUM is not supported: each node reclaims unused space automatically.");
  }
  const use = verb === "PRAGMA" ? classifyPragma(tokens) : "reads";
  // Also reject EXPLAIN of a scoped PRAGMA, because SQLite applies such a PRAGMA as soon as it compiles it.
  if (use === "refused" || (use === "scoped" && isExplain)) {
    return refuse("pragma", `This PRAGMA is not supported or cannot be set. Supported: ${ALLOWED_PRAGMAS}.`);
  }
  if (verb === "CREATE" && createsTemporary(tokens)) {
    return refuse(
      "temporary-object",
      "Temporary tables, views and triggers are not replicated. Create a regular one and drop it after use.",
    );
  }
  return null;
}

/** Detects CREATE TEMP ... and CREATE ... temp.name. Such an object belongs to the connection, so a node would lose it on restart. */
function createsTemporary(tokens: SqlTokens): boolean {
  if (["TEMP", "TEMPORARY"].includes(tokens.keyword(1))) return true;
  const kindAt = tokens.findIndex((at) => CREATED_KINDS.has(tokens.keyword(at)));
  const nameAt = kindAt + (tokens.keyword(kindAt + 1) === "IF" ? 4 : 1);
  return tokens.isOperator(nameAt + 1, ".") && tokens.text(nameAt).toLowerCase() === "temp";
}
const CREATED_KINDS: ReadonlySet<string> = new Set(["TABLE", "VIEW", "INDEX", "TRIGGER"]);

function checkTokens({ tokens }: SqlShape, reads: boolean): Refusal | null {
  // A statement without FROM or IN reads no table, so a string such as 'pragma_x' in it is only text and need not be checked.
  const mayRead = tokens.findIndex((at) => ["FROM", "IN"].includes(tokens.keyword(at))) >= 0;
  for (let at = 0; at < tokens.length; at++) {
    const isText = !mayRead && tokens.kind(at) === "string" && /^pragma_/i.test(tokens.text(at));
    const refusal = isText ? null : (checkWord(tokens, at, reads) ?? checkConflict(tokens, at));
    if (refusal !== null) return refusal;
  }
  return null;
}

function checkWord(tokens: SqlTokens, at: number, reads: boolean): Refusal | null {
  if (tokens.keyword(at) !== "") return null;
  // SQLite treats a string as an identifier where only an identifier is valid, so strings are checked too.
  if (!tokens.isName(at) && tokens.kind(at) !== "string") return null;
  const name = tokens.text(at).toLowerCase();
  const isCall = tokens.isName(at) && tokens.isOperator(at + 1, "(");
  const refusal = isCall ? checkCall(name, reads) : null;
  return checkName(name, reads) ?? (refusal !== null && !namesTable(tokens, at) ? refusal : null);
}

const BEFORE_TABLE = ["table", "exists", "into", "references", "join", "."];

/** True if only a table can stand at `at`. The parenthesis after it then opens its columns or arguments, and is no call. */
function namesTable(tokens: SqlTokens, at: number): boolean {
  const before = tokens.text(at - 1).toLowerCase();
  if (before === "from") return tokens.text(at - 2).toLowerCase() !== "distinct";
  if (before === "on") return tokens.keyword(0) === "CREATE" && /^(?:index|unique)$/i.test(tokens.text(1));
  return BEFORE_TABLE.includes(before);
}

function checkName(name: string, reads: boolean): Refusal | null {
  if (name.startsWith(RESERVED_PREFIX)) {
    return refuse(
      "reserved-name",
      `Names that start with ${RESERVED_PREFIX} are reserved. If you meant a string, pass it as a parameter.`,
    );
  }
  if (name === "sqlite_dbpage" || (/^(?:dbstat|sqlite_temp_(?:master|schema))$/.test(name) && !reads)) {
    return refuse(
      "file-layout",
      `${name} differs between nodes and cannot be used in a write. If you meant a string, pass it as a parameter.`,
    );
  }
  if (/^sqlite_stat\d$/.test(name) && !reads) {
    return refuse(
      "planner-statistics",
      `${name} is read-only. Use ANALYZE to update it. If you meant a string, pass it as a parameter.`,
    );
  }
  if (name.startsWith("pragma_") && !isPragmaFunctionAllowed(name.slice("pragma_".length), reads)) {
    return refuse(
      "pragma-function",
      `${name} is not supported here. If you meant a string, pass it as a parameter. Supported: ${ALLOWED_PRAGMAS}.`,
    );
  }
  return null;
}

/** Functions whose results depend on more than the replicated data. */
const REFUSED_FUNCTIONS: ReadonlyMap<string, string> = new Map([
  ["total_changes", "the count differs between nodes"],
  ["fts5_locale", "the result contains a random tag that differs between nodes"],
  ["load_extension", "SQLite extensions are disabled"],
]);

/** Functions whose results depend on the SQLite build, which differs between nodes during a rolling upgrade. */
const BUILD_DEPENDENT =
  /^(?:sqlite_version|sqlite_source_id|sqlite_compileoption_get|sqlite_compileoption_used|fts5_source_id)$/;

function checkCall(name: string, reads: boolean): Refusal | null {
  const isBuildDependent = !reads && BUILD_DEPENDENT.test(name);
  const reason = isBuildDependent
    ? "the result can differ between nodes, so only reads may use it"
    : REFUSED_FUNCTIONS.get(name);
  return reason === undefined ? null : refuse("refused-function", `${name}() is not supported: ${reason}.`);
}

/** OR ROLLBACK, ON CONFLICT ROLLBACK and RAISE(ROLLBACK, ...) would end the SQLite transaction, which other requests share. */
function checkConflict(tokens: SqlTokens, at: number): Refusal | null {
  if (tokens.keyword(at) !== "ROLLBACK") return null;
  const isRaise = tokens.isOperator(at - 1, "(") && tokens.keyword(at - 2) === "RAISE";
  if (!isRaise && !["OR", "CONFLICT"].includes(tokens.keyword(at - 1))) return null;
  return refuse(
    "conflict-rollback",
    "The conflict clause ROLLBACK is not supported: it would roll back other requests. Use ABORT, and send the request with ?transaction.",
  );
}

function refuse(code: ErrorCode, message: string): Refusal {
  return { ok: false, code, message };
}
