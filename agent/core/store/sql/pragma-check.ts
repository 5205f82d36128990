import { NOTHING_CHANGED, type SqlValue, type SqlWrite, type StatementResult } from "../data/types.ts";
import { readSqlShape } from "./sql-shape.ts";
import { quoteText, type SqlTokens } from "./sql-tokens.ts";

/**
 * The "scoped" PRAGMAs, with their defaults. Each affects the statements that follow it. All requests share one connection, so the effect
 * lasts only until the end of the request. A request that changes one of these PRAGMAs runs as one transaction.
 */
const DEFAULTS: ReadonlyMap<string, boolean> = new Map([
  ["defer_foreign_keys", false],
  ["foreign_keys", true],
  ["ignore_check_constraints", false],
  ["legacy_alter_table", false],
  ["recursive_triggers", false],
]);

export const SCOPED_PRAGMAS: readonly string[] = [...DEFAULTS.keys()];

export function isOnByDefault(scopedPragma: string): boolean {
  return DEFAULTS.get(scopedPragma) === true;
}

export interface ScopedPragma {
  readonly name: string;
  readonly isOn: boolean;
  readonly isDefault: boolean;
}

const ON = /^(?:on|yes|true|1)$/i;
const OFF = /^(?:off|no|false|0)$/i;

/** Parses a boolean PRAGMA value as SQLite does. Returns null for any other value. */
function readBoolean(value: string): boolean | null {
  return ON.test(value) ? true : OFF.test(value) ? false : null;
}

/** Parses `tokens`, which start with PRAGMA. Returns null unless they set a scoped PRAGMA to a boolean. */
export function readScopedPragma(tokens: SqlTokens): ScopedPragma | null {
  const name = readName(tokens);
  const isOn = readBoolean(tokens.text(nameIndex(tokens) + 2));
  const usual = DEFAULTS.get(name);
  if (usual === undefined || isOn === null) return null;
  return { name, isOn, isDefault: isOn === usual };
}

/** A scoped PRAGMA has at most this many tokens. */
const SCOPED_PRAGMA_TOKENS_MAX = 8;

/** Returns the scoped PRAGMA that `sql` sets, or null for any other statement. */
export function parseScopedPragma(sql: string): ScopedPragma | null {
  if (!/\bpragma\b/i.test(sql)) return null;
  const { verb, isExplain, tokens } = readSqlShape(sql, SCOPED_PRAGMA_TOKENS_MAX);
  return verb === "PRAGMA" && !isExplain ? readScopedPragma(tokens) : null;
}

/** Returns the name of the PRAGMA whose value `sql` asks for, or null for any other statement. */
export function readPragmaQuery(sql: string): string | null {
  const { verb, isExplain, tokens } = readSqlShape(sql, SCOPED_PRAGMA_TOKENS_MAX);
  return verb === "PRAGMA" && !isExplain && readArgument(tokens) === null ? readName(tokens) : null;
}

/** True if a command has a PRAGMA that changes how its other statements run. */
export function hasScopedPragma({
  transaction,
  statements,
}: Pick<SqlWrite, "transaction" | "statements">): boolean {
  return transaction && statements.some(({ sql }) => parseScopedPragma(sql)?.isDefault === false);
}

/**
 * PRAGMAs that a client may set without effect, and whose response has no rows. Most clients send some PRAGMAs when they connect, to
 * configure their connection or file. If a PRAGMA cannot change any result, Trivet ignores it but responds as SQLite would.
 */
const SILENT: readonly string[] = [
  "auto_vacuum",
  "automatic_index",
  "cache_size",
  "cache_spill",
  "cell_size_check",
  "checkpoint_fullfsync",
  "default_cache_size",
  "encoding",
  "fullfsync",
  "page_size",
  "read_uncommitted",
  "synchronous",
  "temp_store",
];

