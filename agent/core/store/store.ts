import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import type { Changes, KvView, SpaceView } from "./data/kv.ts";
import type { ReplacedPaths } from "./data/replaced.ts";
import type { ObjectSources } from "./data/saved-objects.ts";
import type { SnapshotStore, StoreSnapshot } from "./data/snapshot.ts";
import type { StreamView } from "./data/stream.ts";
import type {
  Baseline,
  BatchCommand,
  CommandResult,
  DraftStatement,
  LogPosition,
  Query,
  QueryResponse,
  ResponseTo,
  ResultDigest,
  RowsHash,
  SessionGuard,
  SqlStatement,
  SqlWrite,
  Stamp,
  StateRequest,
  StoredConfiguration,
  StoreEntry,
} from "./data/types.ts";

export interface StoreQueryOptions {
  readonly timeoutMs: number;
  /** Aborts when the caller no longer needs the result. */
  readonly signal?: AbortSignal | undefined;
}

/** The disk limits for one write. */
export interface WriteLimit {
  /** The most bytes that the write may put on disk. */
  readonly bytesMax: number;
  /** If false, the write must not increase the number of used pages. */
  readonly mayGrow: boolean;
}

export interface DryRunLimit extends WriteLimit {
  /** The memory limit for the dry run. `QUERY_MEMORY_MAX` applies instead if it is lower. */
  readonly memoryBytesMax: number;
}

/** The size of both databases, including what is not checkpointed yet. */
export interface StoreSize {
  readonly fileBytes: number;
  /** Excludes free pages. */
  readonly usedBytes: number;
}

export interface DryRunOptions extends StoreQueryOptions {
  readonly limit: DryRunLimit;
  /** Returns how long the dry run has kept other writes waiting. The store cancels the dry run when this reaches `WRITE_WAIT_MS_MAX`. */
  readonly blockedMs: () => number;
  /** True if the deadline of the write at this position has passed. The store does not let a late write hold up the others. */
  readonly isLate: (nth: number) => boolean;
  /**
   * If present, the write may take this long in place of `timeoutMs`, and may block others. That holds only while a statement runs that may
   * change the schema, and after one has. So a CREATE that changes nothing does not cover the rest of its write.
   */
  readonly migrationMs?: number | undefined;
}

/**
 * An interactive transaction in the store: a dry run that stays open. No other call sees its changes. It is never committed, because its
 * statements reach the data through the log. The caller must keep other SQL writes from being applied until it calls `close`.
 */
export interface Draft {
  /**
   * Runs statements in order, and resolves with their results. The results end after the first error, or once they are large, and the rest
   * of the statements have then not run. Rejects with the errors of `Store.dryRun`, after which the draft must be closed.
   */
  run(
    statements: readonly DraftStatement[],
    options: Omit<DryRunOptions, "isLate" | "migrationMs">,
  ): Promise<CommandResult>;
  /** The logged statements that have run so far. */
  readonly logged: readonly SqlStatement[];
  /** Stays false after a CREATE or a DROP that IF EXISTS or IF NOT EXISTS has made a no-op. */
  readonly hasChangedSchema: boolean;
  close(): void;
}

/** The user's data and the time as of one moment, while writes continue. */
export interface ReadView {
  /** Like `Store.query`. Also rejects with `store-busy` once the data of that moment is gone, for example after a restore. */
  query(query: Query, timeoutMs: number): Promise<QueryResponse>;
  /** Also cancels the running queries. Idempotent. */
  close(): void;
}

export interface DryRunResult {
  /** The number of writes, counted from the start of the first batch, that passed the dry run and may enter the log. */
  readonly passed: number;
  /** The error of the first write that failed the dry run, or null. A run can also end early without an error (see `Store.dryRun`). */
  readonly error: unknown;
}

/** Facts about the user's schema that the text of a write does not show. Table names are in lower case. */
export interface SchemaTraits {
  /** The tables in which an INSERT runs no trigger and evaluates no expression. */
  readonly plainTables: ReadonlyMap<string, PlainTable>;
  /** The tables that a foreign key references with ON DELETE CASCADE, SET NULL or SET DEFAULT. */
  readonly actingOnDelete: readonly string[];
  /** True if a table has ever used AUTOINCREMENT. */
  readonly hasSequences: boolean;
  readonly hasVirtualTable: boolean;
  /** The stream topic of each captured table. The topic is null if the table cannot be captured at present. */
  readonly captured: ReadonlyMap<string, string | null>;
}

