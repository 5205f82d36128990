import type { ErrorCode } from "../../../platform/errors.ts";
import type { StatementResult } from "./types.ts";

/** The store itself rejected a statement, for a reason that is the same on every node. */
export class StatementError extends Error {
  override readonly name = "StatementError";
  readonly code: ErrorCode;

  constructor(code: ErrorCode, message: string) {
    super(message);
    this.code = code;
  }
}

/** An error result with a code that this release knows. `StatementResult` allows any string, so unknown codes survive re-encoding. */
export type ErrorResult = StatementResult & { readonly kind: "error"; readonly code: ErrorCode };

export function errorResult(code: ErrorCode, message: string): ErrorResult {
  return { kind: "error", code, message };
}

const BROKEN_INDEX = "A full-text index is inconsistent. Repair it with the FTS5 'rebuild' command.";

/** Converts a deterministic error to the statement's result. Rethrows an error that is local to this node or is a bug. */
export function toErrorResult(error: unknown): ErrorResult {
  if (error instanceof StatementError) return errorResult(error.code, error.message);
  if (error instanceof SqliteError && !error.isEnvironmental) {
    return errorResult(resultCodeName(error), error.isBrokenIndex ? BROKEN_INDEX : error.message);
  }
  throw error;
}

/** Runs `act` and returns `result`. If `act` throws a deterministic error, returns that error as the result. */
export function orError(result: StatementResult, act: () => void): StatementResult {
  try {
    act();
    return result;
  } catch (error) {
    return toErrorResult(error);
  }
}

/**
 * An error from SQLite. `resultCode` is the extended result code from sqlite3.h.
 * Two kinds must never be confused. An error that every replica gets (constraint, syntax, oversized value) is a result. An error that only
 * this node gets (disk, memory) must stop the store.
 */
export class SqliteError extends Error {
  override readonly name = "SqliteError";
  readonly resultCode: number;

  constructor(resultCode: number, message: string) {
    super(message);
    this.resultCode = resultCode;
  }

  get primaryCode(): number {
    return this.resultCode & 0xff;
  }

  /** True if the error comes from this node's environment rather than from the statement. */
  get isEnvironmental(): boolean {
    return !this.isBrokenIndex && !DETERMINISTIC_CODES.has(this.primaryCode);
  }

  /**
   * True if a full-text index is inconsistent. User SQL can cause this deterministically, for example with FTS5's `delete` of a row that
   * was never indexed. SQLite's message says how far the index was read, which is not deterministic, so `toErrorResult` replaces it.
   */
  get isBrokenIndex(): boolean {
    return this.resultCode === SQLITE_CORRUPT_VTAB;
  }

  /** True if reading or writing a file failed. */
  get isIoError(): boolean {
    return this.primaryCode === SQLITE_IOERR && this.resultCode !== SQLITE_IOERR_NOMEM;
  }

  /** True if the file is corrupt or is not a database. */
  get isDamage(): boolean {
    if (this.isBrokenIndex) return false;
    return this.primaryCode === SQLITE_CORRUPT || this.primaryCode === SQLITE_NOTADB;
  }
}

export const SQLITE_OK = 0;
export const SQLITE_ERROR = 1;
export const SQLITE_NOMEM = 7;
export const SQLITE_INTERRUPT = 9;
const SQLITE_IOERR = 10;
export const SQLITE_CORRUPT = 11;
export const SQLITE_FULL = 13;
export const SQLITE_TOOBIG = 18;
const SQLITE_CONSTRAINT = 19;
const SQLITE_MISMATCH = 20;
const SQLITE_RANGE = 25;
const SQLITE_NOTADB = 26;
export const SQLITE_ROW = 100;
export const SQLITE_DONE = 101;
/** Extended result codes. */
const SQLITE_CORRUPT_VTAB = 267;
const SQLITE_IOERR_NOMEM = 3082;

/**
 * The deterministic result codes. Any other code stops the store, which is the safe default. SQLITE_FULL is listed because
 * here it means that an AUTOINCREMENT table has run out of rowids: this build reports a full disk as SQLITE_IOERR.
 */
const DETERMINISTIC_CODES: ReadonlySet<number> = new Set([
  SQLITE_ERROR,
  SQLITE_FULL,
  SQLITE_TOOBIG,
  SQLITE_CONSTRAINT,
  SQLITE_MISMATCH,
  SQLITE_RANGE,
]);

/** Maps a deterministic error to its stable code in a `StatementResult`. */
function resultCodeName(error: SqliteError): ErrorCode {
  if (error.isBrokenIndex) return "broken-index";
  switch (error.primaryCode) {
    case SQLITE_CONSTRAINT:
      return "constraint";
    case SQLITE_TOOBIG:
      return "value-too-large";
    case SQLITE_FULL:
      return "rowid-exhausted";
    default:
      return "sql-error";
  }
}
