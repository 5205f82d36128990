import { hash } from "node:crypto";
import { existsSync, rmdirSync, statfsSync, statSync } from "node:fs";
import { LRUCache } from "lru-cache";
import { invariant } from "../../../platform/invariant.ts";
import {
  PAGE_BYTES,
  PINNED_WAL_FRAMES_MIN,
  STATEMENT_CACHE_BYTES_MAX,
  STATEMENT_CACHE_COUNT_MAX,
  WAL_FRAMES_MAX,
} from "../data/limits.ts";
import type { SnapshotHandle } from "../data/snapshot-handle.ts";
import type { LogPosition, SqlValue } from "../data/types.ts";
import { changesSchema, readVerb } from "../sql/sql-shape.ts";
import { isCheckedAtOpen, requireIntact } from "./database-check.ts";
import type { EngineInternals } from "./engine-internals.ts";
import { PageGuard } from "./page-guard.ts";
import { type PageSnapshot, PageSnapshots } from "./page-snapshot.ts";
import type { PreparedStatement } from "./prepared-statement.ts";
import { SqliteConnection } from "./sqlite-connection.ts";
import type { SqliteWasm } from "./sqlite-wasm.ts";

const DIGEST_KINDS = { results: 1, configuration: 2 } as const;

/** Every file stores its own metadata in this table, so that the file is self-contained. */
const META_SCHEMA =
  "CREATE TABLE IF NOT EXISTS _trivet_meta (key TEXT PRIMARY KEY, value ANY NOT NULL) STRICT, WITHOUT ROWID";

/** Runs at every open, so that a WAL always exists. To `PageGuard`, a missing WAL means that another program opened the file. */
const COUNT_OPEN =
  "INSERT INTO _trivet_meta VALUES ('opened', 1) ON CONFLICT DO UPDATE SET value = value + 1";
/** This PRAGMA must run before the first access to the file. Otherwise WAL mode silently stays off. */
const EXCLUSIVE = "PRAGMA locking_mode = EXCLUSIVE";
const WAL_MODE = "PRAGMA journal_mode = WAL";

/**
 * With synchronous = NORMAL a commit is not synced, which is safe because the Raft log can replay it. A checkpoint syncs the WAL before it
 * copies pages, and syncs the database afterwards (see SQLite's documentation of PRAGMA synchronous). Automatic checkpoints are off because
 * they hide their errors.
 * `COUNT_OPEN` runs after these statements, so that no log entry writes the first WAL frame. Writing that frame draws 8 bytes from SQLite's
 * random generator. During an entry, that draw would be mistaken for a random rowid (see `EngineInternals`).
 */
const SETUP = [
  "PRAGMA synchronous = NORMAL",
  "PRAGMA wal_autocheckpoint = 0",
  "PRAGMA journal_size_limit = 8388608",
  "PRAGMA temp_store = MEMORY",
  "PRAGMA foreign_keys = ON",
  META_SCHEMA,
  // Create these rows up front, because nodes commit at different entries and ANALYZE must count the same rows on every node.
  "INSERT INTO _trivet_meta VALUES ('applied_index', 0), ('applied_term', 0), ('digest', zeroblob(32)), ('last_time_ms', 0) ON CONFLICT DO NOTHING",
] as const;

/**
 * One of the two databases. A single SQLite transaction holds all entries applied since the last commit, together with the log position and
 * the running hash of the results.
 */
export class DatabaseFile {
  readonly connection: SqliteConnection;
  readonly internals: EngineInternals;
  readonly #path: string;
  readonly statements: StatementCache;
  /** Detects corruption of the file on disk. */
  readonly pages: PageGuard;
  readonly snapshots: PageSnapshots;
  /** The running hash of results. It is a latin1 string, because allocating a buffer for each hash would cost more than the hashing. */
  #digest: string;
  /** See `writeMetaLater`. */
  readonly #unsavedMeta = new Map<string, SqlValue>();
  #committed: LogPosition;
  #committedTimeMs: number;
  /** The maximum number of WAL frames while the file is pinned. Null if it is not pinned. */
  #pinnedFramesMax: number | null = null;

