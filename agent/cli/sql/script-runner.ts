import { CommitGroup, setsForeignKeys } from "../../core/datastore/connection/commit-group.ts";
import { VERBATIM } from "../../core/store/backup/defects.ts";
import { REQUEST_BYTES_MAX, STATEMENTS_MAX } from "../../core/store/data/limits.ts";
import { parseScopedPragma } from "../../core/store/sql/pragma-check.ts";
import { checkStatement } from "../../core/store/sql/sql-check.ts";
import { restoresStatistics } from "../../core/store/sql/sql-shape.ts";
import { isWrite, parseControl } from "../../core/store/sql/transaction-sql.ts";
import { errorTraits } from "../../platform/errors.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { printNote, UsageError } from "../command.ts";
import type { Outcome } from "./hrana-connection.ts";
import { ScriptDatabase } from "./local-sqlite.ts";
import { readScript, type ScriptStatement } from "./read-script.ts";
import { planTransaction } from "./script-transaction.ts";
import { printResults, runAndPrint, type SqlShell } from "./sql-shell.ts";

/** A transaction that a new leader has rolled back is run again, this often in all. */
const ATTEMPTS_MAX = 3;

/** The statements that will commit together. */
interface Part {
  readonly group: CommitGroup;
  readonly firstLine: number;
  lastLine: number;
  /** Those that have not gone to `database`. */
  statements: ScriptStatement[];
  bytes: number;
  /** True if it has the script's BEGIN. */
  hasBegun: boolean;
  /** Takes the statements once they are too many for one request. */
  database: ScriptDatabase | null;
}

/**
 * Runs a script of any size, and stops at the first error. What commits together is sent in one request, once it has been read to its end.
 * So slow input holds up no other writer, and a request that fails leaves the outcome of only one commit in doubt. The exception is a
 * transaction that begins with SAVEPOINT. It is sent as it is read, and has the time limits of a driver's.
 */
export class ScriptRunner {
  readonly #shell: SqlShell;
  #part: Part | null = null;
  #isInTransaction = false;
  #areKeysOff = false;
  /** True once any write has been applied. */
  #hasWritten = false;
  #hasSkippedStatistics = false;

  constructor(shell: SqlShell) {
    this.#shell = shell;
  }

