import { existsSync, mkdirSync, rmSync, writeFileSync } from "node:fs";
import { basename, dirname } from "node:path";
import { UsageError } from "../../cli/command.ts";
import { type InstanceLock, lockDirectory } from "../../core/membership/data/instance-lock.ts";
import { SqliteError } from "../../core/store/data/statement-error.ts";
import type { SqlValue } from "../../core/store/data/types.ts";
import { SqliteConnection } from "../../core/store/engine/sqlite-connection.ts";
import { loadSqliteWasm, type SqliteWasm } from "../../core/store/engine/sqlite-wasm.ts";
import { quoteName, quoteText } from "../../core/store/sql/sql-tokens.ts";
import { AGAIN, retry } from "../../platform/async/retry.ts";
import { Semaphore } from "../../platform/async/semaphore.ts";
import { systemClock as clock } from "../../platform/clock.ts";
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
 * Head office's database as one SQLite file. Our build of SQLite cannot take the locks that other programs take, so there are two of our
 * own. The collector holds the `writer` lock while it runs. It commits to the write-ahead log, and copies that into the file only while it
 * holds the `pages` lock. A reader that holds `pages` therefore sees a consistent file, and never delays a commit.
 */
export const DEFAULT_FILE = "head-office.db";
const [LOCK_TIMEOUT_MS, LOCK_RETRY_MS] = [60_000, 20];
const PRUNED_MESSAGES = 5_000;
const SETUP = [
  "locking_mode = EXCLUSIVE",
  "journal_mode = WAL",
  "synchronous = FULL",
  "wal_autocheckpoint = 0",
];
const LIMITS = ["cache_size = -65536", "temp_store = MEMORY"];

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

/** Opens or creates the file for the rest of the process's life. Throws a `UsageError` if another collector has it. */
export async function openSqliteFile(path: string): Promise<Database> {
  const wasm = await loadOnce();
  const start = await waitForPages(path);
  let connection: SqliteConnection;
  try {
    if ((await tryLock(path, "writer")) === null)
      throw new UsageError(`Another collector is writing to ${path}. Several collectors need PostgreSQL`);
    connection = translating(path, () => openToWrite(wasm, path));
  } finally {
    await start.release();
  }
  const turns = new Semaphore(1);
  const transaction = transactionOn(connection, path);
  return {
    name: path,
    transaction: (act) =>
      turns.run(async () => {
        try {
          await transaction.query("BEGIN");
          const result = await act(transaction);
          await transaction.query("COMMIT");
          const pages = await tryLock(path, "pages");
          // Empty the log, or it would be applied to a backup that someone has copied over the file.
          if (pages)
            await transaction.query("PRAGMA wal_checkpoint(TRUNCATE)").finally(() => pages.release());
          return result;
        } finally {
          if (connection.inTransaction) await transaction.query("ROLLBACK");
        }
      }),
  };
}

/** Calls `read` with a read-only connection, whether or not a collector runs. The connection sees no later commits. */
export async function readSqliteFile<T>(
  path: string,
  read: (connection: SqliteConnection) => Promise<T>,
): Promise<T> {
  if (!existsSync(path))
    throw new UsageError(
      `There is no ${path}. trivet fleet collect creates it, unless it writes to PostgreSQL`,
    );
  const wasm = await loadOnce();
  const pages = await waitForPages(path);
  try {
    const writer = await tryLock(path, "writer");
    // A collector that was killed may have left commits in the log. Closing copies them into the file.
    if (writer) translating(path, () => openToWrite(wasm, path).close());
    await writer?.release();
    const connection = new SqliteConnection(wasm, path, "read-only");
    return await read(connection).finally(() => connection.close());
  } finally {
    await pages.release();
  }
}

export async function hasWriter(path: string): Promise<boolean> {
  const lock = await tryLock(path, "writer");
  await lock?.release();
  return lock === null;
}

let loading: Promise<SqliteWasm> | undefined;

