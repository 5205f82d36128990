import { join } from "node:path";
import { isDumpStatement } from "../../core/datastore/services/write-plan.ts";
import { OWN_LAYOUT, VERBATIM } from "../../core/store/backup/defects.ts";
import { SqliteError, toErrorResult } from "../../core/store/data/statement-error.ts";
import type { PreparedStatement } from "../../core/store/engine/prepared-statement.ts";
import { SqliteConnection } from "../../core/store/engine/sqlite-connection.ts";
import { loadSqliteWasm } from "../../core/store/engine/sqlite-wasm.ts";
import { classifyPragma, parseScopedPragma, SCOPED_PRAGMAS } from "../../core/store/sql/pragma-check.ts";
import { checkStatement } from "../../core/store/sql/sql-check.ts";
import { readSqlShape } from "../../core/store/sql/sql-shape.ts";
import { asciiLowerCase } from "../../core/store/sql/sql-tokens.ts";
import { parseControl } from "../../core/store/sql/transaction-sql.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import type { ApiAddress } from "../api-flags.ts";
import type { SqlResult } from "../sql-mode.ts";
import { Progress } from "../transfer.ts";
import {
  createTemporaryDirectory,
  fetchBackup,
  sendDatabase,
  type TemporaryDirectory,
} from "../whole-database.ts";
import type { HranaConnection } from "./hrana-connection.ts";
import { fetchTimeZone } from "./sql-client.ts";

const SCRIPT_FILE = "script.db";
/** Appended to errors that occur before the upload, while the transaction exists only in a local file. */
const UNTOUCHED = "The transaction was not applied.";
const OWN_TABLES =
  "A transaction this large cannot use existing tables.\nUse `trivet import`, or remove BEGIN, COMMIT and PRAGMA foreign_keys=OFF to run each statement separately.";

/**
 * Runs a transaction that is too large for one request, such as a database dump. The statements run against a local SQLite file, which is
 * then added to the cluster's data atomically. The transaction therefore cannot see the cluster's existing tables.
 */
export class ScriptDatabase {
  /** The PRAGMAs that set a number in the file's header. The upload does not carry those, so the caller must run them after it. */
  readonly headerPragmas: string[] = [];
  readonly #temporary: TemporaryDirectory;
  readonly #connection: SqliteConnection;
  readonly #progress = new Progress("read");
  /** The names in the cluster's schema, in lower case. */
  readonly #clusterNames: ReadonlySet<string>;
  #areKeysOff = false;
  #isVerbatim = false;
  #isOpen = true;

  private constructor(
    temporary: TemporaryDirectory,
    connection: SqliteConnection,
    clusterNames: ReadonlySet<string>,
  ) {
    this.#temporary = temporary;
    this.#clusterNames = clusterNames;
    this.#connection = connection;
  }

  /** The new database has the PRAGMAs that are in effect on `cluster`. */
  static async create(apis: readonly ApiAddress[], cluster: HranaConnection): Promise<ScriptDatabase> {
    if (cluster.isInTransaction)
      throw new TrivetError("too-large", `A transaction this large must begin with BEGIN. ${UNTOUCHED}`);
    const { results, error } = await cluster.run(SCOPED_PRAGMAS.map((name) => `PRAGMA ${name}`));
    if (error !== null) throw error;
    const { values: names = [] } = await cluster.runOne("SELECT lower(name) FROM sqlite_schema");
    const wasm = await loadSqliteWasm();
    wasm.timeZone = await fetchTimeZone(apis);
    const temporary = await createTemporaryDirectory();
    const connection = new SqliteConnection(wasm, join(temporary.directory, SCRIPT_FILE));
    // No journal is needed, because the file is deleted on any failure. Foreign keys are checked when the cluster adds the file.
    for (const pragma of ["locking_mode = EXCLUSIVE", "journal_mode = OFF", "synchronous = OFF"])
      connection.run(`PRAGMA ${pragma}`);
    connection.run("PRAGMA foreign_keys = OFF");
    connection.run("BEGIN");
    const database = new ScriptDatabase(temporary, connection, new Set(names.map(String)));
    for (const [nth, name] of SCOPED_PRAGMAS.entries())
      database.run(`PRAGMA ${name} = ${results[nth]?.values?.[0]?.[0]}`);
    return database;
  }