export interface PlainTable {
  /** An upper bound on the number of stored copies of each value, counting the table, its indexes and the stream. */
  readonly copies: number;
  /** An upper bound on the size of a row in which every column has its default value. */
  readonly defaultBytes: number;
}

/**
 * The replicated state machine. It receives each entry once, in log order and without gaps. `store-failed` means that the disk or memory
 * has failed, and `store-damaged` that the files are corrupt. After either error, nothing more may be applied and the agent must stop.
 */
export interface Store extends ReplicatedState, Spaces, SnapshotStore {
  /** The last entry that has been applied. */
  readonly applied: LogPosition;
  /** The newest entry that either database file contains. After a crash, one file may be ahead of the other until the log is replayed. */
  readonly newest: LogPosition;
  /** The schema as of the last applied entry. */
  readonly schema: SchemaTraits;
  /** The size of the user's database, as of the last applied entry. */
  readonly dataBytes: number;
  /**
   * How long the store has had pending work without finishing any of it. The value is 0 while the store is idle, and while it runs a query
   * or dry run whose deadline has not passed.
   */
  readonly silentMs: number;
  /** The part of `silentMs` in which the store's thread used neither CPU nor disk. So a long job on slow hardware is not "hung". */
  readonly hungMs: number;
  /** The size of both databases, as of the last applied entry. */
  readonly size: StoreSize;
  /** Describes known corruption that the store tolerates until a snapshot replaces the databases. Null if none is known. */
  readonly toleratedDamage: string | null;
  /** Declares the current contents of the databases correct. Call this only if no node has a better replica. Rejects like `checkpoint`. */
  acceptDamage(): Promise<void>;
  /**
   * Applies entries in order and resolves with one result per entry. A result is empty if the entry's `command` is null, or if the entry is
   * replayed after a crash and the file already contains it. The result of a failed transaction ends at its first error. The caller must
   * limit how many entries it queues.
   */
  apply(entries: readonly StoreEntry[]): Promise<readonly CommandResult[]>;
  /**
   * Queries the applied state. Rejects with `query-timeout` after `timeoutMs`, `store-busy` if too many queries are queued,
   * `query-failed` if this node cannot run the query (out of memory), or an error from `runQuery`. A slow query holds up no other call.
   */
  query(query: Query, options: StoreQueryOptions): Promise<QueryResponse>;
  /** The view has all entries that `apply` has been given so far. Each open view adds to the work of a checkpoint, so limit their number. */
  openReadView(): ReadView;
  /**
   * Runs batches, with at least one write in all, against the applied state as `apply` would, and rolls them back. A write that causes an
   * SQL error still passes, because that error is a normal result. The run ends early after a slow or large write, so that a write never fails
   * because earlier ones used up a limit. Never rejects.
   *
   * The result's `error` is `too-expensive` if the write runs too long or writes more than `bytesMax`, `query-failed` if it needs too
   * much memory, `disk-full` if it violates `mayGrow`, `store-busy` if it could not start in time, or the error that stopped the store.
   */
  dryRun(batches: readonly BatchCommand<SqlWrite>[], options: DryRunOptions): Promise<DryRunResult>;
  /** Begins an interactive transaction on the applied state. Only one may be in use at a time. */
  openDraft(stamp: Stamp): Draft;
  /** True if a command with `session` would be skipped at `timeMs`, because it is a retry or the session expired. Rejects like `query`. */
  hasResponse(session: SessionGuard, timeMs: number, options: StoreQueryOptions): Promise<boolean>;
  /**
   * Makes the applied state durable in both files, and resolves with the durable position. While a snapshot is open, the files do not
   * change and the result is the snapshot's position.
   */
  checkpoint(): Promise<LogPosition>;
  /**
   * Returns free pages to the file system, in small steps between other work. Resolves with false if it could not finish, for example
   * because a snapshot is open. Rejects like `checkpoint`.
   */
  vacuum(): Promise<boolean>;
  /**
   * Writes all applied user data to `path`, as a standard SQLite database or SQL script. The file is verified and synced, but its directory
   * entry is not synced. Other work continues meanwhile.
   *
   * Rejects with any error of `openSnapshot`, with `no-backup-space` or `backup-failed`, or with `store-busy` if an older snapshot stays
   * in use. No file is left at `path` after an error.
   */
  backUp(path: string, options: BackupOptions): Promise<void>;
  readonly baseline: Baseline;
  /**
   * Returns the hash of the replicated rows as of the entry at `index`, which must be the latest `HASH_ROWS`. Null until that entry is applied
   * and the rows are hashed. Throws `failed` if there will be no hash, or if a snapshot has since replaced the rows.
   */
  rowsHashAt(index: number): RowsHash | null;
  /** Makes `index` the baseline, because the hash there has proved right. Rejects like `checkpoint`. */
  confirmRows(index: number): Promise<void>;
  /** Like `openSnapshot`, but the snapshot has everything applied so far. Waits for readers of an older one, or rejects with `store-busy`. */
  openCurrentSnapshot(): Promise<StoreSnapshot>;
  /**
   * Finishes pending work, commits, and closes the files. Idempotent. Work that is unfinished after `CLOSE_TIMEOUT_MS` rejects with
   * `store-closed`, and its entries remain in the log. All later calls also reject with `store-closed`.
   */
  close(): Promise<void>;
}

