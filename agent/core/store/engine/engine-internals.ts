import { invariant } from "../../../platform/invariant.ts";
import { VALUE_BYTES_MAX } from "../data/limits.ts";
import {
  SQLITE_ERROR,
  SQLITE_FULL,
  SQLITE_INTERRUPT,
  SQLITE_TOOBIG,
  SqliteError,
} from "../data/statement-error.ts";
import type { PreparedStatement } from "./prepared-statement.ts";
import { SqliteConnection } from "./sqlite-connection.ts";
import { readText, type SqliteWasm } from "./sqlite-wasm.ts";

/**
 * Access to the SQLite internals that the store needs and that the build does not export. They are read and written directly in SQLite's
 * memory. At startup, each is found by searching for known values and then tested, so the store never opens with an incompatible build.
 *
 * - The number of bytes drawn from SQLite's random generator (random.c: ChaCha20, whose state begins with "expand 32-byte k"). Since
 *   random() and randomblob() are replaced, a draw of 8 bytes means that SQLite chose a random rowid. SQLite does that once a table holds
 *   the largest possible rowid.
 * - The number of deferred foreign key violations (`sqlite3.nDeferredCons`). One SQLite transaction holds many entries, so each entry must
 *   be checked without waiting for COMMIT.
 * - The values of last_insert_rowid() and changes() (`sqlite3.lastRowid`, `sqlite3.nChange`), which must not depend on a node's history.
 * - The run-time limits (`sqlite3.aLimit`), which cap the length of a value and forbid ATTACH.
 * - SQLITE_DBCONFIG_DEFENSIVE (`sqlite3.flags`), which keeps user SQL from writing the shadow tables of a full-text index. Such a write
 *   would make the index's in-memory cache stale, and a restarted node would diverge.
 * - The statement journal flag (`Vdbe.usesStmtJournal`). SQLite omits the journal if it expects no error to need one. If an AUTOINCREMENT
 *   table then runs out of rowids, SQLite rolls back the whole transaction, including other entries.
 * - The declared types of a result's columns (`Vdbe.aColName`), by which drivers convert values.
 * - The flag that sqlite3_interrupt sets (`sqlite3.u1.isInterrupted`), which ends a slow query without ending the open transaction.
 */
export interface EngineInternals {
  /** Returns the total number of bytes drawn from SQLite's generator. The WAL draws 4 at a time, and a random rowid draws 8. */
  drawnBytes(): number;
  /** Counts the deferred foreign key violations in the open transaction, including those deferred by PRAGMA defer_foreign_keys. */
  deferredViolations(connection: SqliteConnection): number;
  /** Sets last_insert_rowid() to `rowid` and changes() to 0. */
  resetCounters(connection: SqliteConnection, rowid: bigint): void;
  /** Applies the store's limits to a connection and enables defensive mode. */
  setLimits(connection: SqliteConnection): void;
  /**
   * Calls `run` with defensive mode, foreign keys and CHECK constraints turned off, so that it can write shadow tables and rows that
   * violate those constraints. There must be no pending violation of a deferred foreign key.
   */
  unguarded<T>(connection: SqliteConnection, run: () => T): T;
  /** Works like PRAGMA foreign_keys, but also inside a transaction. Statements that are already compiled are not affected. */
  switchForeignKeys(connection: SqliteConnection, areChecked: boolean): void;
  /**
   * Gives the statement a journal, so that a failure rolls back only its own changes. The flag is lost if SQLite recompiles the statement,
   * either after a schema change or to plan for a parameter's value (such as the LIMIT of a SELECT).
   */
  journal(statement: PreparedStatement): void;
  /** Works like sqlite3_column_decltype for each column. The statement must not be an EXPLAIN, whose columns are not in that array. */
  declaredTypes(statement: PreparedStatement): readonly (string | null)[];
  /** While the flag is set, the running statement fails with SQLITE_INTERRUPT. It must be one that only reads. */
  setInterrupted(connection: SqliteConnection, isInterrupted: boolean): void;
}

const CHACHA_CONSTANT = Buffer.from("expand 32-byte k");
/** Static data lies at the start of the WebAssembly memory. */
const STATICS_BYTES_MAX = 1024 * 1024;
/** struct sqlite3PrngType { u32 s[16]; u8 out[64]; u8 n; }. s[12] counts blocks, and n counts the unused bytes of the current block. */
const PRNG_BLOCKS_OFFSET = 48;
const PRNG_LEFT_OFFSET = 128;
const PRNG_BLOCK_BYTES = 64;

