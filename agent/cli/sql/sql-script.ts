import { joinInserts } from "../../core/datastore/split-script.ts";
import { REQUEST_BYTES_MAX, STATEMENTS_MAX } from "../../core/store/data/limits.ts";
import { parseScopedPragma, readScopedPragma, type ScopedPragma } from "../../core/store/sql/pragma-check.ts";
import { checkStatement } from "../../core/store/sql/sql-check.ts";
import { readSqlShape, restoresStatistics, type SqlShape } from "../../core/store/sql/sql-shape.ts";
import { parseControl } from "../../core/store/sql/transaction-sql.ts";
import { TrivetError } from "../../platform/trivet-error.ts";

const HOW_TO_LOAD =
  "To load the database file instead of a dump, run `trivet restore old.db`. This replaces all existing data.";

/** The statements of one request: a single statement or a whole transaction. */
export interface SqlRequest {
  readonly statements: readonly string[];
  readonly isTransaction: boolean;
  /** The number of statements at the start that merely repeat earlier PRAGMAs, to keep those PRAGMAs in effect. */
  readonly repeated?: number;
  /** True if several INSERTs were merged into one statement. */
  readonly isJoined?: true;
  /** Set if the statements need a `HranaConnection`, because they use savepoints or are rolled back. They then include BEGIN and its end. */
  readonly isInteractive?: true;
  /** Set if the transaction is too large for one request and is split into parts. The final part is `last`. */
  readonly part?: "more" | "last";
  /** The line on which each statement ends. Set only together with `part`. */
  readonly lines?: readonly number[];
}

/**
 * Groups the statements of a script, such as the output of `sqlite3 .dump`, into requests. Everything from BEGIN to COMMIT is one request.
 * A script cannot react to results, so it gains nothing from sending them one by one. This way, slow input holds up no other writer, and
 * the request can be retried. Everything from PRAGMA foreign_keys=OFF until it is set to ON (or the script ends) is also
 * one request, even if it contains transactions. A group that is too large for one request is returned in parts.
 *
 *     outside -- BEGIN --> in a transaction -- COMMIT, END, ROLLBACK --> outside
 */
export class SqlScript {
  readonly #onNote: (note: string) => void;
  /** The statements collected so far for the next request (the "open" request), or null if no request is open. */
  #collected: string[] | null = null;
  /** The line on which each collected statement ends. */
  #lines: number[] = [];
  #line = 0;
  #bytes = 0;
  /** True once the open request has proved too large, and its first part has been returned. */
  #isLong = false;
  /** The index in `#collected` at which the open transaction begins. */
  #begunAt: number | null = null;
  #areKeysOff = false;
  /** The PRAGMAs in effect, other than `foreign_keys`, by name. They are repeated in each request, because requests share no state. */
  readonly #held = new Map<string, string>();
  /** The number of statements in `#collected` that come from `#held`. */
  #repeated = 0;
  /** True if a PRAGMA has changed `#held`, and no other statement has followed it yet. */
  #areHeldUnused = false;
  #hasNotedStatistics = false;

  /** `onNote` receives messages about skipped statements. */
  constructor(onNote: (note: string) => void) {
    this.#onNote = onNote;
  }

  /** True while statements are being collected for one request. */
  get isCollecting(): boolean {
    return this.#begunAt !== null || this.#areKeysOff;
  }

