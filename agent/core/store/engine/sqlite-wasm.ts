import fs from "node:fs";
import { invariant } from "../../../platform/invariant.ts";
import { QUERY_MEMORY_MAX } from "../data/limits.ts";
import { SQLITE_NOMEM, SqliteError } from "../data/statement-error.ts";
import { offsetAt, type TimeZone, UTC } from "../data/time-zone.ts";

/**
 * SQLite's C interface as `node-sqlite3-wasm` exports it. Pointers are numbers. The package's own classes are not used, because they key
 * rows by column name, truncate text at NUL and hide the error codes.
 */
interface SqliteApi {
  _malloc(size: number): number;
  _free(pointer: number): void;
  _sqlite3_open_v2(path: number, db: number, flags: number, vfs: number): number;
  _sqlite3_close_v2(db: number): number;
  _sqlite3_errmsg(db: number): number;
  _sqlite3_get_autocommit(db: number): number;
  _sqlite3_changes(db: number): number;
  _sqlite3_last_insert_rowid(db: number): bigint;
  _sqlite3_prepare_v2(db: number, sql: number, length: number, statement: number, tail: number): number;
  _sqlite3_step(statement: number): number;
  _sqlite3_reset(statement: number): number;
  _sqlite3_clear_bindings(statement: number): number;
  _sqlite3_finalize(statement: number): number;
  _sqlite3_bind_null(statement: number, position: number): number;
  _sqlite3_bind_int64(statement: number, position: number, value: bigint): number;
  _sqlite3_bind_double(statement: number, position: number, value: number): number;
  _sqlite3_bind_text(statement: number, position: number, text: number, size: number, free: number): number;
  _sqlite3_bind_blob(statement: number, position: number, blob: number, size: number, free: number): number;
  _sqlite3_bind_parameter_index(statement: number, name: number): number;
  _sqlite3_column_count(statement: number): number;
  _sqlite3_column_name(statement: number, column: number): number;
  _sqlite3_column_type(statement: number, column: number): number;
  _sqlite3_column_int64(statement: number, column: number): bigint;
  _sqlite3_column_double(statement: number, column: number): number;
  _sqlite3_column_text(statement: number, column: number): number;
  _sqlite3_column_blob(statement: number, column: number): number;
  _sqlite3_column_bytes(statement: number, column: number): number;
  _sqlite3_create_function_v2(
    db: number,
    name: number,
    arity: number,
    flags: number,
    data: number,
    call: number,
    step: number,
    final: number,
    free: number,
  ): number;
  _sqlite3_value_int64(value: number): bigint;
  _sqlite3_value_text(value: number): number;
  _sqlite3_result_int64(context: number, value: bigint): void;
  _sqlite3_result_blob(context: number, blob: number, size: number, free: number): void;
  _sqlite3_result_error(context: number, message: number, size: number): void;
  /** Makes a JavaScript function callable from C. `signature` uses Emscripten's notation: `viii` is three ints and no result. */
  addFunction(callback: (...args: number[]) => void, signature: string): number;
}

export interface SqliteWasm {
  readonly api: SqliteApi;
  /** Returns the module's current memory. Do not keep the buffer across a call to `api`, because growing the memory replaces it. */
  memory(): Buffer;
  /** The size in bytes beyond which the memory may not grow. At the limit SQLite reports "out of memory". The memory never shrinks. */
  memoryLimit: number;
  readonly writes: DiskWrites;
  /** The zone for the `localtime` and `utc` modifiers on all connections of this thread. Defaults to UTC, not to the process's zone. */
  timeZone: TimeZone;
  /** While this is set, it sees all of SQLite's reads in this thread. So only one connection may be in use meanwhile. */
  readHook: ReadHook | null;
}

interface ReadHook {
  /** Replaces the size of the database file. */
  readonly fileBytes?: number;
  /** Returns true if it has filled `target`, and false if SQLite is to read the file. No read spans two pages. */
  read(target: Uint8Array, position: number): boolean;
}

/**
 * Emscripten's minified names for the functions that we call or replace behind the package's back. They shift between its releases, so
 * each is tested when SQLite loads. Look them up in `assignWasmExports` and `wasmImports` in the package's JavaScript.
 */