/** SQLite's defaults (sqliteLimit.h) for LENGTH, SQL_LENGTH, COLUMN, EXPR_DEPTH, COMPOUND_SELECT, VDBE_OP, FUNCTION_ARG and ATTACHED. */
const DEFAULT_LIMITS = [1_000_000_000, 1_000_000_000, 2000, 1000, 500, 250_000_000, 1000, 10] as const;
const LIMIT_LENGTH = 0;
const LIMIT_ATTACHED = 7;
/** Bits of `sqlite3.flags`, from sqliteInt.h. `findFlags` locates that field by toggling the bits that a PRAGMA can set. */
const FLAG_DEFENSIVE = 0x10000000;
const FLAG_FOREIGN_KEYS = 0x4000;
const FLAG_IGNORE_CHECKS = 0x200;
const GUARDS = FLAG_DEFENSIVE | FLAG_FOREIGN_KEYS | FLAG_IGNORE_CHECKS;
const PRAGMA_FLAGS = [
  ["reverse_unordered_selects", 0x1000],
  ["recursive_triggers", 0x2000],
  ["cell_size_check", 0x200000],
  ["foreign_keys", FLAG_FOREIGN_KEYS],
  ["ignore_check_constraints", FLAG_IGNORE_CHECKS],
] as const;
/** `nDeferredImmCons` directly follows `nDeferredCons`. */
const IMMEDIATE_OFFSET = 8;
/** An upper bound on the size of struct sqlite3. */
const CONNECTION_BYTES_MAX = 1024;
/**
 * Sample statements, each with whether SQLite gives it a journal. SQLite does so if a statement may write several rows and may abort.
 * `findJournal` looks for the one bit that follows this pattern. With fewer samples, a bit of some pointer could match by coincidence.
 */
const JOURNALED_STATEMENTS = [
  ["INSERT INTO lax VALUES (1)", false],
  ["INSERT INTO lax SELECT 1", false],
  ["UPDATE lax SET a = 1", false],
  ["DELETE FROM lax", false],
  ["SELECT a FROM lax", false],
  ["INSERT INTO strict VALUES (1)", false],
  ["INSERT INTO strict SELECT 1", true],
  ["INSERT INTO strict SELECT a FROM lax", true],
  ["INSERT INTO strict VALUES (1), (2)", true],
  ["INSERT OR IGNORE INTO strict SELECT 1", false],
  ["UPDATE strict SET a = 1", true],
  ["UPDATE OR IGNORE strict SET a = 1", false],
] as const;
const JOURNALED_ROUNDS = 3;
/** An upper bound on the offsets of the fields in struct Vdbe that are used here. */
const STATEMENT_BYTES_MAX = 256;
/** struct Mem begins with a union of 8 bytes, and then has the pointer to its text. */
const VALUE_TEXT_OFFSET = 8;
/** An upper bound on the size of struct Mem. */
const VALUE_STRUCT_BYTES_MAX = 128;
/** SQLite allows a type name of any length, and a result may repeat it for each column. */
const DECLARED_TYPE_LENGTH_MAX = 256;

