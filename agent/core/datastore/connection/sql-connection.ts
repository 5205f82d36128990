import { errorTraits, parseErrorCode } from "../../../platform/errors.ts";
import { count } from "../../../platform/text/count.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import type { ParseQueue } from "../../replica/parse-queue.ts";
import type { Ticket } from "../../replica/transaction-request.ts";
import { QUERY_RESULT_LIMITS, STATEMENTS_MAX } from "../../store/data/limits.ts";
import { rowBytes } from "../../store/data/result-budget.ts";
import { errorResult } from "../../store/data/statement-error.ts";
import {
  type CommandResult,
  NOTHING_CHANGED,
  type SessionGuard,
  type SqlStatement,
  type StatementResult,
} from "../../store/data/types.ts";
import { describeSql } from "../../store/sql/describe-sql.ts";
import { formatStatements } from "../../store/sql/parse-statements.ts";
import {
  isOnByDefault,
  parseScopedPragma,
  readPragmaQuery,
  singleRow,
} from "../../store/sql/pragma-check.ts";
import { joinResults, splitString } from "../../store/sql/split-strings.ts";
import { checkStatement } from "../../store/sql/sql-check.ts";
import { quoteName } from "../../store/sql/sql-tokens.ts";
import {
  type Control,
  isWrite,
  type SavepointControl,
  savepointSql,
} from "../../store/sql/transaction-sql.ts";
import type { ReadLevel, SqlService } from "../sql-service.ts";
import { changeColumn, parseColumnChange } from "./change-column.ts";
import { CommitGroup } from "./commit-group.ts";
import {
  type ConnectionState,
  type Counters,
  NEW_CONNECTION,
  type TransactionState,
} from "./connection-state.ts";
import { countAfter, mayReadRowid, restoreColumnNames, withCounters } from "./counters.ts";
import { findWholeTransaction, type Piece, takeWhile, toPiece, type WholeTransaction } from "./piece.ts";

interface SqlConnectionOptions {
  readonly sql: SqlService;
  readonly parseQueue: ParseQueue;
  /** See `TransactionRequest`. */
  readonly client: string;
  /** True if the client is known to have no right to write. */
  readonly isReader: boolean;
  readonly createKey: () => string;
  /** Throws unless the client may write. */
  readonly admitWrite: () => void;
  readonly queryTimeoutMs: number;
  readonly writeTimeoutMs: number;
  /** The timeout of a migration, and of a transaction's wait for its turn. */
  readonly longTimeoutMs: number;
  /** For reads outside a transaction. The default is `linearizable`. */
  readonly level?: ReadLevel;
  /** Makes the same call safe to repeat. Each write outside a transaction uses the next sequence number, starting with this one. */
  readonly session?: SessionGuard | null;
  /** Aborts when the client has gone. That cancels its queries outside a transaction. */
  readonly signal?: AbortSignal;
}

/** A batch may have a few statements around those of its transaction. */
export const RUN_STATEMENTS_MAX = STATEMENTS_MAX + 8;
const SAVEPOINTS_MAX = 100;
/** A rollback only hurries things up, because the leader also ends a transaction that it hears nothing of. */
const ROLLBACK_TIMEOUT_MS = 2_000;

/**
 * Gives a client what a connection to SQLite has: BEGIN, COMMIT, ROLLBACK, savepoints, and PRAGMAs that stay in effect. Statements outside a
 * transaction are plain reads and writes. A connection can continue on any node, given its `state`. It serves one call at a time.
 */
export class SqlConnection {
  readonly #options: SqlConnectionOptions;
  /** The size of the rows that this object has returned, which the caller holds until it responds. */
  #resultBytes = 0;
  /** The number of writes that this object has sent outside a transaction. */
  #writes = 0;
  #pragmas: readonly string[];
  #transaction: TransactionState | null;
  #counters: Counters | undefined;
  #hasFailedCommit: boolean;

  constructor(options: SqlConnectionOptions, state: ConnectionState = NEW_CONNECTION) {
    this.#options = options;
    this.#pragmas = [...new Set(state.pragmas)];
    this.#transaction = state.transaction && { ...state.transaction };
    this.#counters = state.counters;
    this.#hasFailedCommit = state.hasFailedCommit === true;
  }

  get state(): ConnectionState {
    return {
      pragmas: this.#pragmas,
      transaction: this.#transaction && { ...this.#transaction },
      counters: this.#counters,
      hasFailedCommit: this.#hasFailedCommit,
    };
  }

