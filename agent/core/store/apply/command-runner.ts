import { randomBytes } from "node:crypto";
import { invariant } from "../../../platform/invariant.ts";
import { COMMAND_RESULT_LIMITS } from "../data/limits.ts";
import { ResultBudget } from "../data/result-budget.ts";
import { ResultsDigest } from "../data/results-digest.ts";
import { errorResult, orError, StatementError, toErrorResult } from "../data/statement-error.ts";
import {
  type CommandResult,
  NOTHING_CHANGED,
  type SqlStatement,
  type SqlWrite,
  type Stamp,
  type StatementResult,
  type Transcript,
} from "../data/types.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import { createSeededEntropy, type Entropy, registerRandomFunctions } from "../engine/random-functions.ts";
import { atTime } from "../engine/sqlite-wasm.ts";
import { hasScopedPragma, parseScopedPragma } from "../sql/pragma-check.ts";
import { changesSchema, readSqlShape, readVerb } from "../sql/sql-shape.ts";
import type { Capture } from "../stream/capture.ts";
import type { KnownResult } from "../worker-protocol.ts";
import { OpenTransaction } from "./open-transaction.ts";
import { PragmaScope } from "./pragma-scope.ts";
import { refusePublished } from "./published-tables.ts";
import { type RanStatement, runStatement } from "./run-statement.ts";

/**
 * A statement failed, and SQLite rolled back the whole shared transaction instead of only that statement. Statement journals (see
 * `StatementCache`) almost always prevent this. One exception is `INSERT ... SELECT ... LIMIT ?` into an AUTOINCREMENT table that is out of
 * rowids. The dry run keeps such writes out of the log: only plain INSERTs skip the dry run, and those never cause this error.
 */
export class TransactionLostError extends Error {
  override readonly name = "TransactionLostError";
  readonly known: Omit<KnownResult, "index">;

  constructor(known: Omit<KnownResult, "index">) {
    super("SQLite rolled back the transaction automatically");
    this.known = known;
  }
}

export type Stamped = <T>(run: () => T) => T;

export type RunWrite = (write: SqlWrite, nth: number) => CommandResult;

/** Runs the statement at index `at` of a write. If `isEnd`, it is the last of its transaction, so deferred foreign keys are checked. */
type RunStatement = (statement: SqlStatement, at: number, isEnd: boolean) => StatementResult;

/** The number of bytes that SQLite draws from its generator for one random rowid. */
const RANDOM_ROWID_BYTES = 8;
const OTHER_RESULTS = errorResult(
  "transaction-aborted",
  "The transaction was rolled back, because the time zone or the captured tables changed while it was open. Try again.",
);
const MAY_DEFINE = /create|drop|alter/i;
export const SCHEMA_VERSION = "PRAGMA schema_version";

/**
 * Executes SQL deterministically. Each write runs with its batch's time and random seed and with a reset connection, so the results and the
 * data do not depend on the node's history.
 */
export class CommandRunner {
  /** If set, it is called before each statement of a write. */
  onStatement: ((sql: string) => void) | null = null;
  readonly #file: DatabaseFile;
  readonly #capture: Capture;
  /** The source of randomness for SQL functions. Writes use their batch's seed. Queries are not replicated, so they use the operating system. */
  #entropy: Entropy = randomBytes;
  #hasChangedSchema = false;
  /** SQLite's schema version as of the last reload. If null, every CREATE and DROP counts as a schema change. */
  #schemaVersion: number | null;

  constructor(file: DatabaseFile, capture: Capture) {
    this.#file = file;
    this.#capture = capture;
    registerRandomFunctions(file.connection, (length) => this.#entropy(length));
    this.#schemaVersion = file.readNumber(SCHEMA_VERSION);
  }

  /**
   * Begins a batch, and returns the function that runs its `nth` write in the file's open transaction. That function returns one result
   * per statement. A failed `transaction` is rolled back, and its results end with the error. The function throws `TransactionLostError`,
   * and errors that are local to this node, such as a bad disk.
   *
   * `known` has the results of statements that threw `TransactionLostError` earlier, which are not run again.
   */
  begin(batch: Stamp, known: readonly KnownResult[] = []): RunWrite {
    const inBatch = this.stamped(batch);
    const runWrite = (write: SqlWrite, nth: number): CommandResult => {
      const budget = new ResultBudget(COMMAND_RESULT_LIMITS);
      return this.#runAll(write, (statement, at, isEnd) => {
        const found = known.find((each) => each.write === nth && each.statement === at);
        const result = found?.result ?? this.#tryStatement(statement, budget, isEnd);
        return this.#requireTransaction({ write: nth, statement: at, result });
      });
    };
    return (write, nth) => {
      const { statements, transcript } = write;
      return (transcript ? this.stamped(transcript) : inBatch)(() => {
        this.resetConnection();
        const results = transcript ? [this.#repeat(statements, transcript)] : runWrite(write, nth);
        this.#capture.endCommand(Date.now());
        return results;
      });
    };
  }