/** Numeric PRAGMAs that a client may set without effect. The response echoes the number that the client sent. */
const NUMBERS: readonly string[] = [
  "analysis_limit",
  "busy_timeout",
  "hard_heap_limit",
  "journal_size_limit",
  "mmap_size",
  "soft_heap_limit",
  "threads",
  "wal_autocheckpoint",
];

/** PRAGMAs that a client may set without effect. The response reports the mode that the store actually uses. */
const MODES: ReadonlyMap<string, string> = new Map([
  ["journal_mode", "wal"],
  ["locking_mode", "exclusive"],
]);

/** Flags that affect results or that the store relies on. A client may set them only to their current value. */
const FIXED_FLAGS: ReadonlyMap<string, boolean> = new Map([
  ["case_sensitive_like", false],
  ["count_changes", false],
  ["empty_result_callbacks", false],
  ["full_column_names", false],
  ["query_only", false],
  ["reverse_unordered_selects", false],
  ["secure_delete", false],
  ["short_column_names", true],
  ["trusted_schema", true],
  ["writable_schema", false],
]);

/** Maintenance PRAGMAs. They are accepted and ignored, because every node maintains its database automatically. */
const ACTIONS: ReadonlySet<string> = new Set(["incremental_vacuum", "optimize", "shrink_memory"]);

/** All settings that a client may read. */
const SETTINGS: ReadonlySet<string> = new Set([
  ...SILENT,
  ...NUMBERS,
  ...MODES.keys(),
  ...FIXED_FLAGS.keys(),
]);

/** Returns the result of a PRAGMA that is emulated without calling SQLite. Returns null for any other PRAGMA. */
export function emulatePragma(tokens: SqlTokens): StatementResult | null {
  const name = readName(tokens);
  const value = readArgument(tokens);
  if (ACTIONS.has(name)) return NOTHING_CHANGED;
  if (name === "wal_checkpoint") return singleRow({ busy: 0, log: 0, checkpointed: 0 });
  // This build of SQLite supports only UTF-8 and cannot report its encoding.
  if (name === "encoding" && value === null) return singleRow({ encoding: "UTF-8" });
  const mode = MODES.get(name);
  if (mode !== undefined) return singleRow({ [name]: mode });
  if (value === null) return null;
  if (NUMBERS.includes(name))
    return singleRow({ [name === "busy_timeout" ? "timeout" : name]: Number.parseInt(value, 10) || 0 });
  const fixed = FIXED_FLAGS.get(name);
  const isAccepted = SILENT.includes(name) || readBoolean(value) === fixed;
  return isAccepted ? NOTHING_CHANGED : null;
}

export function singleRow(row: Readonly<Record<string, SqlValue>>): StatementResult {
  const values = Object.values(row);
  const types = values.map((value) => (typeof value === "string" ? "text" : "integer"));
  return { kind: "rows", columns: Object.keys(row), types, values: [values] };
}

/** PRAGMAs that describe the schema or the data. They are read-only with any argument. */
const READING: ReadonlySet<string> = new Set([
  "collation_list",
  "compile_options",
  "database_list",
  "foreign_key_check",
  "foreign_key_list",
  "function_list",
  "index_info",
  "index_list",
  "index_xinfo",
  "integrity_check",
  "module_list",
  "pragma_list",
  "quick_check",
  "table_info",
  "table_list",
  "table_xinfo",
]);

/** PRAGMAs that can be read but not set, because a new value would affect only one node's connection or its current database file. */
const READABLE: ReadonlySet<string> = new Set([
  "data_version",
  "freelist_count",
  "max_page_count",
  "page_count",
  "schema_version",
]);

/** PRAGMAs that set a number in the file header, and are used by migration tools. They are transactional, so they can be replicated. */
const SETTABLE: ReadonlySet<string> = new Set(["application_id", "user_version"]);

const SUPPORTED: ReadonlySet<string> = new Set([
  ...READING,
  ...READABLE,
  ...SETTINGS,
  ...SETTABLE,
  ...SCOPED_PRAGMAS,
]);