export type ChangeListener = (changes: Changes | null) => void;

/** The part of `Store` that holds the cluster's objects, the etcd key space and the stream. */
export interface Spaces {
  readonly objects: SpaceView;
  readonly kv: KvView;
  readonly stream: StreamView;
  /** Reads the applied state. Rejects with a `KvError` code, or like `Store.query`. */
  readState<Request extends StateRequest>(
    request: Request,
    options: { readonly timeoutMs: number },
  ): Promise<ResponseTo<Request>>;
  /**
   * Calls `listener` after entries are applied, before `apply` resolves. The listener receives all changes since the previous call, or null
   * if a snapshot was installed. Returns a function that unsubscribes.
   */
  onApplied(listener: ChangeListener): () => void;
}

/** The part of `Store` that holds replication metadata. */
export interface ReplicatedState {
  /** The cluster's format: see `FORMAT`. */
  readonly format: number;
  /** The timestamp of the last applied command, or 0 if there is none. */
  readonly lastTimeMs: number;
  /** The last applied configuration, or null if there is none. */
  readonly configuration: StoredConfiguration | null;
  /**
   * The position at which each recent term began. The oldest term may have begun earlier than listed. A member that returns after a long
   * absence verifies its committed entries against these positions (Log Matching, Raft 5.3), because the log has been compacted since.
   */
  readonly terms: readonly LogPosition[];
  /** The running hash of results, as of `applied`. After a crash, its index is 0 (unknown) until both files have reached the same entry. */
  readonly digest: ResultDigest;
}

/** `store-damaged` means that the files are corrupt. `store-failed` means that the disk or memory has failed. */
export type StoreFailure = "store-failed" | "store-damaged";

type StoreEnded = TrivetError & { readonly code: StoreFailure | "store-closed" };

/** True if the store has stopped. Its unfinished work will not be done. */
export function isStoreEnded(error: unknown): error is StoreEnded {
  return isTrivetError(error, "store-failed", "store-damaged", "store-closed");
}

export function storeFailed(code: StoreFailure, reason: string): TrivetError {
  return code === "store-damaged"
    ? new TrivetError(code, `This node's database is corrupt: ${reason}. Check the disk.`)
    : new TrivetError(
        code,
        `This node's database failed: ${reason}. Check the disk and memory, then restart the agent.`,
      );
}

/** `sql` is a script that recreates the database. */
export type BackupFormat = "database" | "sql";

/** The parts of a backup: the user's tables, and the etcd key space. */
export type BackupPart = "sql" | "etcd";

export interface BackupOptions {
  readonly format: BackupFormat;
  /** If omitted, both parts are included. The `sql` format never includes the key space. */
  readonly only?: BackupPart | "objects" | undefined;
  /** If present, a database also gets the users' objects and the retained messages. */
  readonly objects?: (Pick<ObjectSources, "ownKinds"> & { readonly hasTokens: boolean }) | undefined;
  /** The files to read in place of the live ones. */
  readonly replaced?: ReplacedPaths | undefined;
  /** The free space that must remain on the target disk. */
  readonly leaveBytes: number;
}
