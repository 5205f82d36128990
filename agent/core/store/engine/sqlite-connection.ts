import { SQLITE_OK, SqliteError } from "../data/statement-error.ts";
import type { SqlValue } from "../data/types.ts";
import { PreparedStatement } from "./prepared-statement.ts";
import { copyTextIn, OPEN_READWRITE, readText, type SqliteWasm } from "./sqlite-wasm.ts";

/** Flags for `sqlite3_open_v2`, from sqlite3.h. `OPEN_EXRESCODE` enables extended result codes. */
const OPEN_READONLY = 0x1;
const OPEN_CREATE = 0x4;
const OPEN_URI = 0x40;
const OPEN_EXRESCODE = 0x02000000;
/** SQLITE_UTF8 | SQLITE_INNOCUOUS. An innocuous function may be used in defaults and triggers. */
const UTF8_INNOCUOUS = 0x1 | 0x200000;

/** One open database. Every method throws `SqliteError`. */
export class SqliteConnection {
  readonly wasm: SqliteWasm;
  /** The C object `sqlite3`. */
  readonly pointer: number;
  /** Memory for two pointer-sized out parameters. */
  readonly #out: number;
  #thrownInFunction: unknown;

  /** Use "read-only" only for a file that does not change. In that mode SQLite takes no lock, and ignores any journal or WAL. */
  constructor(wasm: SqliteWasm, path: string, mode: "read-write" | "read-only" = "read-write") {
    this.wasm = wasm;
    const { api } = wasm;
    this.#out = api._malloc(8);
    const isWritten = mode === "read-write";
    // `pathToFileURL` does not work here, because this build would treat the `/C:/` of a Windows URL as a path.
    const name = copyTextIn(wasm, isWritten ? path : `file:${encodeURIComponent(path)}?immutable=1`);
    const flags = isWritten ? OPEN_READWRITE | OPEN_CREATE : OPEN_READONLY | OPEN_URI;
    const code = api._sqlite3_open_v2(name, this.#out, flags | OPEN_EXRESCODE, 0);
    api._free(name);
    this.pointer = wasm.memory().readInt32LE(this.#out);
    if (code !== SQLITE_OK) throw this.error(code);
  }

  /** True while a transaction is open. SQLite rolls a transaction back automatically after some errors. */
  get inTransaction(): boolean {
    return this.wasm.api._sqlite3_get_autocommit(this.pointer) === 0;
  }

  /** Rows that the last INSERT, UPDATE or DELETE changed. */
  get changes(): number {
    return this.wasm.api._sqlite3_changes(this.pointer);
  }

  get lastInsertRowid(): bigint {
    return this.wasm.api._sqlite3_last_insert_rowid(this.pointer);
  }

  /**
   * Compiles the first statement in `sql`, and puts the remaining text in the result's `tail`. Returns null if `sql` has no statement, for
   * example if it is only a comment. `sql` must not contain NUL.
   */
  prepare(sql: string): PreparedStatement | null {
    const { api, memory } = this.wasm;
    const text = copyTextIn(this.wasm, sql);
    try {
      const code = api._sqlite3_prepare_v2(this.pointer, text, -1, this.#out, this.#out + 4);
      if (code !== SQLITE_OK) throw this.error(code);
      const statement = memory().readInt32LE(this.#out);
      const tail = readText(this.wasm, memory().readInt32LE(this.#out + 4));
      return statement === 0 ? null : new PreparedStatement(this, statement, tail);
    } finally {
      api._free(text);
    }
  }

  /** Runs one statement without parameters and drops its rows. */
  run(sql: string): void {
    for (const _row of this.eachRow(sql));
  }

  /** Returns the first column of the first row, or undefined if there are no rows. */
  readValue(sql: string): SqlValue | undefined {
    for (const row of this.eachRow(sql)) return row.readColumn(0);
    return undefined;
  }

  /** Returns all rows of an internal schema query as text. NULL becomes "". */
  readRows(sql: string): readonly (readonly string[])[] {
    return Array.from(this.eachRow(sql), (row) =>
      Array.from({ length: row.columnCount }, (_, column) => String(row.readColumn(column) ?? "")),
    );
  }

  /** Iterates over a query without parameters. Each row is valid until the next iteration. */
  *eachRow(sql: string): Generator<PreparedStatement, void, undefined> {
    using statement = this.prepare(sql);
    while (statement?.step() === true) yield statement;
  }

  /** Copies rows from another connection without converting their values, and returns the row count. `table` may include a column list. */
  insertRows(table: string, rows: Iterable<PreparedStatement>): number {
    let insert: PreparedStatement | null = null;
    let count = 0;
    try {
      for (const row of rows) {
        insert ??= this.prepare(`INSERT INTO ${table} VALUES (${Array(row.columnCount).fill("?")})`);
        insert?.bindRow(row);
        insert?.runToEnd();
        count += 1;
      }
      return count;
    } finally {
      insert?.finalize();
    }
  }

  /**
   * Registers a scalar SQL function, replacing any built-in with the same name and arity. An exception must not unwind through C, so an
   * error from `call` is caught and then rethrown by `step`.
   */
  registerFunction(
    name: string,
    arity: number,
    call: (context: number, firstArgument: number) => void,
  ): void {
    const { api, memory } = this.wasm;
    const pointer = api.addFunction((context = 0, _count = 0, firstArgument = 0) => {
      try {
        call(context, arity > 0 ? memory().readInt32LE(firstArgument) : 0);
      } catch (error) {
        this.#thrownInFunction = error;
        api._sqlite3_result_error(context, this.#out, 0);
      }
    }, "viii");
    const text = copyTextIn(this.wasm, name);
    const code = api._sqlite3_create_function_v2(
      this.pointer,
      text,
      arity,
      UTF8_INNOCUOUS,
      0,
      pointer,
      0,
      0,
      0,
    );
    api._free(text);
    if (code !== SQLITE_OK) throw this.error(code);
  }

  /** All statements must have been finalized. */
  close(): void {
    const code = this.wasm.api._sqlite3_close_v2(this.pointer);
    if (code !== SQLITE_OK) throw new SqliteError(code, "the database could not be closed");
    this.wasm.api._free(this.#out);
  }

  [Symbol.dispose](): void {
    this.close();
  }

  error(code: number): Error {
    const thrown = this.#thrownInFunction;
    this.#thrownInFunction = undefined;
    if (thrown instanceof Error) return thrown;
    return new SqliteError(code, readText(this.wasm, this.wasm.api._sqlite3_errmsg(this.pointer)));
  }
}

/** Opens a database without a journal. If `use` fails or is interrupted, the file must be discarded. */
export function withUnjournaled<T>(
  wasm: SqliteWasm,
  path: string,
  use: (database: SqliteConnection) => T,
): T {
  using database = new SqliteConnection(wasm, path);
  // Set the locking mode first. If the file is in WAL mode, this build of SQLite can open it only with exclusive locking.
  for (const pragma of ["locking_mode = EXCLUSIVE", "journal_mode = OFF", "synchronous = OFF"])
    database.run(`PRAGMA ${pragma}`);
  return use(database);
}

/** Opens a database read-only for the duration of `use`. The file must not change in that time. */
export function withReadOnly<T>(wasm: SqliteWasm, path: string, use: (source: SqliteConnection) => T): T {
  using source = new SqliteConnection(wasm, path, "read-only");
  return use(source);
}
