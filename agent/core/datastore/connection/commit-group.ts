import { parseScopedPragma } from "../../store/sql/pragma-check.ts";
import { checkStatement } from "../../store/sql/sql-check.ts";
import { readSqlShape } from "../../store/sql/sql-shape.ts";
import { isWrite, parseControl } from "../../store/sql/transaction-sql.ts";
import { isPlainInsert } from "../split-script.ts";
import { parseColumnChange } from "./change-column.ts";

/** A session keeps the results of this many INSERTs, so the write can be sent again. See `SESSION_RESPONSE_BYTES_MAX`. */
const INSERTS_MAX = 256;
/** Keeps a group within the limits of one request. */
const INSERTS_LENGTH_MAX = 128 * 1024;

/**
 * - `inserts`: INSERTs of constants. They share a commit only for speed.
 * - `keys-off`: all statements while foreign keys are off. Every commit checks the keys, and a migration keeps them only at its end.
 * - `drop`: a DROP TABLE, which becomes a `replacement` if the next statement renames a table. In between, a parent table is missing.
 * - `single`: any other statement.
 */
type GroupKind = "inserts" | "keys-off" | "drop" | "replacement" | "single";

/** Consecutive statements outside a transaction that commit together. In SQLite, each would commit by itself. */
export class CommitGroup {
  #kind: GroupKind;
  #count = 1;
  #length: number;

  constructor(first: string, areKeysOff: boolean) {
    this.#kind = kindOf(first, areKeysOff);
    this.#length = first.length;
  }

  /** True if the statements apply all or not at all. In any other group, those before a failed one must still be applied. */
  get isMigration(): boolean {
    return this.#kind === "keys-off" || this.#kind === "replacement";
  }

  /** True if the group must not be committed before the next statement is known. */
  get isOpen(): boolean {
    return this.#kind === "keys-off" || this.#kind === "drop";
  }

  /** Adds the next statement and returns true, unless it does not belong to the group. */
  add(sql: string): boolean {
    if (!this.#accepts(sql)) return false;
    if (this.#kind === "drop") this.#kind = "replacement";
    this.#count += 1;
    this.#length += sql.length;
    return true;
  }

  #accepts(sql: string): boolean {
    switch (this.#kind) {
      case "inserts":
        return (
          this.#count < INSERTS_MAX && this.#length + sql.length <= INSERTS_LENGTH_MAX && isPlainInsert(sql)
        );
      case "keys-off":
        return parseControl(sql) === null && !setsForeignKeys(sql) && parseColumnChange(sql) === null;
      case "drop":
        return /\brename\s+to\b/i.test(sql) && readSqlShape(sql, 1).verb === "ALTER";
      default:
        return false;
    }
  }
}

export function setsForeignKeys(sql: string): boolean {
  return parseScopedPragma(sql)?.name === "foreign_keys";
}

function kindOf(first: string, areKeysOff: boolean): GroupKind {
  if (areKeysOff) return isWrite(checkStatement(first)) ? "keys-off" : "single";
  if (isPlainInsert(first)) return "inserts";
  const { verb, tokens } = readSqlShape(first, 2);
  return verb === "DROP" && tokens.keyword(1) === "TABLE" ? "drop" : "single";
}
