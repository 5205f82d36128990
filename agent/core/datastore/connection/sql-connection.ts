import { bool, list, nullable, oneOf, struct, text } from "../../../platform/encoding/codec.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import type { ParseQueue } from "../../replica/parse-queue.ts";
import { TICKET, type Ticket } from "../../replica/transaction-request.ts";
import { QUERY_RESULT_LIMITS, STATEMENTS_MAX } from "../../store/data/limits.ts";
import { rowBytes } from "../../store/data/result-budget.ts";
import { errorResult } from "../../store/data/statement-error.ts";
import {
  type CommandResult,
  NOTHING_CHANGED,
  type SqlStatement,
  type StatementResult,
} from "../../store/data/types.ts";
import { formatStatements } from "../../store/sql/parse-statements.ts";
import {
  isOnByDefault,
  parseScopedPragma,
  readPragmaQuery,
  SCOPED_PRAGMAS,
  singleRow,
} from "../../store/sql/pragma-check.ts";
import { joinResults, splitString } from "../../store/sql/split-strings.ts";
import { checkStatement, type SqlCheck } from "../../store/sql/sql-check.ts";
import {
  type Control,
  isWrite,
  parseControl,
  type SavepointControl,
  savepointSql,
} from "../../store/sql/transaction-sql.ts";
import type { SqlService } from "../sql-service.ts";

/** Everything that a connection remembers between requests. The client keeps it, and may forge it. So it holds no SQL and no rights. */
export interface ConnectionState {
  /** The scoped PRAGMAs that do not have their default value. */
  readonly pragmas: readonly string[];
  readonly transaction: TransactionState | null;
}

interface TransactionState {
  /** Null until the first statement. BEGIN alone does not reach the leader, and holds up nobody. */
  ticket: Ticket | null;
  readonly isReadOnly: boolean;
  /** True if it began with SAVEPOINT. Releasing that savepoint commits it. */
  readonly isImplicit: boolean;
  /** The names of the open savepoints, the outermost first. */
  savepoints: readonly string[];
  hasWritten: boolean;
  isMigration: boolean;
  /** Why it was rolled back, or null. Statements then fail until the client ends it, since they would otherwise commit one by one. */
  failure: string | null;
}

export const NEW_CONNECTION: ConnectionState = { pragmas: [], transaction: null };

export const CONNECTION_STATE = struct<ConnectionState>({
  pragmas: list(oneOf(SCOPED_PRAGMAS)),
  transaction: nullable(
    struct<TransactionState>({
      ticket: nullable(TICKET),
      isReadOnly: bool,
      isImplicit: bool,
      savepoints: list(text),
      hasWritten: bool,
      isMigration: bool,
      failure: nullable(text),
    }),
  ),
});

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
}

/** A single statement. */
interface Piece {
  readonly statement: SqlStatement;
  readonly check: SqlCheck;
  readonly control: Control | null;
  /** The position of the string that it came from. */
  readonly string: number;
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
  #pragmas: readonly string[];
  #transaction: TransactionState | null;

  constructor(options: SqlConnectionOptions, { pragmas, transaction }: ConnectionState = NEW_CONNECTION) {
    this.#options = options;
    this.#pragmas = [...new Set(pragmas)];
    this.#transaction = transaction && { ...transaction };
  }