  /**
   * Adds a statement that ends on `line`. If the statement completes a request or a part of one, returns that request or part. Otherwise
   * returns null. Throws the error codes `transaction-control` and `pragma`.
   */
  take(sql: string, line = 0): SqlRequest | null {
    this.#line = line;
    const shape = readSqlShape(sql);
    if (shape.isExplain) return this.#add(sql);
    switch (shape.verb) {
      case "BEGIN":
        if (this.#begunAt !== null) throw misplaced("BEGIN is not allowed inside a transaction.");
        this.#begunAt = this.#open().length;
        return this.#areKeysOff ? this.#add(sql) : null;
      case "COMMIT":
      case "END":
        this.#endTransaction(shape.verb);
        return this.#areKeysOff ? this.#add(sql) : this.#close();
      case "ROLLBACK":
        return isSavepoint(sql) ? this.#add(sql) : this.#rollBack();
      case "PRAGMA":
        return this.#takePragma(sql, shape);
      default:
        return restoresStatistics(sql) ? this.#skipStatistics() : this.#add(sql);
    }
  }

  /** Call after the last statement. Returns the remaining request, if any. Throws `transaction-control` if a transaction is open. */
  end(): SqlRequest | null {
    if (this.#begunAt !== null)
      throw misplaced("The input ended without COMMIT. The open transaction was not applied.");
    const left = this.#collected ?? (this.#areHeldUnused ? [...this.#held.values()] : []);
    const rest = this.#close();
    if (rest?.part !== undefined) return rest;
    // PRAGMAs at the end of a script have no effect. Send them anyway, so that the node refuses them with an explanation.
    const isUnused = left.length > 0 && left.every((sql) => parseScopedPragma(sql) !== null);
    return isUnused ? { statements: left, isTransaction: true } : rest;
  }

  #rollBack(): SqlRequest | null {
    if (this.#isLong) throw rolledBack();
    const begunAt = this.#endTransaction("ROLLBACK");
    this.#onNote("ROLLBACK: the transaction was not applied.");
    // A transaction that is rolled back must still run if it has queries, whose results the user wants to see.
    if (!this.#areKeysOff && this.#open().some(isReadOnly)) return this.#closeInteractive("ROLLBACK");
    this.#undoFrom(begunAt);
    return this.#areKeysOff ? null : this.#close();
  }

  #closeInteractive(end: "COMMIT" | "ROLLBACK"): SqlRequest {
    const statements = this.#areKeysOff ? this.#open() : ["BEGIN", ...this.#open(), end];
    this.#reset();
    return { statements, isTransaction: true, isInteractive: true };
  }

  #takePragma(sql: string, { tokens }: SqlShape): SqlRequest | null {
    if (tokens.text(1).toLowerCase() === "writable_schema") {
      const message =
        "PRAGMA writable_schema is not supported. Dumps use it to create virtual tables (FTS5).";
      throw new TrivetError("pragma", `${message}\n${HOW_TO_LOAD}`);
    }
    const found = readScopedPragma(tokens);
    if (found === null) return this.#add(sql);
    if (found.name === "foreign_keys")
      return this.#begunAt === null ? this.#setForeignKeys(sql, found) : this.#add(sql);
    if (found.isDefault) this.#held.delete(found.name);
    else this.#held.set(found.name, sql);
    this.#areHeldUnused = true;
    return this.#collected === null ? null : this.#add(sql);
  }

  #setForeignKeys(sql: string, { isOn }: ScopedPragma): SqlRequest | null {
    if (isOn && !this.#areKeysOff) return null;
    this.#open();
    if (isOn) {
      this.#collect(sql);
      return this.#close();
    }
    this.#areKeysOff = true;
    return this.#add(sql);
  }

  #skipStatistics(): null {
    if (!this.#hasNotedStatistics)
      this.#onNote("Skipped the dump's query planner statistics. Run ANALYZE to rebuild them.");
    this.#hasNotedStatistics = true;
    return null;
  }

  #open(): string[] {
    if (this.#collected === null) {
      this.#collected = [...this.#held.values()];
      this.#repeated = this.#held.size;
      this.#lines = this.#collected.map(() => this.#line);
    }
    return this.#collected;
  }

  #add(sql: string): SqlRequest | null {
    this.#areHeldUnused = false;
    if (this.#collected === null) return this.#alone(sql);
    this.#collect(sql);
    return this.#bytes > REQUEST_BYTES_MAX ? this.#takePart("more") : null;
  }

  #collect(sql: string): void {
    this.#open().push(sql);
    this.#lines.push(this.#line);
    this.#bytes += Buffer.byteLength(sql);
  }

  #takePart(part: "more" | "last"): SqlRequest {
    const request = { statements: this.#open(), isTransaction: true, part, lines: this.#lines };
    [this.#collected, this.#lines, this.#bytes, this.#isLong] = [[], [], 0, true];
    return request;
  }

  #alone(sql: string): SqlRequest {
    if (this.#held.size === 0 || isReadOnly(sql)) return { statements: [sql], isTransaction: false };
    this.#open().push(sql);
    return this.#close() as SqlRequest;
  }

  /** Marks the transaction as ended, and returns the index in `#collected` at which it began. */
  #endTransaction(verb: string): number {
    const begunAt = this.#begunAt;
    if (begunAt === null) throw misplaced(`${verb} is not allowed outside a transaction.`);
    this.#begunAt = null;
    return begunAt;
  }

  #undoFrom(begunAt: number): void {
    this.#collected?.splice(begunAt);
    this.#lines.splice(begunAt);
  }

  #close(): SqlRequest | null {
    const all = this.#collected ?? [];
    if (!this.#isLong && all.some(isSavepoint)) return this.#closeInteractive("COMMIT");
    const isJoined = all.length > STATEMENTS_MAX;
    const statements = isJoined ? joinInserts(all) : all;
    const isLong = this.#isLong || statements.length > STATEMENTS_MAX || this.#bytes > REQUEST_BYTES_MAX;
    const request = isLong
      ? this.#takePart("last")
      : {
          statements,
          isTransaction: true,
          ...(this.#repeated > 0 && { repeated: this.#repeated }),
          ...(isJoined && { isJoined: true as const }),
        };
    this.#reset();
    return !isLong && statements.every(isFrame) ? null : request;
  }

  #reset(): void {
    this.#collected = null;
    this.#lines = [];
    this.#bytes = 0;
    this.#repeated = 0;
    this.#isLong = false;
    this.#areKeysOff = false;
    // This PRAGMA lasts only until the end of the transaction.
    this.#held.delete("defer_foreign_keys");
  }
}

function isSavepoint(sql: string): boolean {
  return "name" in (parseControl(sql) ?? {});
}

/** Whether `sql` does nothing by itself: it is transaction control, or a PRAGMA that only affects the other statements of its request. */
export function isFrame(sql: string): boolean {
  return parseScopedPragma(sql) !== null || parseControl(sql) !== null;
}

/** Whether `sql` is valid and read-only. */
export function isReadOnly(sql: string): boolean {
  const check = checkStatement(sql);
  return check.ok && check.isReadOnly;
}

function rolledBack(): TrivetError {
  return misplaced(
    "The transaction ended with ROLLBACK and was not applied. `sqlite3 .dump` writes ROLLBACK if the database is corrupt: try `.recover` instead.",
  );
}

function misplaced(message: string): TrivetError {
  return new TrivetError("transaction-control", message);
}