export function findEngineInternals(wasm: SqliteWasm): EngineInternals {
  using connection = new SqliteConnection(wasm, ":memory:");
  const drawnBytes = findDrawnBytes(connection);
  const limitsOffset = findLimits(connection);
  const deferredOffset = findDeferredViolations(connection);
  const flagsOffset = findFlags(connection);
  const journal = findJournal(connection);
  const resetCounters = findCounters(connection);
  /** Replaces the flags in `mask`, and returns their previous values. */
  const setFlags = ({ pointer }: SqliteConnection, mask: number, flags: number): number => {
    const before = wasm.memory().readInt32LE(pointer + flagsOffset);
    wasm.memory().writeInt32LE((before & ~mask) | flags, pointer + flagsOffset);
    return before & mask;
  };
  const internals: EngineInternals = {
    drawnBytes,
    resetCounters,
    deferredViolations: (target) =>
      readCounter(target, deferredOffset) + readCounter(target, deferredOffset + IMMEDIATE_OFFSET),
    switchForeignKeys(target, areChecked) {
      setFlags(target, FLAG_FOREIGN_KEYS, areChecked ? FLAG_FOREIGN_KEYS : 0);
    },
    unguarded(target, run) {
      const guards = setFlags(target, GUARDS, FLAG_IGNORE_CHECKS);
      try {
        return run();
      } finally {
        setFlags(target, GUARDS, guards);
      }
    },
    setLimits(target) {
      const limits = target.pointer + limitsOffset;
      wasm.memory().writeInt32LE(VALUE_BYTES_MAX, limits + 4 * LIMIT_LENGTH);
      wasm.memory().writeInt32LE(0, limits + 4 * LIMIT_ATTACHED);
      setFlags(target, FLAG_DEFENSIVE, FLAG_DEFENSIVE);
    },
    journal,
    declaredTypes: findDeclaredTypes(connection),
    setInterrupted: findInterrupt(connection),
  };
  internals.setLimits(connection);
  const run = (sql: string): void => connection.run(sql);
  requireFailure(`SELECT zeroblob(${VALUE_BYTES_MAX + 1})`, SQLITE_TOOBIG, run);
  requireFailure("ATTACH ':memory:' AS other", SQLITE_ERROR, run);
  connection.run("CREATE VIRTUAL TABLE words USING fts5 (a)");
  requireFailure("DELETE FROM words_data", SQLITE_ERROR, run);
  return internals;
}

/** Locates SQLite's random generator and returns a function that counts the bytes drawn. random() must not have been replaced yet. */
function findDrawnBytes(connection: SqliteConnection): () => number {
  const { wasm } = connection;
  connection.run("SELECT random()");
  const readAt = (state: number) => {
    const memory = wasm.memory();
    const blocks = memory.readUInt32LE(state + PRNG_BLOCKS_OFFSET);
    return blocks * PRNG_BLOCK_BYTES - memory.readUInt8(state + PRNG_LEFT_OFFSET);
  };
  const candidates: number[] = [];
  const statics = wasm.memory().subarray(0, STATICS_BYTES_MAX);
  for (let at = statics.indexOf(CHACHA_CONSTANT); at >= 0; at = statics.indexOf(CHACHA_CONSTANT, at + 1)) {
    candidates.push(at);
  }
  const found = candidates.find((state) => {
    const before = readAt(state);
    connection.run("SELECT random(), randomblob(100)");
    return readAt(state) - before === 108;
  });
  invariant(found !== undefined, notFound("random generator"));
  return () => readAt(found);
}

function findLimits({ wasm, pointer }: SqliteConnection): number {
  const memory = wasm.memory();
  const found = connectionOffsets(4).find((offset) =>
    DEFAULT_LIMITS.every((limit, id) => memory.readInt32LE(pointer + offset + 4 * id) === limit),
  );
  invariant(found !== undefined, notFound("run-time limits"));
  return found;
}

/** Returns the offset of SQLite's count of deferred foreign key violations. Finds it by causing violations and watching the memory. */
function findDeferredViolations(connection: SqliteConnection): number {
  connection.run("CREATE TABLE parent (id INTEGER PRIMARY KEY)");
  connection.run("CREATE TABLE child (parent REFERENCES parent DEFERRABLE INITIALLY DEFERRED)");
  connection.run("BEGIN");
  const found = findCounter(connection, "count of deferred violations", [
    ["INSERT INTO child VALUES (1), (2), (3)", 3],
    ["INSERT INTO child VALUES (4), (5)", 5],
    ["DELETE FROM child WHERE parent > 2", 2],
  ]);
  connection.run("CREATE TABLE strict_child (parent REFERENCES parent)");
  connection.run("PRAGMA defer_foreign_keys = ON");
  connection.run("INSERT INTO strict_child VALUES (1), (2), (3), (4)");
  const immediate = readCounter(connection, found + IMMEDIATE_OFFSET);
  connection.run("ROLLBACK");
  invariant(
    immediate === 4 && readCounter(connection, found) === 0,
    notFound("count of deferred violations"),
  );
  return found;
}