/** The supported PRAGMAs, formatted for error messages. */
export const ALLOWED_PRAGMAS: string = [...SUPPORTED].sort().join(", ");

/** PRAGMAs whose results depend on the node's file or SQLite build. They must not enter the log, alone or as part of a write. */
const NODE_LOCAL: ReadonlySet<string> = new Set([
  "collation_list",
  "compile_options",
  "data_version",
  "database_list",
  "freelist_count",
  "function_list",
  "integrity_check",
  "max_page_count",
  "module_list",
  "page_count",
  "pragma_list",
  "quick_check",
  "schema_version",
]);

/** Settings that have the same value on every node. */
const SAME_EVERYWHERE: ReadonlySet<string> = new Set(["encoding", "journal_mode", "page_size"]);

/** "scoped" means that the PRAGMA affects the later statements of its request. See `ScopedPragma`. */
type PragmaUse = "reads" | "writes" | "scoped" | "refused";

/** Classifies `PRAGMA [schema.]name [= value | (value)]`. `tokens` start with PRAGMA. */
export function classifyPragma(tokens: SqlTokens): PragmaUse {
  const name = readName(tokens);
  const scoped = readScopedPragma(tokens);
  // Setting a PRAGMA to its default changes nothing, so it counts as a read.
  if (scoped !== null) return scoped.isDefault ? "reads" : "scoped";
  if (READING.has(name) || emulatePragma(tokens) !== null) return "reads";
  if (readArgument(tokens) === null) return SUPPORTED.has(name) ? "reads" : "refused";
  // The temp database exists on only one node and is lost when that node restarts.
  const isInMain = !hasSchema(tokens) || tokens.text(1).toLowerCase() === "main";
  return SETTABLE.has(name) && isInMain ? "writes" : "refused";
}

/** Rewrites `PRAGMA table_list` as a query, so that reserved tables can be filtered out. Returns null for any other PRAGMA. */
export function rewriteTableList(tokens: SqlTokens): string | null {
  if (readName(tokens) !== "table_list") return null;
  const argument = readArgument(tokens);
  const table = argument === null ? "" : `(${quoteText(argument)})`;
  const schema = hasSchema(tokens) ? ` WHERE schema = ${quoteText(tokens.text(1).toLowerCase())}` : "";
  return `SELECT * FROM pragma_table_list${table}${schema}`;
}

/** True if the result can differ between nodes. `tokens` start with PRAGMA. */
export function isPragmaNodeLocal(tokens: SqlTokens): boolean {
  return isNodeLocal(readName(tokens)) && emulatePragma(tokens) === null;
}

function isNodeLocal(name: string): boolean {
  return NODE_LOCAL.has(name) || (SETTINGS.has(name) && !SAME_EVERYWHERE.has(name));
}

function hasSchema(tokens: SqlTokens): boolean {
  return tokens.isOperator(2, ".");
}

function nameIndex(tokens: SqlTokens): number {
  return hasSchema(tokens) ? 3 : 1;
}

function readName(tokens: SqlTokens): string {
  return tokens.text(nameIndex(tokens)).toLowerCase();
}

/** Returns the argument after `=` or in parentheses, or null if there is none. */
function readArgument(tokens: SqlTokens): string | null {
  const start = nameIndex(tokens) + 1;
  if (tokens.length <= start) return null;
  let argument = "";
  for (let at = start + 1; at < tokens.length; at++)
    if (!tokens.isOperator(at, ")")) argument += tokens.text(at);
  return argument;
}

/** True if a statement may use the table-valued function `pragma_<name>`. Node-local functions are allowed only in read-only statements. */
export function isPragmaFunctionAllowed(name: string, statementReads: boolean): boolean {
  // Allow `pragma_list`. It is itself the name of a PRAGMA, not the function for a PRAGMA called `list`.
  if (name === "list") return true;
  if (isNodeLocal(name)) return statementReads;
  return SUPPORTED.has(name);
}