  /** Returns a function that runs SQL with the time and the seed of `stamp`. Each of its calls continues the random numbers of the last. */
  stamped({ timeMs, seed }: Stamp): Stamped {
    const entropy = createSeededEntropy(seed);
    return (run) => {
      this.#entropy = entropy;
      try {
        return atTime(timeMs, run);
      } finally {
        this.#entropy = randomBytes;
      }
    };
  }

  /** Begins an interactive transaction within the file's open transaction. Its statements throw like the function that `begin` returns. */
  open(): OpenTransaction {
    return new OpenTransaction(this.#file, {
      hasChangedSchema: () => this.#hasChangedSchema,
      run: (statement) => {
        const result = this.#tryStatement(statement, new ResultBudget(COMMAND_RESULT_LIMITS), false);
        return this.#requireTransaction({ write: 0, statement: 0, result });
      },
    });
  }

  /** Resets last_insert_rowid() and changes() to 0, as on a freshly started node. */
  resetConnection(): void {
    this.#file.internals.resetCounters(this.#file.connection, 0n);
  }

  /**
   * True if a virtual table is part of the open transaction. The test is to open a savepoint, which makes every full-text table in the
   * transaction flush its buffer with an internal INSERT. That INSERT shows up in changes(), even if the buffer was empty.
   */
  hasVirtualTableOpen(): boolean {
    if (!this.#file.connection.inTransaction) return false;
    this.resetConnection();
    this.#file.run("SAVEPOINT probe");
    const { changes } = this.#file.connection;
    this.#file.run("RELEASE probe");
    return changes > 0;
  }

  /** True if a command since `reloadSchema` may have changed the schema or the planner's statistics. */
  get hasChangedSchema(): boolean {
    return this.#hasChangedSchema;
  }

  /** Records a schema change that was made outside this runner. */
  noteSchemaChange(): void {
    this.#hasChangedSchema = true;
    this.#file.statements.clear();
  }

  /**
   * Rereads the schema and the planner's statistics, as a restarted node would. Otherwise, after ANALYZE or a schema change, this node
   * could choose another plan and return rows in another order. Call this outside a transaction, when no full-text writes are buffered.
   */
  reloadSchema(): void {
    this.#file.connection.run("PRAGMA writable_schema = RESET");
    this.#file.statements.clear();
    this.#hasChangedSchema = false;
    this.#schemaVersion = this.#file.readNumber(SCHEMA_VERSION);
  }

  /** Repeats an interactive transaction, and returns the result of its COMMIT. */
  #repeat(statements: readonly SqlStatement[], { digest }: Transcript): StatementResult {
    const transaction = this.open();
    const results = new ResultsDigest();
    for (const statement of statements) results.add(transaction.run(statement));
    const result =
      Buffer.compare(results.value, digest) === 0
        ? orError(NOTHING_CHANGED, () => {
            transaction.prepare();
            this.#requireForeignKeys();
          })
        : OTHER_RESULTS;
    transaction.end({ isKept: result.kind !== "error" });
    return result;
  }

  /** Returns a statement's result. Throws if the statement has ended SQLite's transaction. */
  #requireTransaction(known: Omit<KnownResult, "index">): StatementResult {
    if (this.#file.connection.inTransaction) return known.result;
    invariant(known.result.kind === "error", "a statement has committed what is not its own");
    throw new TransactionLostError(known);
  }

  #runAll(write: SqlWrite, run: RunStatement): CommandResult {
    const { statements } = write;
    if (hasScopedPragma(write)) return this.#runWithScopedPragmas(statements, run);
    if (write.transaction) return this.#runTransaction(statements, run);
    return statements.map((statement, at) => this.#runAlone(statement, at, run));
  }

  #runAlone(statement: SqlStatement, at: number, run: RunStatement): StatementResult {
    this.#file.run("SAVEPOINT statement");
    const result = run(statement, at, true);
    if (result.kind === "error") this.#file.run("ROLLBACK TO statement");
    this.#file.run("RELEASE statement");
    return result;
  }

  /** Runs a transaction that contains scoped PRAGMAs. See `PragmaScope`. */
  #runWithScopedPragmas(statements: readonly SqlStatement[], run: RunStatement): CommandResult {
    // Count every CREATE and DROP as a schema change. `pragmas.end` depends on `#hasChangedSchema`, so all nodes must agree on that flag.
    this.#schemaVersion = null;
    const pragmas = new PragmaScope(this.#file);
    try {
      return this.#runTransaction(statements, (statement, at, isLast) => {
        const found = parseScopedPragma(statement.sql);
        const result =
          found === null ? run(statement, at, false) : orError(NOTHING_CHANGED, () => pragmas.apply(found));
        if (!isLast || result.kind === "error") return result;
        return orError(result, () => {
          pragmas.end(this.#hasChangedSchema);
          this.#requireForeignKeys();
        });
      });
    } finally {
      pragmas.release();
    }
  }

  #runTransaction(statements: readonly SqlStatement[], run: RunStatement): CommandResult {
    const results: StatementResult[] = [];
    this.#file.run("SAVEPOINT command");
    for (const [at, statement] of statements.entries()) {
      const result = run(statement, at, at === statements.length - 1);
      results.push(result);
      if (result.kind !== "error") continue;
      this.#file.run("ROLLBACK TO command");
      if (this.#hasChangedSchema) this.#file.statements.clear();
      break;
    }
    this.#file.run("RELEASE command");
    return results;
  }

  #tryStatement(statement: SqlStatement, budget: ResultBudget, isEnd: boolean): StatementResult {
    this.onStatement?.(statement.sql);
    const drawnBefore = this.#file.internals.drawnBytes();
    const rowidBefore = this.#file.connection.lastInsertRowid;
    try {
      const { result, verb } = this.#runFollowingSchema(statement, budget);
      this.#hasChangedSchema ||= changesSchema(verb) && !this.#isSchemaUnchanged(verb);
      this.#requireSameRowids(drawnBefore, rowidBefore);
      if (isEnd) this.#requireForeignKeys();
      return result;
    } catch (error) {
      return toErrorResult(error);
    }
  }

  #runFollowingSchema(statement: SqlStatement, budget: ResultBudget): RanStatement {
    const run = (): RanStatement => runStatement(this.#file, statement, budget);
    if (!MAY_DEFINE.test(statement.sql) || !MAY_DEFINE.test(readVerb(statement.sql).verb)) return run();
    const { verb, tokens } = readSqlShape(statement.sql);
    const altered = verb === "ALTER" ? tokens.text(tokens.isOperator(3, ".") ? 4 : 2) : null;
    if (verb !== "CREATE" && !statement.isInternal)
      refusePublished(this.#file, altered ?? tokens.text(tokens.length - 1));
    if (!this.#capture.isOn) return run();
    // Even a failed ALTER counts as a schema change, because `followSchema` drops the capture triggers and the rollback restores them.
    if (altered !== null) this.noteSchemaChange();
    return this.#capture.followSchema(Date.now(), altered, run);
  }

  /** True if IF [NOT] EXISTS made a CREATE or DROP a no-op. Many programs run these at startup, and each would force a slow reload. */
  #isSchemaUnchanged(verb: string): boolean {
    return (
      (verb === "CREATE" || verb === "DROP") && this.#file.readNumber(SCHEMA_VERSION) === this.#schemaVersion
    );
  }

  #requireSameRowids(drawnBefore: number, rowidBefore: bigint): void {
    if (this.#file.internals.drawnBytes() - drawnBefore < RANDOM_ROWID_BYTES) return;
    // The rollback will not reset last_insert_rowid(), which now holds the random rowid.
    this.#file.internals.resetCounters(this.#file.connection, rowidBefore);
    throw new StatementError(
      "rowid-exhausted",
      "The table contains the maximum rowid, 9223372036854775807, so SQLite would pick new rowids at random. Specify a rowid, or delete that row.",
    );
  }

  /** Checks deferred constraints for each write, because the shared SQLite transaction commits much later. */
  #requireForeignKeys(): void {
    if (this.#file.internals.deferredViolations(this.#file.connection) === 0) return;
    throw new StatementError("constraint", "FOREIGN KEY constraint failed");
  }
}