  /** Runs `text`, or stdin if there is no text. Rejects with the first error and its line number. Earlier commits remain applied. */
  async run(text?: string): Promise<void> {
    try {
      for await (const statements of readScript(text === undefined ? process.stdin : [Buffer.from(text)])) {
        for (const statement of statements) await this.#take(statement);
        // The next statements may be slow to arrive.
        if (!this.#isPartOpen) await this.#send();
      }
      if (!this.#isInTransaction) await this.#send();
      if (this.#isInTransaction || this.#shell.connection.isInTransaction)
        throw new TrivetError(
          "transaction-control",
          `The input ended without COMMIT. ${this.#part ? `What begins in line ${this.#part.firstLine}` : "The open transaction"} was not applied.`,
        );
    } catch (error) {
      if (!isTrivetError(error) || !this.#hasWritten) throw error;
      const message = `${error.message}\nWrites committed before this error remain applied.`;
      throw new TrivetError(error.code, message, { cause: error });
    } finally {
      await this.#shell.connection.rollBack();
      await this.#part?.database?.remove();
    }
  }

  async #take(statement: ScriptStatement): Promise<void> {
    const { sql, line } = statement;
    if (restoresStatistics(sql)) return this.#skipStatistics();
    if (!this.#belongsToPart(sql)) await this.#send();
    refuseUnsupported(statement);
    if (!this.#isInTransaction && setsForeignKeys(sql))
      this.#areKeysOff = parseScopedPragma(sql)?.isOn === false;
    this.#follow(statement);
    this.#part ??= {
      group: new CommitGroup(sql, this.#areKeysOff),
      firstLine: line,
      lastLine: line,
      statements: [],
      bytes: 0,
      hasBegun: false,
      database: null,
    };
    const part = this.#part;
    part.statements.push(statement);
    part.lastLine = line;
    part.bytes += Buffer.byteLength(sql);
    part.hasBegun ||= this.#isInTransaction;
    if ((part.bytes > REQUEST_BYTES_MAX || sql === VERBATIM) && isAtomic(part)) await this.#runLocally(part);
  }

  /** Notes where a transaction begins and ends. In a migration, the agent sees only savepoints, and cannot tell that one is misplaced. */
  #follow({ sql, line }: ScriptStatement): void {
    const kind = parseControl(sql)?.kind;
    if (kind !== "begin" && kind !== "commit" && kind !== "rollback") return;
    const refuse = (message: string): unknown =>
      atLine(line, new TrivetError("transaction-control", message));
    if (kind === "begin" && this.#isInTransaction) throw refuse("BEGIN is not allowed inside a transaction.");
    if (kind !== "begin" && !this.#isInTransaction && this.#isInMigration)
      throw refuse(`cannot ${kind} - no transaction is active`);
    if (kind === "rollback" && this.#isInTransaction) printNote("ROLLBACK: the transaction was not applied.");
    this.#isInTransaction = kind === "begin";
  }

  /** True if the part must wait for more statements. */
  get #isPartOpen(): boolean {
    return this.#isInTransaction || this.#isInMigration || this.#part?.group.isOpen === true;
  }

  /** With foreign keys off, the rows may be consistent only after the last of several transactions. */
  get #isInMigration(): boolean {
    return this.#areKeysOff && this.#part !== null && isAtomic(this.#part);
  }

  #belongsToPart(sql: string): boolean {
    if (this.#isInTransaction) return true;
    return this.#isInMigration ? !setsForeignKeys(sql) : this.#part?.group.add(sql) === true;
  }

  async #send(): Promise<void> {
    const part = this.#part;
    if (part === null) return;
    if (part.database !== null) await this.#upload(part);
    else if (isAtomic(part)) await this.#runTransaction(part);
    else await this.#runGroup(part);
    this.#part = null;
  }

  async #runGroup(part: Part): Promise<void> {
    const { statements } = part;
    const [first] = statements;
    if (first !== undefined && !writes(first) && !isFrame(first))
      return runAndPrint(this.#shell, first.sql).catch((error: unknown) => {
        throw atLine(first.line, error);
      });
    const outcome = await this.#shell.connection.run(statements.map(({ sql }) => sql));
    const results = shown(statements, outcome);
    // With --json, each statement outside a transaction has a response of its own.
    if (this.#shell.isJson) for (const result of results) printResults(this.#shell, [result]);
    else printResults(this.#shell, results);
    const isCommitted = outcome.results.length > 0 && !this.#shell.connection.isInTransaction;
    this.#hasWritten ||= isCommitted && statements.some(writes);
    const { line = part.lastLine } = statements[outcome.results.length] ?? {};
    if (outcome.error !== null)
      throw isInDoubt(outcome.error)
        ? inDoubt(line, part.lastLine, outcome.error)
        : atLine(line, outcome.error);
  }

  async #runTransaction(part: Part, attempt = 1): Promise<void> {
    const { connection } = this.#shell;
    const isOwn = !connection.isInTransaction;
    const statements = await planTransaction(part.statements, connection, this.#areKeysOff);
    if (statements.length > STATEMENTS_MAX) return this.#upload(part);
    const outcome = await connection.run(statements.map(({ sql }) => sql));
    const { error, results } = outcome;
    if (error === null) {
      printResults(this.#shell, shown(statements, outcome));
      this.#hasWritten ||= leavesWrites(part.statements);
      return;
    }
    if (isInDoubt(error)) throw inDoubt(part.firstLine, part.lastLine, error);
    await connection.rollBack();
    // The plan for a dump turns foreign keys off, and has not got as far as turning them on again.
    if (!this.#areKeysOff) await connection.run(["PRAGMA foreign_keys = ON"]);
    if (isOwn && isTrivetError(error, "too-large", "body-too-large")) return this.#upload(part);
    if (isOwn && error.code === "transaction-aborted" && attempt < ATTEMPTS_MAX)
      return this.#runTransaction(part, attempt + 1);
    const failure = new TrivetError(error.code, `The transaction was rolled back: ${error.message}`, {
      cause: error,
    });
    const [failed, next] = statements.slice(results.length);
    // A long transaction's INSERTs have been joined, so one statement may stand for many lines.
    const isJoined = statements.length < part.statements.length;
    throw atLine(failed?.line ?? 0, failure, isJoined ? next?.line : undefined);
  }

  async #runLocally(part: Part): Promise<ScriptDatabase> {
    part.database ??= await ScriptDatabase.create(this.#shell.client.apis, this.#shell.connection);
    for (const { sql, line } of part.statements.splice(0)) {
      try {
        part.database.run(sql);
      } catch (error) {
        throw atLine(line, error);
      }
    }
    return part.database;
  }

  async #upload(part: Part): Promise<void> {
    const database = await this.#runLocally(part);
    const rows = await database.send(this.#shell.client.apis).catch((error: unknown) => {
      throw isTrivetError(error) && isInDoubt(error) ? inDoubt(part.firstLine, part.lastLine, error) : error;
    });
    printResults(this.#shell, [{ rows_affected: rows }]);
    this.#hasWritten = true;
    await database.remove();
    if (database.headerPragmas.length === 0) return;
    // A commit with foreign keys off would check all rows, and those of a verbatim dump may fail.
    const { error } = await this.#shell.connection.run([
      "PRAGMA foreign_keys = ON",
      ...database.headerPragmas,
      `PRAGMA foreign_keys = ${this.#areKeysOff ? "OFF" : "ON"}`,
    ]);
    if (error !== null) throw error;
  }

  #skipStatistics(): void {
    if (!this.#hasSkippedStatistics)
      printNote("Skipped the dump's query planner statistics. Run ANALYZE to rebuild them.");
    this.#hasSkippedStatistics = true;
  }
}

/** True if the part needs a transaction. A single statement does not, and INSERTs that share a commit may succeed in part. */
function isAtomic({ group, hasBegun }: Part): boolean {
  return hasBegun || group.isMigration;
}

function writes({ sql }: ScriptStatement): boolean {
  return isWrite(checkStatement(sql));
}

/** True if a write is left after the ROLLBACKs. With foreign keys off, a part may have several transactions. */
function leavesWrites(statements: readonly ScriptStatement[]): boolean {
  let hasWrite = false;
  for (const statement of statements) {
    const kind = parseControl(statement.sql)?.kind;
    if (hasWrite && (kind === "begin" || kind === "commit")) return true;
    hasWrite = kind !== "rollback" && (hasWrite || writes(statement));
  }
  return hasWrite;
}

/** True if a statement only affects others, and so has no result worth printing. */
function isFrame({ sql }: ScriptStatement): boolean {
  return parseScopedPragma(sql) !== null || parseControl(sql) !== null;
}

function shown(statements: readonly ScriptStatement[], { results }: Outcome): Outcome["results"] {
  return statements.flatMap((statement, nth) => (isFrame(statement) ? [] : (results[nth] ?? [])));
}

function refuseUnsupported({ sql, line }: ScriptStatement): void {
  const [dotCommand] = /^\.[a-z]+/.exec(sql) ?? [];
  if (dotCommand !== undefined)
    throw new UsageError(
      `${dotCommand} only works at the interactive prompt: run \`trivet sql\` without a statement`,
    );
  if (!/^pragma\s+writable_schema\b/i.test(sql)) return;
  const message = "PRAGMA writable_schema is not supported. Dumps use it to create virtual tables (FTS5).";
  const advice =
    "To load the database file instead of a dump, run `trivet restore old.db`. This replaces all existing data.";
  throw atLine(line, new TrivetError("pragma", `${message}\n${advice}`));
}

/** True unless the error proves that nothing was applied, as it does if no agent was reached, or if a query was cancelled. */
function isInDoubt({ code }: TrivetError): boolean {
  return code !== "unreachable" && code !== "query-timeout" && errorTraits(code).outcome === "unknown";
}

function inDoubt(firstLine: number, lastLine: number, cause: TrivetError): TrivetError {
  const message = `The outcome of ${nameLines(firstLine, lastLine)} is unknown.\n${cause.message}`;
  return new TrivetError(cause.code, message, { cause });
}

function atLine(line: number, cause: unknown, lastLine = line): unknown {
  if (lastLine < 2 || !isTrivetError(cause)) return cause;
  return new TrivetError(cause.code, `Near ${nameLines(line, lastLine)}: ${cause.message}`, { cause });
}

function nameLines(first: number, last: number): string {
  return first === last ? `line ${first}` : `lines ${first} to ${last}`;
}