  /**
   * Runs strings of SQL in order until a statement fails, and resolves with a result for each string that has run. Errors are results, too,
   * and have the codes of `SqlService`. Outside a transaction, the statements before an error stay applied, but see `CommitGroup`.
   */
  async run(strings: readonly SqlStatement[]): Promise<CommandResult> {
    await this.#options.parseQueue.wait(strings);
    const split = strings.map(splitString);
    if (split.flat().length > RUN_STATEMENTS_MAX) return asResults(tooManyStatements());
    const pieces = split.flat().map(toPiece);
    const results: StatementResult[] = [];
    for (
      let next = pieces[0];
      next !== undefined && results.at(-1)?.kind !== "error";
      next = pieces[results.length]
    ) {
      for (const result of await this.#runSome(next, pieces, results.length).catch(asResults)) {
        const { check } = pieces[results.length] ?? next;
        this.#counters = countAfter(this.#counters, check, result);
        this.#resultBytes += rowBytes(result);
        results.push(restoreColumnNames(result));
      }
    }
    return joinResults(split, results);
  }

  /** Resolves with the columns that a statement would return, as a result without rows, or with the error that compiling it gives. */
  async describe(sql: string): Promise<StatementResult> {
    await this.#options.parseQueue.wait([{ sql }]);
    const check = checkStatement(sql);
    // A statement that is refused gets its error when it runs.
    if (!check.ok || parseScopedPragma(sql) !== null || parseColumnChange(sql) !== null)
      return NOTHING_CHANGED;
    if (check.result !== null) return check.result;
    const [result = NOTHING_CHANGED] = await this.run([{ sql: describeSql(sql), parameters: [] }]);
    return result;
  }

  /** Rolls back the open transaction, if there is one. */
  close(): void {
    const ticket = this.#transaction?.ticket ?? null;
    this.#transaction = null;
    if (ticket !== null) this.#release(ticket);
  }

  /** Runs `first`, which is at index `from`, with as many of the following pieces as can share a request. Returns at least one result. */
  async #runSome(first: Piece, pieces: readonly Piece[], from: number): Promise<CommandResult> {
    const transaction = this.#transaction;
    const followsFailedCommit = this.#hasFailedCommit;
    this.#hasFailedCommit = false;
    // A failed COMMIT has ended its transaction. Drivers then roll back, and a second error would hide the first.
    if (followsFailedCommit && first.control?.kind === "rollback") return [NOTHING_CHANGED];
    const isBegin = first.control?.kind === "begin";
    const whole = isBegin && this.#isFresh ? findWholeTransaction(pieces, from) : null;
    const committed = whole && (await this.#runWhole(whole));
    if (committed !== null) return committed;
    if (first.control !== null) return [await this.#control(first.control)];
    const local = this.#runLocally(first);
    if (local !== null) return [local];
    if (this.#resultBytes > QUERY_RESULT_LIMITS.bytes) throw tooManyResults();
    if (mayReadRowid(first.statement)) await this.#settleRowid();
    const change = parseColumnChange(first.statement.sql);
    if (change !== null) return [await changeColumn(this, change)];
    if (transaction !== null) return this.#runWithin(transaction, takeWhile(pieces, from, mayShareStep));
    if (!isWrite(first.check)) return this.#query([first], this.#options.level);
    const group = new CommitGroup(first.statement.sql, this.#pragmas.includes("foreign_keys"));
    const grouped = takeWhile(pieces, from, ({ statement }) => group.add(statement.sql));
    const lastWrite = grouped.findLastIndex(({ check }) => isWrite(check));
    return this.#write(grouped.slice(0, lastWrite + 1), group);
  }

  /** True if the connection is like the one with which the store begins each request. */
  get #isFresh(): boolean {
    return this.#transaction === null && this.#pragmas.length === 0 && this.#counters === undefined;
  }

  /**
   * A transaction that arrives whole needs no lock across round trips. It goes as one query, or as one plain write, which can share a log entry.
   * Resolves with the results from its BEGIN on. Resolves with null if it has changed nothing and must run step by step: a failed statement
   * leaves a transaction open, and each step may return as much as a whole request.
   */
  async #runWhole({ body, writes }: WholeTransaction): Promise<CommandResult | null> {
    try {
      const results = await (writes ? this.#commitWhole(body) : this.#query(body));
      return results.some(({ kind }) => kind === "error")
        ? null
        : [NOTHING_CHANGED, ...results, NOTHING_CHANGED];
    } catch (error) {
      if (!isTrivetError(error)) throw error;
      const { outcome } = errorTraits(error.code);
      // An expensive write would only hold up the others a second time.
      if (outcome === "refused" && error.code !== "too-expensive") return null;
      if (writes && outcome === "unknown") this.#hasFailedCommit = true;
      else this.#begin({ isReadOnly: false, isImplicit: false }).failure = error.message;
      return [NOTHING_CHANGED, ...asResults(withFollowers(error, writes ? body.length : 0))];
    }
  }

  #commitWhole(body: readonly Piece[]): Promise<CommandResult> {
    const { sql, admitWrite, longTimeoutMs: timeoutMs } = this.#options;
    admitWrite();
    return sql.execute(this.#statementsOf(body, false), {
      transaction: true,
      mustFitSession: true,
      timeoutMs,
    });
  }