const MINIFIED = {
  stackRestore: "ta",
  stackAlloc: "ua",
  stackGetCurrent: "va",
  importModule: "a",
  localtime: "o",
} as const;

/**
 * Loads SQLite into this thread. Call this once per thread, before anything else imports `node-sqlite3-wasm`. That package does not expose
 * its memory and stack, so this function obtains them by intercepting the `WebAssembly.Instance` constructor.
 */
export async function loadSqliteWasm(): Promise<SqliteWasm> {
  const Instance = WebAssembly.Instance;
  let exports: Readonly<Record<string, unknown>> = {};
  WebAssembly.Instance = class extends Instance {
    constructor(...[module, imports]: ConstructorParameters<typeof Instance>) {
      const localtime = (timeS: bigint, tm: number) => writeLocalTime(wasm, Number(timeS), tm);
      const functions = { ...imports?.[MINIFIED.importModule], [MINIFIED.localtime]: localtime };
      super(module, { [MINIFIED.importModule]: functions });
      exports = this.exports;
    }
  };
  let api: unknown;
  try {
    api = Reflect.get(await import("node-sqlite3-wasm"), "default");
  } finally {
    WebAssembly.Instance = Instance;
  }
  const memory = Object.values(exports).find((value) => value instanceof WebAssembly.Memory);
  invariant(
    memory !== undefined,
    "node-sqlite3-wasm was loaded before loadSqliteWasm(), or changed its shape",
  );
  invariant(isSqliteApi(api), "node-sqlite3-wasm does not export all of SqliteApi");
  enlargeStack(exports, api._malloc);
  const grow = memory.grow.bind(memory);
  memory.grow = (pages) => {
    const size = memory.buffer.byteLength + pages * WASM_PAGE_BYTES;
    if (size > wasm.memoryLimit)
      throw new RangeError(`SQLite needs ${size} bytes of memory, which exceeds the limit`);
    return grow(pages);
  };
  let view = Buffer.from(memory.buffer);
  const wasm: SqliteWasm = {
    api,
    memory() {
      // Growing detaches the old buffer, which leaves the view empty. That is cheaper to test than `memory.buffer`.
      if (view.length === 0) view = Buffer.from(memory.buffer);
      return view;
    },
    memoryLimit: Number.POSITIVE_INFINITY,
    writes: countDiskWrites(),
    timeZone: UTC,
    readHook: null,
  };
  installReadHook(wasm);
  requireOwnLocalTime(wasm);
  return wasm;
}

/** Limits SQLite's memory during `run`, which must not change the replicated state. See `QUERY_MEMORY_MAX`. */
export function withMemoryLimit<T>(wasm: SqliteWasm, run: () => T, bytesMax = QUERY_MEMORY_MAX): T {
  wasm.memoryLimit = Math.min(bytesMax, QUERY_MEMORY_MAX);
  try {
    return run();
  } finally {
    wasm.memoryLimit = Number.POSITIVE_INFINITY;
  }
}

/** Makes `timeMs` the value of 'now' during `run`. This build asks `Date.now` for the time. */
export function atTime<T>(timeMs: number, run: () => T): T {
  const { now } = Date;
  Date.now = () => timeMs;
  try {
    return run();
  } finally {
    Date.now = now;
  }
}

/** Throws if SQLite returned a null pointer, which means that it is out of memory. */
export function requirePointer(pointer: number): number {
  if (pointer === 0) throw new SqliteError(SQLITE_NOMEM, "out of memory");
  return pointer;
}

/** Copies `bytes` into SQLite's memory. The caller must free the copy. One extra byte gives even an empty value a non-null pointer. */
export function copyIn({ api, memory }: SqliteWasm, bytes: Uint8Array): number {
  const pointer = requirePointer(api._malloc(bytes.byteLength + 1));
  memory().set(bytes, pointer);
  return pointer;
}

/** Like `copyIn`, for a NUL-terminated text. */
export function copyTextIn({ api, memory }: SqliteWasm, text: string): number {
  const size = Buffer.byteLength(text);
  const pointer = requirePointer(api._malloc(size + 1));
  memory()[pointer + memory().write(text, pointer, size)] = 0;
  return pointer;
}

/** Reads the NUL-terminated text at `pointer`. */
export function readText({ memory }: SqliteWasm, pointer: number): string {
  return memory().toString("utf8", pointer, memory().indexOf(0, pointer));
}