/** Locates the fields behind last_insert_rowid() and changes(), and returns a function that resets them. */
function findCounters(connection: SqliteConnection): EngineInternals["resetCounters"] {
  connection.run("CREATE TABLE counted (id INTEGER PRIMARY KEY)");
  const rowidOffset = findCounter(connection, "last rowid", [
    ["INSERT INTO counted VALUES (101), (102), (103)", 103],
    ["INSERT INTO counted VALUES (201), (202)", 202],
  ]);
  const changesOffset = findCounter(connection, "count of changes", [
    ["INSERT INTO counted VALUES (301), (302), (303)", 3],
    ["INSERT INTO counted VALUES (401), (402), (403), (404), (405)", 5],
    ["INSERT INTO counted VALUES (501), (502)", 2],
  ]);
  const reset: EngineInternals["resetCounters"] = ({ wasm, pointer }, rowid) => {
    wasm.memory().writeBigInt64LE(rowid, pointer + rowidOffset);
    wasm.memory().writeBigInt64LE(0n, pointer + changesOffset);
  };
  reset(connection, -7n);
  const seen = connection.readValue("SELECT last_insert_rowid() || ' ' || changes()");
  invariant(seen === "-7 0", notFound("last rowid and count of changes"));
  return reset;
}

/** Runs each step's SQL, and returns the offset of the connection's only 64-bit field that holds the step's `value` every time. */
function findCounter(
  connection: SqliteConnection,
  what: string,
  steps: readonly (readonly [sql: string, value: number])[],
): number {
  let candidates = connectionOffsets(8);
  for (const [sql, value] of steps) {
    connection.run(sql);
    candidates = candidates.filter((offset) => readCounter(connection, offset) === value);
  }
  return requireOne(candidates, what);
}

function readCounter({ wasm, pointer }: SqliteConnection, offset: number): number {
  return Number(wasm.memory().readBigInt64LE(pointer + offset));
}

/** Returns the offset of `sqlite3.flags`. Finds it by toggling each of `PRAGMA_FLAGS` and seeing which 32-bit word changes to match. */
function findFlags(connection: SqliteConnection): number {
  const { wasm, pointer } = connection;
  let candidates = connectionOffsets(4);
  for (const [pragma, flag] of PRAGMA_FLAGS) {
    for (const isOn of [true, false]) {
      connection.run(`PRAGMA ${pragma} = ${isOn ? "ON" : "OFF"}`);
      const memory = wasm.memory();
      candidates = candidates.filter((at) => (memory.readInt32LE(pointer + at) & flag) === (isOn ? flag : 0));
    }
  }
  return requireOne(candidates, "connection flags");
}

/** Returns all offsets at which a connection may have a field of this size. */
function connectionOffsets(fieldBytes: number): readonly number[] {
  return offsetsBelow(CONNECTION_BYTES_MAX, fieldBytes);
}

function offsetsBelow(end: number, step: number): readonly number[] {
  return Array.from({ length: end / step }, (_, nth) => nth * step);
}

function requireOne([found, ...others]: readonly number[], what: string): number {
  invariant(found !== undefined && others.length === 0, notFound(what));
  return found;
}

function notFound(what: string): string {
  return `this build of SQLite does not have its ${what} in the expected place`;
}

/** Locates the journal flag by comparing the compiled `JOURNALED_STATEMENTS`. Returns a function that sets the flag on a statement. */
function findJournal(connection: SqliteConnection): (statement: PreparedStatement) => void {
  const { wasm } = connection;
  connection.run("CREATE TABLE lax (a)");
  connection.run("CREATE TABLE strict (a NOT NULL UNIQUE)");
  const statements = Array.from({ length: JOURNALED_ROUNDS }, () => JOURNALED_STATEMENTS)
    .flat()
    .map(([sql, isJournaled]) => ({ prepared: requireStatement(connection, sql), isJournaled }));
  const memory = wasm.memory();
  const bits = Array.from({ length: STATEMENT_BYTES_MAX * 8 }, (_, bit) => bit);
  const candidates = bits.filter((bit) =>
    statements.every(({ prepared, isJournaled }) => {
      const byte = memory[prepared.pointer + (bit >> 3)] ?? 0;
      return ((byte >> (bit & 7)) & 1) === (isJournaled ? 1 : 0);
    }),
  );
  for (const { prepared } of statements) prepared.finalize();
  const found = requireOne(candidates, "statement flags");
  const journal = ({ pointer }: PreparedStatement): void => {
    const at = pointer + (found >> 3);
    wasm.memory()[at] = (wasm.memory()[at] ?? 0) | (1 << (found & 7));
  };
  requireJournal(connection, journal);
  return journal;
}

