import { randomBytes } from "node:crypto";
import { invariant } from "../../../platform/invariant.ts";
import { COMMAND_RESULT_LIMITS } from "../data/limits.ts";
import { ResultBudget } from "../data/result-budget.ts";
import { StatementError, toErrorResult } from "../data/statement-error.ts";
import {
  type BatchCommand,
  type CommandResult,
  NOTHING_CHANGED,
  type SqlStatement,
  type SqlWrite,
  type StatementResult,
} from "../data/types.ts";
import { refuseDoubleQuotedText, requireParents } from "../engine/database-check.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import { createSeededEntropy, type Entropy, registerRandomFunctions } from "../engine/random-functions.ts";
import {
  hasScopedPragma,
  parseScopedPragma,
  SCOPED_PRAGMAS,
  type ScopedPragma,
} from "../sql/pragma-check.ts";
import { changesSchema, readSqlShape } from "../sql/sql-shape.ts";
import type { Capture } from "../stream/capture.ts";
import type { KnownResult } from "../worker-protocol.ts";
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

/** Runs `act` and returns `result`. If `act` throws a deterministic error, returns that error as the result. */
function orError(result: StatementResult, act: () => void): StatementResult {
  try {
    act();
    return result;
  } catch (error) {
    return toErrorResult(error);
  }
}

export type RunWrite = (write: SqlWrite, nth: number) => CommandResult;

/** Runs the statement at index `at` of a write. If `isEnd`, it is the last of its transaction, so deferred foreign keys are checked. */
type RunStatement = (statement: SqlStatement, at: number, isEnd: boolean) => StatementResult;

/** The number of bytes that SQLite draws from its generator for one random rowid. */
const RANDOM_ROWID_BYTES = 8;
const MAY_DEFINE = /create|drop|alter/i;
const SCHEMA_VERSION = "PRAGMA schema_version";

/**
 * Executes SQL deterministically. Each write runs with its batch's time and random seed and with a reset connection, so the results and the
 * data do not depend on the node's history.
 */
export class CommandRunner {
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
  begin({ timeMs, seed }: BatchCommand, known: readonly KnownResult[] = []): RunWrite {
    const [systemNow, now, entropy] = [Date.now, () => timeMs, createSeededEntropy(seed)];
    return (write, nth) => {
      Date.now = now;
      this.#entropy = entropy;
      try {
        this.#resetConnection();
        const budget = new ResultBudget(COMMAND_RESULT_LIMITS);
        const results = this.#runAll(write, (statement, at, isEnd) => {
          const found = known.find((each) => each.write === nth && each.statement === at);
          const result = found?.result ?? this.#tryStatement(statement, budget, isEnd);
          if (this.#file.connection.inTransaction) return result;
          invariant(result.kind === "error", "a statement has committed what is not its own");
          throw new TransactionLostError({ write: nth, statement: at, result });
        });
        this.#capture.endCommand(timeMs);
        return results;
      } finally {
        Date.now = systemNow;
        this.#entropy = randomBytes;
      }
    };
  }

  /**
   * True if a virtual table is part of the open transaction. The test is to open a savepoint, which makes every full-text table in the
   * transaction flush its buffer with an internal INSERT. That INSERT shows up in changes(), even if the buffer was empty.
   */
  hasVirtualTableOpen(): boolean {
    if (!this.#file.connection.inTransaction) return false;
    this.#resetConnection();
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
    const drawnBefore = this.#file.internals.drawnBytes();
    const rowidBefore = this.#file.connection.lastInsertRowid;
    try {
      const { result, verb } = this.#runCaptured(statement, budget);
      this.#hasChangedSchema ||= changesSchema(verb) && !this.#isSchemaUnchanged(verb);
      this.#requireSameRowids(drawnBefore, rowidBefore);
      if (isEnd) this.#requireForeignKeys();
      return result;
    } catch (error) {
      return toErrorResult(error);
    }
  }

  #runCaptured(statement: SqlStatement, budget: ResultBudget): RanStatement {
    const run = (): RanStatement => runStatement(this.#file, statement, budget);
    if (!this.#capture.isOn || !MAY_DEFINE.test(statement.sql)) return run();
    const { verb, tokens } = readSqlShape(statement.sql);
    if (!MAY_DEFINE.test(verb)) return run();
    const altered = verb === "ALTER" ? tokens.text(tokens.isOperator(3, ".") ? 4 : 2) : null;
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

  /** Resets last_insert_rowid() and changes() to 0, as on a freshly started node. */
  #resetConnection(): void {
    this.#file.internals.resetCounters(this.#file.connection, 0n);
  }
}

/**
 * Tracks the PRAGMAs that a command sets for its own duration. PRAGMA foreign_keys is emulated, because SQLite ignores it inside a
 * transaction and one is always open. If foreign keys were turned off or deferred, they are all verified before enforcement resumes.
 */
class PragmaScope {
  readonly #file: DatabaseFile;
  #areKeysOff = false;

  constructor(file: DatabaseFile) {
    this.#file = file;
  }

  /** Throws a `StatementError` if the PRAGMA re-enables foreign key checks while a key is violated. */
  apply({ name, isOn, isDefault }: ScopedPragma): void {
    const affectsKeys = name.endsWith("foreign_keys");
    if (affectsKeys && isDefault) this.#requireKeys();
    this.#set(name, isOn);
  }

  /** Ends the command. Throws a `StatementError` if a foreign key is violated, or if a view or trigger has a double-quoted string. */
  end(hasChangedSchema: boolean): void {
    this.#requireKeys();
    this.release();
    if (hasChangedSchema) refuseDoubleQuotedText(this.#file.connection);
  }

  /** Restores the defaults, whether or not the command succeeded. */
  release(): void {
    for (const name of SCOPED_PRAGMAS) this.#set(name, name === "foreign_keys");
  }

  #requireKeys(): void {
    const { connection } = this.#file;
    // SQLite keeps counting a deferred violation that was fixed by replacing a table, so check the rows instead of trusting the count.
    const mayBeViolated = this.#areKeysOff || this.#file.internals.deferredViolations(connection) > 0;
    if (mayBeViolated) requireParents(connection);
  }

  #set(name: string, isOn: boolean): void {
    const { connection, statements } = this.#file;
    // The cached statements were compiled for the previous setting.
    statements.clear();
    if (name === "foreign_keys") {
      this.#file.internals.switchForeignKeys(connection, isOn);
      this.#areKeysOff = !isOn;
    } else {
      connection.run(`PRAGMA ${name} = ${isOn ? "ON" : "OFF"}`);
    }
  }
}
