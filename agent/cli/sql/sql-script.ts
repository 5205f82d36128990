import { TrivetError } from "../../platform/trivet-error.ts";
import { joinInserts } from "../../replica/split-script.ts";
import { REQUEST_BYTES_MAX, STATEMENTS_MAX } from "../../store/data/limits.ts";
import { checkStatement } from "../../store/sql/sql-check.ts";
import { FRAME, isOfStatistics, readSqlShape, type SqlShape } from "../../store/sql/sql-shape.ts";
import { readScopedPragma, type ScopedPragma, switchOf } from "../../store/sql/sql-switches.ts";

const HOW_TO_LOAD =
  "To load the database file instead of a dump, run `trivet restore old.db`. This replaces all existing data.";

/** Statements that are carried out together: one on its own, or all of a transaction. */
export interface SqlRequest {
  readonly statements: readonly string[];
  readonly isTransaction: boolean;
  /** So many of them, at the start, are PRAGMAs of before that still hold. */
  readonly repeated?: number;
  /** Rows of several INSERTs are in one now. */
  readonly isJoined?: true;
  /** They are more than a request may have, and a part of a transaction: `more` parts follow, up to the `last` one. */
  readonly part?: "more" | "last";
  /** Of a part: the lines on which its statements end. */
  readonly lines?: readonly number[];
}

/**
 * Makes requests of the statements of a script, such as the output of `sqlite3 .dump`: what stands between BEGIN and COMMIT is one, since
 * a transaction cannot span requests. So is all from PRAGMA foreign_keys=OFF to ON, or to the end, with whatever transactions are in it.
 * What is larger than a request may be comes in parts, so that a script of any size passes through.
 *
 *     outside -- BEGIN --> in a transaction -- COMMIT, END: one request; ROLLBACK: none --> outside
 */
export class SqlScript {
  readonly #onNote: (note: string) => void;
  /** Of the request that is open. */
  #collected: string[] | null = null;
  /** Where they end. */
  #lines: number[] = [];
  #line = 0;
  #bytes = 0;
  /** True once a part of it is on its way. */
  #isLong = false;
  /** Where in `#collected` the transaction begins that is open. */
  #begunAt: number | null = null;
  #areKeysOff = false;
  /** Other PRAGMAs that hold, by their names: no request knows what was said in another. */
  readonly #held = new Map<string, string>();
  /** Of `#collected`, what is there for `#held`. */
  #repeated = 0;
  /** True while nothing has come behind them. */
  #areHeldInVain = false;
  #hasNotedStatistics = false;

  /** `onNote` is told what is passed over. */
  constructor(onNote: (note: string) => void) {
    this.#onNote = onNote;
  }

  /** What ends the request that is collected; null if there is none. */
  get awaited(): string | null {
    if (this.#begunAt !== null) return "COMMIT";
    return this.#areKeysOff ? "PRAGMA foreign_keys=ON" : null;
  }

  /**
   * The request, or part of one, that this statement completes; null if there is none yet. Throws `transaction-control` and `pragma`. `line`: on
   * which it ends.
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
        // ROLLBACK TO is of a savepoint, which the node refuses.
        if (shape.tokens.findIndex((at) => shape.tokens.text(at).toUpperCase() === "TO") >= 0)
          return this.#add(sql);
        if (this.#isLong) throw rolledBack();
        this.#undoFrom(this.#endTransaction(shape.verb));
        this.#onNote("ROLLBACK: the transaction was not applied.");
        return this.#areKeysOff ? null : this.#close();
      case "PRAGMA":
        return this.#takePragma(sql, shape);
      default:
        return isOfStatistics(sql) ? this.#passOver() : this.#add(sql);
    }
  }

  /** To be called after the last statement: what is still to be carried out. Throws `transaction-control` if a transaction is open. */
  end(): SqlRequest | null {
    if (this.#begunAt !== null)
      throw misplaced("The input ended without COMMIT. The open transaction was not applied.");
    const left = this.#collected ?? (this.#areHeldInVain ? [...this.#held.values()] : []);
    const rest = this.#close();
    if (rest?.part !== undefined) return rest;
    // Nothing came behind these PRAGMAs, and no other script will know of them: the node refuses that, and says why.
    const isInVain = left.length > 0 && left.every((sql) => switchOf(sql) !== null);
    return isInVain ? { statements: left, isTransaction: true } : rest;
  }

  /** Nothing of what waits is carried out. */
  forget(): void {
    this.#begunAt = null;
    this.#reset();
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
      return this.#begunAt === null ? this.#switchKeys(sql, found) : this.#add(sql);
    if (found.isUsual) this.#held.delete(found.name);
    else this.#held.set(found.name, sql);
    this.#areHeldInVain = true;
    return this.#collected === null ? null : this.#add(sql);
  }

  #switchKeys(sql: string, { isOn }: ScopedPragma): SqlRequest | null {
    if (isOn && !this.#areKeysOff) return null;
    this.#open();
    if (isOn) {
      this.#collect(sql);
      return this.#close();
    }
    this.#areKeysOff = true;
    return this.#add(sql);
  }

  #passOver(): null {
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
    this.#areHeldInVain = false;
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
    const check = checkStatement(sql);
    if (this.#held.size === 0 || (check.ok && check.isReadOnly))
      return { statements: [sql], isTransaction: false };
    this.#open().push(sql);
    return this.#close() as SqlRequest;
  }

  /** Where in `#collected` it has begun. */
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
    const isJoined = all.length > STATEMENTS_MAX;
    const statements = isJoined ? joinInserts(all) : all;
    const isLong = this.#isLong || statements.length > STATEMENTS_MAX || this.#bytes > REQUEST_BYTES_MAX;
    const request = isLong
      ? this.#takePart("last")
      : {
          ...{ statements, isTransaction: true },
          ...(this.#repeated > 0 && { repeated: this.#repeated }),
          ...(isJoined && { isJoined: true as const }),
        };
    this.#reset();
    // It holds to the end of a transaction.
    this.#held.delete("defer_foreign_keys");
    return !isLong && statements.every(isFrame) ? null : request;
  }

  #reset(): void {
    this.#collected = null;
    this.#lines = [];
    this.#bytes = 0;
    this.#repeated = 0;
    this.#isLong = false;
    this.#areKeysOff = false;
  }
}

/** True for what does nothing by itself: it stands around statements, or changes how they are carried out. */
export function isFrame(sql: string): boolean {
  return switchOf(sql) !== null || FRAME.includes(readSqlShape(sql, 2).verb);
}

function rolledBack(): TrivetError {
  return misplaced(
    "The transaction ended with ROLLBACK and was not applied. `sqlite3 .dump` writes ROLLBACK if the database is corrupt: try `.recover` instead.",
  );
}

function misplaced(message: string): TrivetError {
  return new TrivetError("transaction-control", message);
}