function requireJournal(connection: SqliteConnection, journal: (statement: PreparedStatement) => void): void {
  connection.run("CREATE TABLE full (id INTEGER PRIMARY KEY AUTOINCREMENT, a)");
  connection.run("INSERT INTO full VALUES (9223372036854775807, 0)");
  const statement = requireStatement(connection, "INSERT INTO full (a) VALUES (1)");
  journal(statement);
  connection.run("BEGIN");
  requireFailure("an INSERT without a rowid left", SQLITE_FULL, () => statement.runToEnd());
  invariant(connection.inTransaction, "SQLite ends the transaction of a statement that has a journal");
  connection.run("ROLLBACK");
  statement.finalize();
}

/** Locates the array of values that holds the names of a result's columns, and after those their declared types. */
function findDeclaredTypes(connection: SqliteConnection): EngineInternals["declaredTypes"] {
  const { wasm } = connection;
  connection.run("CREATE TABLE typed (price DECIMAL(8, 2), at DATETIME)");
  using sample = requireStatement(connection, "SELECT price, 1, at FROM typed");
  const names = [0, 1, 2].map((column) => wasm.api._sqlite3_column_name(sample.pointer, column));
  const hasName = (value: number, column: number): boolean =>
    readPointer(wasm, value + VALUE_TEXT_OFFSET) === names[column];
  const offset = requireOne(
    offsetsBelow(STATEMENT_BYTES_MAX, 4).filter((at) => hasName(readPointer(wasm, sample.pointer + at), 0)),
    "column names",
  );
  const first = readPointer(wasm, sample.pointer + offset);
  const valueBytes = requireOne(
    offsetsBelow(VALUE_STRUCT_BYTES_MAX, 4).filter(
      (size) => hasName(first + size, 1) && hasName(first + 2 * size, 2),
    ),
    "column names",
  );
  const declaredTypes: EngineInternals["declaredTypes"] = ({ pointer, columnCount }) => {
    const types = readPointer(wasm, pointer + offset) + columnCount * valueBytes;
    return Array.from({ length: columnCount }, (_, column) => {
      const text = wasm.api._sqlite3_value_text(types + column * valueBytes);
      return text === 0 ? null : readText(wasm, text).slice(0, DECLARED_TYPE_LENGTH_MAX);
    });
  };
  invariant(declaredTypes(sample).join("|") === "DECIMAL(8, 2)||DATETIME", notFound("declared types"));
  return declaredTypes;
}

/** Locates the interrupt flag. It is the next field, aligned as a double, after the value that holds the last error's message. */
function findInterrupt(connection: SqliteConnection): EngineInternals["setInterrupted"] {
  const { wasm, pointer } = connection;
  requireFailure("SELECT nothing", SQLITE_ERROR, (sql) => connection.run(sql));
  const message = wasm.api._sqlite3_errmsg(pointer);
  const holdsMessage = (at: number): boolean =>
    readPointer(wasm, readPointer(wasm, pointer + at) + VALUE_TEXT_OFFSET) === message;
  const offset = 8 * Math.ceil((requireOne(connectionOffsets(4).filter(holdsMessage), "last error") + 4) / 8);
  const setInterrupted: EngineInternals["setInterrupted"] = (target, isInterrupted) =>
    void wasm.memory().writeInt32LE(Number(isInterrupted), target.pointer + offset);
  using sample = requireStatement(connection, "VALUES (1), (2)");
  sample.step();
  setInterrupted(connection, true);
  requireFailure("an interrupted query", SQLITE_INTERRUPT, () => sample.step());
  setInterrupted(connection, false);
  return setInterrupted;
}

/** Returns 0 if `at` is outside the memory, as it may be for a candidate that is no pointer. */
function readPointer({ memory }: SqliteWasm, at: number): number {
  return at + 4 <= memory().length ? memory().readUInt32LE(at) : 0;
}

function requireStatement(connection: SqliteConnection, sql: string): PreparedStatement {
  const statement = connection.prepare(sql);
  invariant(statement !== null, `${sql} is a statement`);
  return statement;
}

function requireFailure(sql: string, primaryCode: number, run: (sql: string) => void): void {
  let code = 0;
  try {
    run(sql);
  } catch (error) {
    if (!(error instanceof SqliteError)) throw error;
    code = error.primaryCode;
  }
  invariant(code === primaryCode, `SQLite did not reject ${sql}`);
}
