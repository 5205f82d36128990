import { existsSync, renameSync, rmSync, writeFileSync } from "node:fs";
import { basename, dirname } from "node:path";
import { DatabaseSync, type SQLInputValue, type SQLOutputValue } from "node:sqlite";
import { UsageError } from "../../cli/command.ts";
import { type InstanceLock, lockDirectory } from "../../core/membership/data/instance-lock.ts";
import { SqliteError } from "../../core/store/data/statement-error.ts";
import { quoteName } from "../../core/store/sql/sql-tokens.ts";
import { Semaphore } from "../../platform/async/semaphore.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import {
  type Cell,
  type Cells,
  type ColumnType,
  type Database,
  type Dialect,
  type Transaction,
  VALUE_TYPES,
} from "./database.ts";

/**
 * Head office's database as one SQLite file, with a write-ahead log. It uses Node's SQLite, because the sites' build cannot take the locks
 * that other programs take. So any program may read the file while the collector runs: it sees whole transactions, and delays no commit.
 */
export const DEFAULT_FILE = "head-office.db";
/** How long to wait for another program's lock. The whole process waits meanwhile. */
const BUSY_MS = 2_000;
const PRUNED_MESSAGES = 5_000;
const SETUP = ["journal_mode = WAL", "synchronous = FULL", "cache_size = -65536", "temp_store = MEMORY"];
/** Empties the log, or it would be applied to a backup that someone has copied over the file. It does not wait for a reader. */
const CHECKPOINT = `PRAGMA busy_timeout = 0; PRAGMA wal_checkpoint(TRUNCATE); PRAGMA busy_timeout = ${BUSY_MS}`;
const OPTIONS = { readBigInts: true, returnArrays: true, timeout: BUSY_MS };

const DIALECT: Dialect = {
  types: {
    integer: "INTEGER",
    real: "REAL",
    numeric: "NUMERIC",
    text: "TEXT",
    blob: "BLOB",
    // SQLite has none of these types, so such a column holds the site's values as they are.
    boolean: "INTEGER",
    json: "TEXT",
    date: "TEXT",
    "time of day": "TEXT",
    time: "TEXT",
  },
  serialKey: "INTEGER PRIMARY KEY",
  forUpdate: "",
  partitionedByReceipt: "",
  toJson: (text) => `iif(json_valid(${text}), ${text}, NULL)`,
  toBytes: (text) => `CAST(${text} AS BLOB)`,
  prepareMonth: () => [],
};

export interface SqliteFile extends Database {
  close(): Promise<void>;
  /** Closes the file, and renames it, so that nobody takes it for the current one. Resolves with its new path. */
  retire(): Promise<string>;
}

/** Opens or creates the file. Throws a `UsageError` if another collector has it. */
export async function openSqliteFile(path: string): Promise<SqliteFile> {
  const lock = await tryLock(path);
  if (lock === null)
    throw new UsageError(
      `Another collector is writing to ${path}. Stop it first. Several collectors need PostgreSQL`,
    );
  if (hasOldLock(path)) removeOldLock(path);
  writeFileSync(path, "", { flag: "a", mode: 0o600 });
  const connection = translating(path, () => new DatabaseSync(path, OPTIONS));
  const run = (sql: string): void => translating(path, () => connection.exec(sql));
  for (const pragma of SETUP) run(`PRAGMA ${pragma}`);
  const turns = new Semaphore(1);
  const transaction = transactionOn(connection, path);
  return {
    name: path,
    transaction: (act) =>
      turns.run(async () => {
        try {
          run("BEGIN IMMEDIATE");
          const result = await act(transaction);
          run("COMMIT");
          run(CHECKPOINT);
          return result;
        } finally {
          if (connection.isTransaction) run("ROLLBACK");
        }
      }),
    async close() {
      connection.close();
      await lock.release();
    },
    async retire() {
      run(CHECKPOINT);
      connection.close();
      renameSync(path, `${path}.old`);
      await lock.release();
      return `${path}.old`;
    },
  };
}

/** Calls `read` with a read-only connection, whether or not a collector runs. Rejects with a `UsageError`, or like `Transaction`. */
export async function readSqliteFile<T>(
  path: string,
  read: (connection: DatabaseSync) => Promise<T>,
): Promise<T> {
  if (!existsSync(path))
    throw new UsageError(
      `There is no ${path}. trivet fleet collect creates it, unless it writes to PostgreSQL`,
    );
  if (hasOldLock(path)) {
    const lock = await tryLock(path);
    if (lock === null)
      throw new UsageError(`The collector of ${path} still runs an earlier release. Restart it first`);
    removeOldLock(path);
    await lock.release();
  }
  try {
    using connection = new DatabaseSync(path, { ...OPTIONS, readOnly: true });
    return await read(connection);
  } catch (error) {
    throw translate(path, error);
  }
}