  /** Finds out whether the last rowid is 0. See `Counters.doubtfulTable`. */
  async #settleRowid(): Promise<void> {
    if (this.#counters?.doubtfulTable === undefined) return;
    const { doubtfulTable, lastInsertId, changes } = this.#counters;
    const sql = `SELECT 1 FROM ${quoteName(doubtfulTable)} WHERE _rowid_ = 0`;
    const [result] = await this.run([{ sql, parameters: [] }]);
    // SQLite's own error means that the table has no rowids.
    if (result?.kind === "error" && result.code !== "sql-error")
      throw new TrivetError(parseErrorCode(result.code), result.message);
    const isZero = result?.kind === "rows" && result.values.length > 0;
    this.#counters = { lastInsertId: isZero ? 0 : lastInsertId, changes };
  }

  /** Returns the result of a statement that needs no database, or null for any other. */
  #runLocally(piece: Piece): StatementResult | null {
    const { sql } = piece.statement;
    if (this.#transaction !== null) return isIgnoredInTransaction(piece) ? NOTHING_CHANGED : null;
    if (isEmpty(piece)) return NOTHING_CHANGED;
    if (!piece.check.ok) return null;
    if (this.#holdPragma(sql)) return NOTHING_CHANGED;
    const asked = this.#pragmas.find((name) => name === readPragmaQuery(sql));
    return asked === undefined ? null : singleRow({ [asked]: Number(!isOnByDefault(asked)) });
  }

  /** Commits statements as one write. If one fails outside a migration, commits those before it, and returns only their results. */
  async #write(pieces: readonly Piece[], group: CommitGroup): Promise<CommandResult> {
    const results = await this.#execute(pieces).catch((error: unknown) => {
      throw withFollowers(error, pieces.length - 1);
    });
    const failedAt = results.findIndex(({ kind }) => kind === "error");
    const failure = results[failedAt];
    if (failure?.kind !== "error") {
      for (const { statement } of pieces) this.#holdPragma(statement.sql);
      this.#endDeferral();
      return results;
    }
    if (failedAt === 0) return [failure];
    if (!group.isMigration) return this.#write(pieces.slice(0, failedAt), group);
    const which = `Statement ${failedAt + 1} of ${pieces.length} that commit together`;
    return [{ ...failure, message: `${which} failed, so all were rolled back: ${failure.message}` }];
  }

  async #execute(pieces: readonly Piece[]): Promise<CommandResult> {
    const { sql, admitWrite, session } = this.#options;
    admitWrite();
    const prefix = this.#heldPragmas;
    const statements = [...prefix, ...this.#statementsOf(pieces, false)];
    const results = await sql.execute(statements, {
      transaction: statements.length > 1,
      session: session ? { id: session.id, sequence: session.sequence + this.#writes++ } : null,
      timeoutMs: this.#timeoutMs(pieces.some(changesSchema)),
    });
    return withoutPrefix(results, prefix);
  }

  async #query(pieces: readonly Piece[], level: ReadLevel = "linearizable"): Promise<CommandResult> {
    const { sql, queryTimeoutMs: timeoutMs, signal } = this.#options;
    const json = formatStatements(this.#statementsOf(pieces, false));
    try {
      return (await sql.query({ json, format: null }, { level, timeoutMs, signal })) as CommandResult;
    } catch (cause) {
      // The code `timeout` would say that something may have been written.
      throw isTrivetError(cause, "timeout")
        ? new TrivetError("query-timeout", cause.message, { cause })
        : cause;
    }
  }

  async #runWithin(transaction: TransactionState, group: readonly Piece[]): Promise<CommandResult> {
    const statements = this.#statementsOf(group, transaction.hasWritten);
    if (group.some(({ check }) => isWrite(check))) {
      if (transaction.isReadOnly) throw new TrivetError("read-only", "A read-only transaction cannot write.");
      this.#options.admitWrite();
      transaction.hasWritten = true;
    }
    transaction.isMigration ||= group.some(changesSchema);
    const results = await this.#step(transaction, statements);
    // As in SQLite, these PRAGMAs outlast the transaction.
    for (const { statement } of group.slice(0, results.length)) this.#holdPragma(statement.sql);
    return results;
  }

  /** Returns the statements as the store must run them. `hasWritten` is true if a write precedes them in their transaction. */
  #statementsOf(pieces: readonly Piece[], hasWritten: boolean): readonly SqlStatement[] {
    const firstWrite = pieces.findIndex(({ check }) => isWrite(check));
    return pieces.map(({ statement, check }, nth) => {
      const followsWrite = hasWritten || (firstWrite >= 0 && nth > firstWrite);
      return withCounters(statement, check, this.#counters, followsWrite);
    });
  }

  /** Runs statements at the leader. */
  async #step(transaction: TransactionState, given: readonly SqlStatement[]): Promise<CommandResult> {
    const { sql, client, isReader, createKey, queryTimeoutMs } = this.#options;
    const { ticket, failure } = transaction;
    if (failure !== null) throw new TrivetError("transaction-aborted", failure);
    const prefix = ticket === null ? this.#heldPragmas : [];
    const statements = [...prefix, ...given];
    const isReadOnly = isReader || transaction.isReadOnly;
    const timeoutMs = isReadOnly
      ? queryTimeoutMs
      : this.#timeoutMs(ticket === null || transaction.isMigration);
    try {
      const response = await sql.transact(
        ticket === null
          ? { kind: "begin", key: createKey(), client, isReadOnly, statements }
          : { kind: "run", key: createKey(), ticket, statements },
        { timeoutMs },
      );
      transaction.ticket = response.ticket;
      return withoutPrefix(response.results, prefix);
    } catch (cause) {
      if (!isTrivetError(cause)) throw cause;
      if (ticket !== null) this.#release(ticket);
      // Nothing is written before the commit, so the outcome of a lost request is not in doubt.
      const error = cause.code === "timeout" || cause.code === "outcome-unknown" ? noResponse(cause) : cause;
      transaction.failure = error.message;
      throw error;
    }
  }

  async #control(control: Control): Promise<StatementResult> {
    switch (control.kind) {
      case "begin":
        if (this.#transaction !== null) throw sqlError("cannot start a transaction within a transaction");
        this.#begin({ isReadOnly: control.isReadOnly, isImplicit: false });
        return NOTHING_CHANGED;
      case "commit":
        return this.#commit();
      case "rollback":
        if (this.#transaction === null) throw sqlError("cannot rollback - no transaction is active");
        this.close();
        this.#endDeferral();
        return NOTHING_CHANGED;
      default:
        return this.#savepoint(control);
    }
  }

  #begin(how: Pick<TransactionState, "isReadOnly" | "isImplicit">): TransactionState {
    this.#transaction = {
      ...how,
      ticket: null,
      savepoints: [],
      hasWritten: false,
      isMigration: false,
      failure: null,
    };
    return this.#transaction;
  }

  /** Ends the transaction, also if the commit fails. */
  async #commit(): Promise<StatementResult> {
    if (this.#transaction === null) throw sqlError("cannot commit - no transaction is active");
    const [result = NOTHING_CHANGED] = await this.#sendCommit(this.#transaction).catch(asResults);
    this.#hasFailedCommit = result.kind === "error" && this.#transaction === null;
    return result;
  }

  async #sendCommit({ ticket, hasWritten, isMigration, failure }: TransactionState): Promise<CommandResult> {
    this.#endDeferral();
    if (failure !== null || ticket === null || !hasWritten) {
      this.close();
      return [failure === null ? NOTHING_CHANGED : errorResult("transaction-aborted", failure)];
    }
    this.#options.admitWrite();
    this.#transaction = null;
    const request = { kind: "commit", ticket, session: null } as const;
    const { results } = await this.#options.sql.transact(request, {
      timeoutMs: this.#timeoutMs(isMigration),
    });
    return results;
  }

  async #savepoint({ kind, name }: SavepointControl): Promise<StatementResult> {
    const open = this.#transaction?.savepoints ?? [];
    const depth = kind === "SAVEPOINT" ? open.length : open.lastIndexOf(name);
    if (depth < 0) throw sqlError(`no such savepoint: ${name}`);
    if (depth >= SAVEPOINTS_MAX)
      throw sqlError(`savepoints are nested deeper than the limit of ${SAVEPOINTS_MAX}`);
    const transaction = this.#transaction ?? this.#begin({ isReadOnly: false, isImplicit: true });
    if (kind === "RELEASE" && depth === 0 && transaction.isImplicit) return this.#commit();
    const [result = NOTHING_CHANGED] = await this.#step(transaction, [
      { sql: savepointSql(kind, depth), parameters: [] },
    ]);
    transaction.savepoints = [...open.slice(0, depth), ...(kind === "RELEASE" ? [] : [name])];
    return result;
  }

  #release(ticket: Ticket): void {
    this.#options.sql
      .transact({ kind: "rollback", ticket }, { timeoutMs: ROLLBACK_TIMEOUT_MS })
      .catch(() => undefined);
  }

  get #heldPragmas(): readonly SqlStatement[] {
    return this.#pragmas.map((name) => ({
      sql: `PRAGMA ${name} = ${Number(!isOnByDefault(name))}`,
      parameters: [],
    }));
  }

  /** If `sql` sets a scoped PRAGMA, remembers that and returns true. */
  #holdPragma(sql: string): boolean {
    const set = parseScopedPragma(sql);
    if (set === null) return false;
    const others = this.#pragmas.filter((name) => name !== set.name);
    this.#pragmas = set.isDefault ? others : [...others, set.name];
    return true;
  }

  /** As in SQLite, this PRAGMA lasts for one transaction. */
  #endDeferral(): void {
    this.#holdPragma("PRAGMA defer_foreign_keys = 0");
  }

  #timeoutMs(isLong: boolean): number {
    return isLong ? this.#options.longTimeoutMs : this.#options.writeTimeoutMs;
  }
}