  get state(): ConnectionState {
    return { pragmas: this.#pragmas, transaction: this.#transaction && { ...this.#transaction } };
  }

  /**
   * Runs strings of SQL in order until one fails, and resolves with a result for each that has run. Errors are results, too, and have the
   * codes of `SqlService`. If a string holds several statements outside a transaction, its writes are atomic.
   */
  async run(strings: readonly SqlStatement[]): Promise<CommandResult> {
    await this.#options.parseQueue.wait(strings);
    const split = strings.map(splitString);
    if (split.flat().length > RUN_STATEMENTS_MAX) return asResults(tooManyStatements());
    const pieces = split.flatMap((statements, string) =>
      statements.map((statement) => ({
        statement,
        string,
        check: checkStatement(statement.sql),
        control: parseControl(statement.sql),
      })),
    );
    const results: StatementResult[] = [];
    for (
      let next = pieces[0];
      next !== undefined && results.at(-1)?.kind !== "error";
      next = pieces[results.length]
    ) {
      const some = await this.#runSome(next, pieces, results.length).catch(asResults);
      for (const result of some) this.#resultBytes += rowBytes(result);
      results.push(...some);
    }
    return joinResults(split, results);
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
    if (first.control !== null) return [await this.#control(first.control)];
    const local = this.#runLocally(first);
    if (local !== null) return [local];
    if (this.#resultBytes > QUERY_RESULT_LIMITS.bytes) throw tooManyResults();
    let end = from + 1;
    const mayJoin = (piece: Piece | undefined): boolean =>
      piece?.control === null &&
      (transaction === null ? piece.string === first.string : !isIgnoredInTransaction(piece));
    while (mayJoin(pieces[end])) end++;
    const group = pieces.slice(from, end);
    return transaction === null ? this.#runAlone(group) : this.#runWithin(transaction, group);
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

  /** Outside a transaction, runs the statements up to the last write atomically. If there is no write, runs only the first query. */
  async #runAlone(group: readonly Piece[]): Promise<CommandResult> {
    const { sql, admitWrite } = this.#options;
    const lastWrite = group.findLastIndex(({ check }) => isWrite(check));
    if (lastWrite < 0) return this.#query(group.slice(0, 1));
    admitWrite();
    const writes = group.slice(0, lastWrite + 1);
    const statements = [...this.#heldPragmas, ...writes.map(({ statement }) => statement)];
    const timeoutMs = this.#timeoutMs(writes.some(changesSchema));
    const results = await sql.execute(statements, { transaction: statements.length > 1, timeoutMs });
    const error = results.find(({ kind }) => kind === "error");
    if (error !== undefined) return [error];
    const own = results.slice(this.#pragmas.length);
    for (const { statement } of writes) this.#holdPragma(statement.sql);
    this.#endDeferral();
    return own;
  }

  async #query(pieces: readonly Piece[]): Promise<CommandResult> {
    const { sql, queryTimeoutMs: timeoutMs } = this.#options;
    const json = formatStatements(pieces.map(({ statement }) => statement));
    try {
      return (await sql.query({ json, format: null }, { level: "linearizable", timeoutMs })) as CommandResult;
    } catch (cause) {
      // The code `timeout` would say that something may have been written.
      throw isTrivetError(cause, "timeout")
        ? new TrivetError("query-timeout", cause.message, { cause })
        : cause;
    }
  }

  async #runWithin(transaction: TransactionState, group: readonly Piece[]): Promise<CommandResult> {
    if (group.some(({ check }) => isWrite(check))) {
      if (transaction.isReadOnly) throw new TrivetError("read-only", "A read-only transaction cannot write.");
      this.#options.admitWrite();
      transaction.hasWritten = true;
    }
    transaction.isMigration ||= group.some(changesSchema);
    const results = await this.#step(
      transaction,
      group.map(({ statement }) => statement),
    );
    // As in SQLite, these PRAGMAs outlast the transaction.
    for (const { statement } of group.slice(0, results.length)) this.#holdPragma(statement.sql);
    return results;
  }

  /** Runs statements at the leader. */
  async #step(transaction: TransactionState, given: readonly SqlStatement[]): Promise<CommandResult> {
    const { sql, client, isReader, createKey } = this.#options;
    const { ticket, failure } = transaction;
    if (failure !== null) throw new TrivetError("transaction-aborted", failure);
    const prefix = ticket === null ? this.#heldPragmas : [];
    const statements = [...prefix, ...given];
    try {
      const response = await sql.transact(
        ticket === null
          ? {
              kind: "begin",
              key: createKey(),
              client,
              isReadOnly: isReader || transaction.isReadOnly,
              statements,
            }
          : { kind: "run", key: createKey(), ticket, statements },
        { timeoutMs: this.#timeoutMs(ticket === null || transaction.isMigration) },
      );
      transaction.ticket = response.ticket;
      return response.results.slice(Math.min(prefix.length, response.results.length - 1));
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
      // Unlike in SQLite, there need not be a transaction. Drivers roll back after a failed COMMIT, and a second error would hide the first.
      case "rollback":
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
    const { ticket, hasWritten, isMigration, failure } = this.#transaction;
    this.#endDeferral();
    if (failure !== null || ticket === null || !hasWritten) {
      this.close();
      return failure === null ? NOTHING_CHANGED : errorResult("transaction-aborted", failure);
    }
    this.#options.admitWrite();
    this.#transaction = null;
    const request = { kind: "commit", ticket, session: null } as const;
    const { results } = await this.#options.sql.transact(request, {
      timeoutMs: this.#timeoutMs(isMigration),
    });
    return results[0] ?? NOTHING_CHANGED;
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