/** Up to release 0.1.0, the collector kept other programs from writing with a directory in the place of SQLite's shared memory. */
function hasOldLock(path: string): boolean {
  return existsSync(`${path}-shm/`);
}

function removeOldLock(path: string): void {
  for (const suffix of ["-shm", ".lock"]) rmSync(path + suffix, { recursive: true, force: true });
}

function tryLock(path: string): Promise<InstanceLock | null> {
  const user = { program: "collector", flag: "--into" };
  return lockDirectory(dirname(path), user, `.${basename(path)}.writer`).catch((error: unknown) => {
    if (isTrivetError(error, "data-locked")) return null;
    throw error;
  });
}

function transactionOn(connection: DatabaseSync, path: string): Transaction {
  const run = async (
    sql: string,
    parameters: readonly (readonly SQLInputValue[])[],
  ): Promise<readonly Cells[]> =>
    translating(path, () => {
      const statement = connection.prepare(sql);
      return parameters.flatMap((values) =>
        statement.all(...values).map((row) => Object.values(row).map(toCell)),
      );
    });
  return {
    dialect: DIALECT,
    query: (sql) => run(sql, [[]]),
    queryEach: async (sql, types, rows) =>
      rows.length === 0
        ? []
        : run(
            sql(`(SELECT ${types.map((_, nth) => `? AS c${nth}`)}) AS v`),
            rows.map((row) => types.map((type, nth) => toValue(row[nth] ?? null, type))),
          ),
    async columnsOf(table) {
      const rows = await run("SELECT name, lower(type) FROM pragma_table_info(?)", [[table]]);
      const taken = await run("SELECT 1 FROM sqlite_schema WHERE lower(name) = ?", [[table]]);
      return taken.length > 0
        ? new Map(rows.map(([name, type]) => [`${name}`, VALUE_TYPES.find((each) => each === type) ?? null]))
        : null;
    },
    async addColumn(table, column, type) {
      await run(`ALTER TABLE ${quoteName(table)} ADD COLUMN ${quoteName(column)} ${DIALECT.types[type]}`, [
        [],
      ]);
    },
    async pruneMessages(time) {
      // The rowids follow the order of arrival, so this needs no index.
      const oldest = `SELECT rowid FROM trivet_message ORDER BY rowid LIMIT ${PRUNED_MESSAGES}`;
      const deleted = await run(
        `DELETE FROM trivet_message WHERE rowid IN (${oldest}) AND received_at < ? RETURNING 1`,
        [[time]],
      );
      return deleted.length === PRUNED_MESSAGES;
    },
    lockSchema: async () => undefined,
  };
}

/** Numbers are bound as numbers, because SQLite does not always parse a real exactly. */
function toValue(cell: Cell, type: ColumnType): SQLInputValue {
  if (typeof cell !== "string" || !["integer", "real", "numeric"].includes(type)) return cell;
  const isInteger =
    type !== "real" && /^-?\d+$/.test(cell) && BigInt.asIntN(64, BigInt(cell)) === BigInt(cell);
  return isInteger ? BigInt(cell) : Number(cell);
}

function toCell(value: SQLOutputValue): Cell {
  return value === null ? null : value instanceof Uint8Array ? Buffer.from(value) : String(value);
}

/** SQLITE_TOOBIG, SQLITE_CONSTRAINT and SQLITE_MISMATCH. */
const REFUSED_VALUE = [18, 19, 20];

function translating<T>(path: string, act: () => T): T {
  try {
    return act();
  } catch (error) {
    throw translate(path, error);
  }
}

function translate(path: string, cause: unknown): unknown {
  if (!(cause instanceof Error && "errcode" in cause)) return cause;
  const { primaryCode, isEnvironmental } = new SqliteError(Number(cause.errcode), cause.message);
  const refusal = REFUSED_VALUE.includes(primaryCode) ? "value-refused" : "sql-error";
  const hint = cause.message === "disk I/O error" ? ". The disk may be full" : "";
  return new TrivetError(
    isEnvironmental ? "database-unavailable" : refusal,
    `${path}: ${cause.message}${hint}`,
    { cause },
  );
}