function loadOnce(): Promise<SqliteWasm> {
  loading ??= loadSqliteWasm();
  return loading;
}

/** The caller must hold both locks. */
function openToWrite(wasm: SqliteWasm, path: string): SqliteConnection {
  writeFileSync(path, "", { flag: "a", mode: 0o600 });
  // This directory is the lock of our build of SQLite. A killed process leaves it behind.
  rmSync(`${path}.lock`, { recursive: true, force: true });
  // Another SQLite sees no lock, so it would delete the log under the collector. It treats the log as read-only if it cannot write this path.
  if (!existsSync(`${path}-shm/`)) rmSync(`${path}-shm`, { force: true });
  mkdirSync(`${path}-shm`, { recursive: true });
  const connection = new SqliteConnection(wasm, path);
  for (const pragma of [...SETUP, ...LIMITS]) connection.run(`PRAGMA ${pragma}`);
  return connection;
}

function tryLock(path: string, name: "writer" | "pages"): Promise<InstanceLock | null> {
  const user = { program: "collector", flag: "--into" };
  return lockDirectory(dirname(path), user, `.${basename(path)}.${name}`).catch((error: unknown) => {
    if (isTrivetError(error, "data-locked")) return null;
    throw error;
  });
}

function waitForPages(path: string): Promise<InstanceLock> {
  const endMs = clock.nowMs() + LOCK_TIMEOUT_MS;
  return retry({ clock }, LOCK_RETRY_MS, async () => {
    if (clock.nowMs() < endMs) return (await tryLock(path, "pages")) ?? AGAIN;
    throw new TrivetError(
      "command-failed",
      `Another command is still reading ${path}. Try again when it has ended.`,
    );
  });
}

function transactionOn(connection: SqliteConnection, path: string): Transaction {
  const run = async (sql: string, parameters: readonly (readonly SqlValue[])[]): Promise<readonly Cells[]> =>
    translating(path, () => {
      const found: Cells[] = [];
      using statement = connection.prepare(sql);
      for (const values of parameters) {
        statement?.bind(values);
        while (statement?.step())
          found.push(
            Array.from({ length: statement.columnCount }, (_, nth) => toCell(statement.readColumn(nth))),
          );
        statement?.reset();
      }
      return found;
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
      const isTaken = connection.readValue(
        `SELECT 1 FROM sqlite_schema WHERE lower(name) = ${quoteText(table)}`,
      );
      return isTaken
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
      await run(`DELETE FROM trivet_message WHERE rowid IN (${oldest}) AND received_at < ?`, [[time]]);
      return connection.readValue("SELECT changes()") === PRUNED_MESSAGES;
    },
    lockSchema: async () => undefined,
  };
}

/** Numbers are bound as numbers, because SQLite does not always parse a real exactly. */
function toValue(cell: Cell, type: ColumnType): SqlValue {
  if (typeof cell !== "string" || !["integer", "real", "numeric"].includes(type)) return cell;
  const isInteger =
    type !== "real" && /^-?\d+$/.test(cell) && BigInt.asIntN(64, BigInt(cell)) === BigInt(cell);
  return isInteger ? BigInt(cell) : Number(cell);
}

function toCell(value: SqlValue): Cell {
  return value === null ? null : value instanceof Uint8Array ? Buffer.from(value) : String(value);
}

/** SQLITE_TOOBIG, SQLITE_CONSTRAINT and SQLITE_MISMATCH. */
const REFUSED_VALUE = [18, 19, 20];

function translating<T>(path: string, act: () => T): T {
  try {
    return act();
  } catch (cause) {
    if (!(cause instanceof SqliteError)) throw cause;
    const refusal = REFUSED_VALUE.includes(cause.primaryCode) ? "value-refused" : "sql-error";
    const code = cause.isEnvironmental ? "database-unavailable" : refusal;
    const hint = cause.message === "disk I/O error" ? ". The disk may be full" : "";
    throw new TrivetError(code, `${path}: ${cause.message}${hint}`, { cause });
  }
}