/** Fills the fields of C's `struct tm` that SQLite reads. Returns 0 for success. */
function writeLocalTime({ timeZone, memory }: SqliteWasm, timeS: number, tm: number): number {
  const local = new Date(1_000 * (timeS + offsetAt(timeZone, timeS)));
  const time = [local.getUTCSeconds(), local.getUTCMinutes(), local.getUTCHours()];
  const date = [local.getUTCDate(), local.getUTCMonth(), local.getUTCFullYear() - 1900];
  for (const [nth, field] of [...time, ...date].entries()) memory().writeInt32LE(field, tm + 4 * nth);
  return 0;
}

/** No real zone has this offset, so the process's own zone cannot pass the test. */
const PROBE_OFFSET_S = 4_321;

/** Verifies that `localtime` reaches `writeLocalTime`. Otherwise each replica would silently use the zone of its own process. */
function requireOwnLocalTime(wasm: SqliteWasm): void {
  const { api, memory } = wasm;
  const out = requirePointer(api._malloc(4));
  const path = copyTextIn(wasm, ":memory:");
  const sql = copyTextIn(wasm, "SELECT unixepoch(0, 'unixepoch', 'localtime')");
  api._sqlite3_open_v2(path, out, OPEN_READWRITE, 0);
  const db = memory().readInt32LE(out);
  api._sqlite3_prepare_v2(db, sql, -1, out, 0);
  const statement = memory().readInt32LE(out);
  wasm.timeZone = { ...UTC, offsets: [[0, PROBE_OFFSET_S]] };
  api._sqlite3_step(statement);
  wasm.timeZone = UTC;
  const offsetS = Number(api._sqlite3_column_int64(statement, 0));
  api._sqlite3_finalize(statement);
  api._sqlite3_close_v2(db);
  for (const pointer of [out, path, sql]) api._free(pointer);
  invariant(offsetS === PROBE_OFFSET_S, "node-sqlite3-wasm imports local time by another name in this build");
}

/** A flag for `sqlite3_open_v2`, from sqlite3.h. */
export const OPEN_READWRITE = 0x2;

const WASM_PAGE_BYTES = 64 * 1024;

const API_NAMES = [
  "_malloc",
  "_free",
  "_sqlite3_open_v2",
  "_sqlite3_close_v2",
  "_sqlite3_errmsg",
  "_sqlite3_get_autocommit",
  "_sqlite3_changes",
  "_sqlite3_last_insert_rowid",
  "_sqlite3_prepare_v2",
  "_sqlite3_step",
  "_sqlite3_reset",
  "_sqlite3_clear_bindings",
  "_sqlite3_finalize",
  "_sqlite3_bind_null",
  "_sqlite3_bind_int64",
  "_sqlite3_bind_double",
  "_sqlite3_bind_text",
  "_sqlite3_bind_blob",
  "_sqlite3_bind_parameter_index",
  "_sqlite3_column_count",
  "_sqlite3_column_name",
  "_sqlite3_column_type",
  "_sqlite3_column_int64",
  "_sqlite3_column_double",
  "_sqlite3_column_text",
  "_sqlite3_column_blob",
  "_sqlite3_column_bytes",
  "_sqlite3_create_function_v2",
  "_sqlite3_value_int64",
  "_sqlite3_value_text",
  "_sqlite3_result_int64",
  "_sqlite3_result_blob",
  "_sqlite3_result_error",
  "addFunction",
] as const satisfies readonly (keyof SqliteApi)[];

function isSqliteApi(value: unknown): value is SqliteApi {
  if (typeof value !== "object" || value === null) return false;
  return API_NAMES.every((name) => typeof Reflect.get(value, name) === "function");
}

/** The size of the C stack. It is several times what SQLite needs for the most deeply nested expression, view or trigger that it allows. */
const STACK_BYTES = 4 * 1024 * 1024;
/** The C ABI requires an aligned stack. */
const STACK_ALIGNMENT = 16;

/**
 * Gives the module a larger C stack. The build's own stack is 64 KiB and has no guard, so a few hundred nested calls in one statement
 * (`abs(abs(...` or deeply nested views) overflow into SQLite's data. That would corrupt every replica at once.
 * The stack is ordinary memory, so it can be moved while it is empty. First verify that the minified names really are the stack functions.
 */