  /** Runs one statement on the local file. Throws a `TrivetError` on failure, after which this database must not be used. */
  run(sql: string): void {
    this.#progress.add(Buffer.byteLength(sql));
    if (parseControl(sql)?.kind === "rollback") throw rolledBack();
    if (sql === VERBATIM) {
      this.#isVerbatim = true;
      this.#execute(OWN_LAYOUT);
      return;
    }
    const check = checkStatement(sql);
    // The agent checks the schema, and can tell a column with such a name from a function.
    if (this.#isVerbatim && !check.ok && check.code === "pragma-function") {
      this.#execute(sql);
      return;
    }
    if (!check.ok && check.frame === undefined)
      throw new TrivetError(check.code, `${check.message} ${UNTOUCHED}`);
    if (!check.ok || check.result !== null) return;
    if (this.#needsCluster(sql)) throw needsCluster(sql);
    const found = parseScopedPragma(sql);
    if (found?.name === "foreign_keys") this.#areKeysOff ||= !found.isOn;
    else if (setsHeader(sql)) this.headerPragmas.push(sql);
    else if (this.#areKeysOff || isDumpStatement(check)) this.#execute(check.sql);
    else throw needsKeys(sql);
  }

  /** Uploads the database and resolves with its number of rows. */
  async send(apis: readonly ApiAddress[]): Promise<number> {
    this.#connection.run("COMMIT");
    this.#close();
    const path = join(this.#temporary.directory, SCRIPT_FILE);
    const { rows } = await sendDatabase(apis, { purpose: "add", path });
    return rows ?? 0;
  }

  async remove(): Promise<void> {
    // Close the database first, because Windows cannot remove a directory that contains an open file.
    this.#close();
    await this.#temporary[Symbol.asyncDispose]();
  }

  /** True if the statement would succeed here, but its effect or its rows would be lost. */
  #needsCluster(sql: string): boolean {
    if (/^insert\b/i.test(sql)) return false;
    const { verb, tokens } = readSqlShape(sql);
    if (verb === "DROP") return this.#clusterNames.has(asciiLowerCase(tokens.text(tokens.length - 1)));
    return verb === "SELECT";
  }

  #close(): void {
    if (this.#isOpen) this.#connection.close();
    this.#isOpen = false;
    this.#progress.end();
  }

  #execute(sql: string): void {
    try {
      this.#connection.run(sql);
    } catch (error) {
      if (error instanceof SqliteError && error.isEnvironmental)
        throw new TrivetError(
          "no-space",
          `${this.#temporary.directory}: ${messageOf(error)}. ${UNTOUCHED} Set TMPDIR to a directory with more free space.`,
          { cause: error },
        );
      const { code, message } = toErrorResult(error);
      const hint = message.startsWith("no such table") ? `\n${OWN_TABLES}` : "";
      throw new TrivetError(code, `${message}. ${UNTOUCHED}${hint}`, { cause: error });
    }
  }
}

function setsHeader(sql: string): boolean {
  if (!/\bpragma\b/i.test(sql)) return false;
  const { verb, tokens } = readSqlShape(sql);
  return verb === "PRAGMA" && classifyPragma(tokens) === "writes";
}

/** The error for a statement that updates or deletes rows. That statement might rely on foreign keys, which are off in the local file. */
function needsKeys(sql: string): TrivetError {
  return new TrivetError(
    "too-large",
    `A transaction this large can only create and fill tables. To allow other statements, put PRAGMA foreign_keys=OFF before BEGIN.\n${UNTOUCHED} Rejected statement: ${sql.slice(0, 200)}`,
  );
}

function needsCluster(sql: string): TrivetError {
  return new TrivetError(
    "too-large",
    `A transaction this large can only create and fill tables. Run this statement outside of it: ${sql.slice(0, 200)}\n${UNTOUCHED}`,
  );
}

function rolledBack(): TrivetError {
  return new TrivetError(
    "transaction-control",
    "The transaction ended with ROLLBACK and was not applied. `sqlite3 .dump` writes ROLLBACK if the database is corrupt: try `.recover` instead.",
  );
}

const ROWS_AT_ONCE = 2_000;

/**
 * Downloads a fresh backup and runs a query on it. This is for results that are too large for an agent's memory. Yields the rows in order,
 * in one or more batches. Rejects with the errors of `fetchBackup` and SQLite.
 */
export async function* querySnapshot(
  sql: string,
  apis: readonly ApiAddress[],
): AsyncGenerator<SqlResult, void> {
  await using temporary = await createTemporaryDirectory();
  const path = join(temporary.directory, "copy.db");
  await fetchBackup(apis, {}, path);
  const wasm = await loadSqliteWasm();
  wasm.timeZone = await fetchTimeZone(apis);
  yield* readResults(new SqliteConnection(wasm, path, "read-only"), sql);
}

/** Yields the rows of a query in one or more batches. Throws `SqliteError`. */
export function* readResults(connection: SqliteConnection, sql: string): Generator<SqlResult, void> {
  using statement = connection.prepare(sql);
  if (statement === null) return;
  let hasRow = statement.step();
  const columns = statement.readColumnNames();
  do {
    const values: unknown[][] = [];
    for (; hasRow && values.length < ROWS_AT_ONCE; hasRow = statement.step())
      values.push(columns.map((_, column) => readCell(statement, column)));
    yield { columns, values };
  } while (hasRow);
}

function readCell(statement: PreparedStatement, column: number): unknown {
  const type = statement.readColumnType(column);
  const value = statement.readColumn(column, type);
  return type === "real" ? [value] : value;
}