  /**
   * Opens or creates the file, and runs `schema` to create any missing reserved tables. It also removes any SQLite lock that a killed
   * process left behind, so the caller must have exclusive use of the data directory. In this build, that lock is a directory.
   */
  constructor(
    wasm: SqliteWasm,
    internals: EngineInternals,
    file: {
      readonly path: string;
      readonly cacheKib: number;
      readonly schema: readonly string[];
      readonly mayBeDamaged: boolean;
      /** The snapshots of this file that an earlier thread has taken. */
      readonly snapshots?: readonly PageSnapshot[];
    },
  ) {
    this.internals = internals;
    this.#path = file.path;
    const lock = `${file.path}.lock`;
    if (existsSync(lock)) rmdirSync(lock);
    this.pages = new PageGuard(file.path);
    this.snapshots = new PageSnapshots(file.path, file.snapshots ?? []);
    this.connection = new SqliteConnection(wasm, file.path);
    internals.setLimits(this.connection);
    this.connection.run(EXCLUSIVE);
    const { hasChecksums } = this.pages;
    if (file.mayBeDamaged && isCheckedAtOpen(file.path, hasChecksums)) requireIntact(this.connection);
    // Incremental vacuum lets the file shrink later, and can be enabled only on a new file.
    if (this.connection.readValue("PRAGMA page_count") === 0)
      this.connection.run("PRAGMA auto_vacuum = INCREMENTAL");
    this.connection.run(WAL_MODE);
    this.pages.enter();
    for (const sql of [...SETUP, ...file.schema, COUNT_OPEN]) this.connection.run(sql);
    this.connection.run(`PRAGMA cache_size = ${-file.cacheKib}`);
    invariant(this.connection.readValue("PRAGMA journal_mode") === "wal", `${file.path} is not in WAL mode`);
    invariant(this.connection.readValue("PRAGMA page_size") === PAGE_BYTES, `${file.path} has other pages`);
    this.statements = new StatementCache(this.connection, internals);
    if (this.pages.isCheckpointInterrupted) this.checkpoint();
    this.#committed = {
      index: Number(this.readMeta("applied_index")),
      term: Number(this.readMeta("applied_term")),
    };
    this.#committedTimeMs = Number(this.readMeta("last_time_ms"));
    const digest = this.readMeta("digest");
    invariant(digest instanceof Uint8Array, "the running hash is missing");
    this.#digest = Buffer.from(digest).toString("latin1");
  }

  /** The last entry in the file's committed transactions. */
  get committed(): LogPosition {
    return this.#committed;
  }

  /** The timestamp of the newest command in the file's committed transactions. */
  get committedTimeMs(): number {
    return this.#committedTimeMs;
  }

  /** The running hash as of the last applied entry. `commit` saves it. */
  get digest(): Uint8Array {
    return Buffer.from(this.#digest, "latin1");
  }

  /** The size of the database, including pages that are not yet checkpointed or committed. */
  get bytes(): number {
    return this.#pages() * PAGE_BYTES;
  }

  /** `bytes` without the free pages. */
  get usedBytes(): number {
    return this.bytes - this.freeBytes;
  }

  /** The part of `bytes` that is in free pages. */
  get freeBytes(): number {
    return Number(this.readNumber("PRAGMA freelist_count")) * PAGE_BYTES;
  }

  /** The largest WAL that is safe with the current free disk space. A checkpoint needs room to copy the WAL's new pages into the file. */
  get walBytesAffordable(): number {
    const { bavail, bsize } = statfsSync(this.#path);
    return (bavail * bsize) / 8;
  }

  /**
   * Extends the running hash of the file's results:
   *     digest = SHA-256(previous digest | entry index, 8 bytes big endian | kind, 1 byte | content)
   * If two files applied the same entries and their digests differ, they have diverged. The digest is stored in the file, so neither its
   * inputs nor the formula may ever change.
   */
  addToDigest(index: number, kind: keyof typeof DIGEST_KINDS, content: Uint8Array): void {
    const input = Buffer.allocUnsafe(this.#digest.length + 9 + content.byteLength);
    const kindAt = input.writeBigUInt64BE(BigInt(index), input.write(this.#digest, "latin1"));
    input.set(content, input.writeUInt8(DIGEST_KINDS[kind], kindAt));
    this.#digest = hash("sha256", input, "binary");
  }

  begin(): void {
    if (!this.connection.inTransaction) this.run("BEGIN IMMEDIATE");
  }

  /** Commits the entries up to `position`, and stores that position and `lastTimeMs` with them. Not durable until the next checkpoint. */
  commit(position: LogPosition, lastTimeMs: number): void {
    invariant(position.index > this.#committed.index, "a commit moves the position forward");
    this.begin();
    this.run(
      "INSERT OR REPLACE INTO _trivet_meta VALUES ('applied_index', ?), ('applied_term', ?), ('last_time_ms', ?)",
      [position.index, position.term, lastTimeMs],
    );
    this.saveMeta();
    this.run("COMMIT");
    this.#committed = position;
    this.#committedTimeMs = lastTimeMs;
    const framesMax = Math.min(WAL_FRAMES_MAX, this.walBytesAffordable / PAGE_BYTES);
    if (!this.isPinned && this.#walFrames() > framesMax) this.checkpoint();
  }

  /** Suspends or resumes checkpoints. A pinned file stays unchanged. */
  setPinned(isPinned: boolean): void {
    // Sending a large file as a snapshot takes longer, so let the WAL grow as large as the file. Assume that the disk has space for both.
    this.#pinnedFramesMax = isPinned ? Math.max(PINNED_WAL_FRAMES_MIN, this.#pages()) : null;
  }

  get isPinned(): boolean {
    return this.#pinnedFramesMax !== null;
  }

  /** True if the file is pinned and its WAL has grown so long that the checkpoint cannot be postponed any further. */
  get hasOutgrownPin(): boolean {
    return this.#pinnedFramesMax !== null && this.#walFrames() > this.#pinnedFramesMax;
  }

  /** No transaction may be open. */
  takeSnapshot(handle: SnapshotHandle): PageSnapshot {
    return this.snapshots.take(handle, { pageCount: this.#pages(), walFrames: this.#walFrames() });
  }

  /** Durably moves the committed pages from the WAL into the file. No transaction may be open. */
  checkpoint(): void {
    invariant(!this.isPinned, "the file is pinned: a checkpoint would change it");
    const frames = this.#walFrames();
    this.snapshots.preserve({ pageCount: this.#pages(), walFrames: frames }, this.walBytesAffordable);
    if (frames > 0) this.pages.prepare(frames);
    const isBlocked = this.connection.readValue("PRAGMA wal_checkpoint(TRUNCATE)");
    invariant(isBlocked === 0, "a checkpoint is blocked although there is one connection");
    this.pages.finish();
  }

  /** Checkpoints if the WAL is oversized, as it can be after a large rollback. No transaction may be open. */
  maybeShrinkLog(): void {
    if (this.isPinned) return;
    const log = statSync(`${this.#path}-wal`, { throwIfNoEntry: false });
    if (log !== undefined && log.size > 2 * WAL_FRAMES_MAX * PAGE_BYTES) this.checkpoint();
  }

  /** Closes without committing. An open transaction is rolled back, as after a crash. */
  close(): void {
    try {
      const isInFile = !this.connection.inTransaction && this.#walFrames() === 0;
      if (isInFile) this.pages.leave();
    } finally {
      this.statements.clear();
      this.connection.close();
    }
  }

  /** Runs an internal statement and discards its rows. */
  run(sql: string, parameters: readonly SqlValue[] = []): void {
    const run = (statement: CachedStatement | null): void => {
      statement?.prepared.bind(parameters);
      statement?.prepared.runToEnd();
    };
    this.statements.use(sql, run, "store");
  }

  /** Runs an internal query and calls `onRow` for each row until it returns false. */
  read(sql: string, parameters: readonly SqlValue[], onRow: (row: PreparedStatement) => boolean): void {
    this.statements.use(sql, (statement) => {
      statement?.prepared.bind(parameters);
      while (statement?.prepared.step() === true && onRow(statement.prepared));
    });
  }

  /** Runs an internal query and converts its first row. Returns null if there is none. */
  readRow<T>(sql: string, parameters: readonly SqlValue[], convert: (row: PreparedStatement) => T): T | null {
    return this.statements.use(sql, (statement) => {
      statement?.prepared.bind(parameters);
      return statement?.prepared.step() === true ? convert(statement.prepared) : null;
    });
  }

  /** Returns null if there is no row or the value is NULL. */
  readNumber(sql: string, parameters: readonly SqlValue[] = []): number | null {
    const value = this.readRow(sql, parameters, firstColumn);
    return value === null ? null : Number(value);
  }

  /** Returns null if the key does not exist. */
  readMeta(key: string): SqlValue {
    return this.readRow("SELECT value FROM _trivet_meta WHERE key = ?", [key], firstColumn);
  }

  /** Sets a key in the open transaction. In `app.db`, all nodes must add a new key at the same entry, because ANALYZE counts the rows. */
  writeMeta(key: string, value: SqlValue): void {
    this.run("INSERT OR REPLACE INTO _trivet_meta VALUES (?, ?)", [key, value]);
  }

  /** Sets a key at the next `saveMeta`. This is for values that change with every command. The key must already exist: see `writeMeta`. */
  writeMetaLater(key: string, value: SqlValue): void {
    this.#unsavedMeta.set(key, value);
  }

  /** Writes the running hash and the values of `writeMetaLater` in the open transaction. `commit` calls this. */
  saveMeta(): void {
    this.writeMeta("digest", this.digest);
    for (const [key, value] of this.#unsavedMeta) this.writeMeta(key, value);
    this.#unsavedMeta.clear();
  }

  #walFrames(): number {
    return Number(this.readRow("PRAGMA wal_checkpoint(NOOP)", [], (row) => row.readColumn(1)));
  }

  #pages(): number {
    return Number(this.readNumber("PRAGMA page_count"));
  }
}

function firstColumn(row: PreparedStatement): SqlValue {
  return row.readColumn(0);
}

/** What running a statement needs. */
export type OpenDatabase = Pick<DatabaseFile, "connection" | "internals" | "statements">;

export interface CachedStatement {
  readonly prepared: PreparedStatement;
  /** As in the statement's `SqlShape`. */
  readonly verb: string;
  readonly isExplain: boolean;
}

/**
 * The origin of a statement, which determines how it is compiled (see `StatementCache`). The cache key need not include it: the store's
 * writes all refer to reserved tables, so a user's SQL never has the same text.
 */
type Author = "user" | "store";

/** SQL longer than this is not cached, because it is typically a bulk load with inline values and will not be repeated. */
const CACHED_TEXT_MAX = 16 * 1024;

/**
 * Caches compiled statements by their text, because compiling a small statement costs ten times as much as running it.
 *
 * A user's statement gets a journal (`EngineInternals.journal`), so that its failure does not roll back the transaction. The store's own
 * statements get none, because their errors end the transaction anyway. Also, closing a journal inside a savepoint takes time proportional
 * to the savepoint's size, so many small statements would take quadratic time.
 * A schema change clears the cache, because SQLite would otherwise recompile the statements without the journal.
 */
export class StatementCache {
  readonly #connection: SqliteConnection;
  readonly #internals: EngineInternals;
  readonly #statements = new LRUCache<string, CachedStatement>({
    max: STATEMENT_CACHE_COUNT_MAX,
    maxSize: STATEMENT_CACHE_BYTES_MAX,
    dispose: ({ prepared }) => prepared.finalize(),
  });

  constructor(connection: SqliteConnection, internals: EngineInternals) {
    this.#connection = connection;
    this.#internals = internals;
  }

  /** Calls `use` with the compiled statement (null if `sql` has none), then resets it. Throws `SqliteError` if `sql` does not compile. */
  use<T>(sql: string, use: (statement: CachedStatement | null) => T, author: Author = "user"): T {
    const statement = this.#statements.get(sql) ?? this.#compile(sql, author);
    if (statement === null) return use(null);
    try {
      return use(statement);
    } finally {
      statement.prepared.reset();
      if (sql.length > CACHED_TEXT_MAX) statement.prepared.finalize();
      if (changesSchema(statement.verb)) this.clear();
    }
  }

  /** Finalizes all statements. Also call this after rolling back a schema change. */
  clear(): void {
    this.#statements.clear();
  }

  #compile(sql: string, author: Author): CachedStatement | null {
    const prepared = this.#connection.prepare(sql);
    if (prepared === null) return null;
    if (author === "user") this.#internals.journal(prepared);
    const { verb, isExplain } = readVerb(sql);
    const statement = { prepared, verb, isExplain };
    if (sql.length <= CACHED_TEXT_MAX) this.#statements.set(sql, statement, { size: sql.length });
    return statement;
  }
}