function enlargeStack(exports: Readonly<Record<string, unknown>>, malloc: (size: number) => number): void {
  const setPointer = requireFunction(exports, MINIFIED.stackRestore);
  const allocate = requireFunction(exports, MINIFIED.stackAlloc);
  const getPointer = requireFunction(exports, MINIFIED.stackGetCurrent);
  const before = getPointer();
  const isStack =
    typeof before === "number" &&
    allocate(STACK_ALIGNMENT) === before - STACK_ALIGNMENT &&
    getPointer() === before - STACK_ALIGNMENT;
  invariant(isStack, "the stack functions of node-sqlite3-wasm have other names in this build");
  setPointer(before);
  const block = malloc(STACK_BYTES);
  invariant(block > 0, "no memory for SQLite's stack");
  const top = (block + STACK_BYTES) & -STACK_ALIGNMENT;
  setPointer(top);
  invariant(getPointer() === top, "SQLite's stack did not move");
}

function requireFunction(
  exports: Readonly<Record<string, unknown>>,
  name: string,
): (value?: number) => unknown {
  const value = exports[name];
  invariant(typeof value === "function", `node-sqlite3-wasm does not export ${name}`);
  return (...parameters) => Reflect.apply(value, undefined, parameters);
}

/** Counts and limits SQLite's file writes in this thread. Even an uncommitted transaction writes to disk if it overflows the cache. */
interface DiskWrites {
  /** The total written so far. */
  readonly bytes: number;
  /** True once a write has exceeded the limit. Calling `limit` resets this flag. */
  readonly isExceeded: boolean;
  /** Lets SQLite write another `bytes` bytes. After that every write fails, and SQLite reports an I/O error. */
  limit(bytes: number): void;
}

/**
 * A thread syncs each time it has written this many bytes. Otherwise a large transaction would end with one sync that could take minutes on
 * an SD card. That sync would show no progress and would block the Raft log.
 */
const UNSYNCED_BYTES_MAX = 16 * 1024 * 1024;

/** Counts SQLite's writes by wrapping `fs.writeSync`, which this build uses to write files. Call this once per thread. */
function countDiskWrites(): DiskWrites {
  const { writeSync } = fs;
  let bytes = 0;
  let left = Number.POSITIVE_INFINITY;
  let isExceeded = false;
  const counted = (
    file: number,
    buffer: Uint8Array,
    offset = 0,
    length = buffer.byteLength - offset,
    position: number | null = null,
  ): number => {
    left -= length;
    isExceeded ||= left < 0;
    if (isExceeded) throw new RangeError("SQLite exceeded the write limit");
    // A finite limit means that this is a dry run. Its pages will be discarded, so they need no sync.
    const isKept = left === Number.POSITIVE_INFINITY;
    if (isKept && (bytes % UNSYNCED_BYTES_MAX) + length >= UNSYNCED_BYTES_MAX) fs.fdatasyncSync(file);
    bytes += length;
    return writeSync(file, buffer, offset, length, position);
  };
  Object.assign(fs, { writeSync: counted });
  return {
    get bytes() {
      return bytes;
    },
    get isExceeded() {
      return isExceeded;
    },
    limit(most) {
      left = most;
      isExceeded = false;
    },
  };
}

/** Connects `wasm.readHook` by wrapping the two functions of `fs` with which this build reads files. Call this once per thread. */
function installReadHook(wasm: SqliteWasm): void {
  const { readSync, fstatSync } = fs;
  const hookedRead = (...parameters: Parameters<typeof readSync>): number => {
    const [, target, , , position] = parameters as readonly unknown[];
    const { readHook } = wasm;
    const isSqlites = readHook && target instanceof Uint8Array && target.buffer === wasm.memory().buffer;
    return isSqlites && readHook.read(target, Number(position)) ? target.length : readSync(...parameters);
  };
  const hookedStat = (...parameters: Parameters<typeof fstatSync>): unknown => {
    const size = wasm.readHook?.fileBytes;
    return size === undefined ? fstatSync(...parameters) : { size };
  };
  Object.assign(fs, { readSync: hookedRead, fstatSync: hookedStat });
}