function mayShareStep(piece: Piece): boolean {
  const isOwn = piece.control !== null || parseColumnChange(piece.statement.sql) !== null;
  return !isOwn && !isIgnoredInTransaction(piece) && !mayReadRowid(piece.statement);
}

/** Drops the results of the PRAGMAs that were sent first, unless one of those has failed. */
function withoutPrefix(results: CommandResult, prefix: readonly SqlStatement[]): CommandResult {
  return results.slice(Math.min(prefix.length, results.length - 1));
}

/** A client takes the statements after an error for skipped, but those of the same write share its unknown outcome. */
function withFollowers(error: unknown, followers: number): unknown {
  if (followers === 0 || !isTrivetError(error) || errorTraits(error.code).outcome !== "unknown") return error;
  const message = `${error.message} The same holds for the next ${count(followers, "statement")}.`;
  return new TrivetError(error.code, message, { cause: error });
}

function isEmpty({ check }: Piece): boolean {
  return !check.ok && check.code === "empty-statement";
}

/** SQLite ignores a change of `foreign_keys` inside a transaction, and migration tools rely on that. */
function isIgnoredInTransaction(piece: Piece): boolean {
  return isEmpty(piece) || parseScopedPragma(piece.statement.sql)?.name === "foreign_keys";
}

function changesSchema({ check }: Piece): boolean {
  return check.ok && isWrite(check) && check.traits.mayChangeSchema;
}

function asResults(error: unknown): CommandResult {
  if (!isTrivetError(error)) throw error;
  return [errorResult(error.code, error.message)];
}

function tooManyStatements(): TrivetError {
  return new TrivetError(
    "too-large",
    `The request exceeds the limit of ${STATEMENTS_MAX} statements. Send several requests.`,
  );
}

function tooManyResults(): TrivetError {
  return new TrivetError(
    "result-too-large",
    `The statement did not run, because the request's results already exceed the limit of ${QUERY_RESULT_LIMITS.bytes} bytes. Send several requests.`,
  );
}

function sqlError(message: string): TrivetError {
  return new TrivetError("sql-error", message);
}

function noResponse(cause: TrivetError): TrivetError {
  const message = "The transaction was rolled back, because the leader did not respond in time. Try again.";
  return new TrivetError("transaction-aborted", message, { cause });
}
