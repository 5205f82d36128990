import { parseScopedPragma } from "./pragma-check.ts";
import type { SqlCheck } from "./sql-check.ts";
import { readSqlShape } from "./sql-shape.ts";
import { asciiLowerCase } from "./sql-tokens.ts";

/** A statement that controls a transaction. `name` is a savepoint's name, in lower case. */
export type Control =
  | { readonly kind: "begin"; readonly isReadOnly: boolean }
  | { readonly kind: "commit" | "rollback" }
  | SavepointControl;

export interface SavepointControl {
  readonly kind: "SAVEPOINT" | "RELEASE" | "ROLLBACK TO";
  readonly name: string;
}

/** These patterns match the upper-case tokens of a statement. In the last one, `?` stands for the savepoint's name. */
const BEGIN = /^BEGIN(?: DEFERRED| IMMEDIATE| EXCLUSIVE)?(?: TRANSACTION(?: \w+)??)?( READONLY| READ ONLY)?$/;
const END = /^(COMMIT|END|ROLLBACK)(?: TRANSACTION)?$/;
const SAVEPOINT = /^(?:SAVEPOINT|RELEASE(?: SAVEPOINT)?|ROLLBACK(?: TRANSACTION)? TO(?: SAVEPOINT)?) \?$/;
const CONTROL_VERBS = ["BEGIN", "COMMIT", "END", "ROLLBACK", "SAVEPOINT", "RELEASE"];
/** Spares most statements the tokenizer. */
const MAY_CONTROL = new RegExp(`\\b(?:${CONTROL_VERBS.join("|")})\\b`, "i");
const CONTROL_TOKENS_MAX = 8;

/** Returns null unless `sql` is one valid control statement. `BEGIN TRANSACTION READONLY` is libSQL's extension. */
export function parseControl(sql: string): Control | null {
  if (!MAY_CONTROL.test(sql)) return null;
  const { verb, tokens, isExplain, hasSecond } = readSqlShape(sql, CONTROL_TOKENS_MAX);
  if (isExplain || hasSecond || !CONTROL_VERBS.includes(verb)) return null;
  const words = Array.from({ length: tokens.length }, (_, at) => tokens.text(at).toUpperCase());
  const begin = BEGIN.exec(words.join(" "));
  const end = END.exec(words.join(" "));
  if (begin !== null) return { kind: "begin", isReadOnly: begin[1] !== undefined };
  if (end !== null) return { kind: end[1] === "ROLLBACK" ? "rollback" : "commit" };
  if (!SAVEPOINT.test([...words.slice(0, -1), "?"].join(" "))) return null;
  const kind = verb === "SAVEPOINT" || verb === "RELEASE" ? verb : "ROLLBACK TO";
  return { kind, name: asciiLowerCase(tokens.text(tokens.length - 1)) };
}

/** Returns the SQL for a client's savepoint. The store has savepoints of its own, so the client's are named by their depth. */
export function savepointSql(kind: SavepointControl["kind"], depth: number): string {
  return `${kind} client_${depth}`;
}

/** True for the output of `savepointSql`. */
export function isSavepointSql(sql: string): boolean {
  return /^(?:SAVEPOINT|RELEASE|ROLLBACK TO) client_\d+$/.test(sql);
}

/** True if a statement is valid and may change data. */
export function isWrite(check: SqlCheck): boolean {
  return check.ok && !check.isReadOnly && !check.isUnrecognized && !check.isScopedPragma;
}

/** True if a statement of an interactive transaction affects its outcome, and so belongs in its log entry. All others run as queries. */
export function isLogged(sql: string, check: SqlCheck): boolean {
  return isWrite(check) || isSavepointSql(sql) || (check.ok && parseScopedPragma(sql) !== null);
}
