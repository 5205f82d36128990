import type { StoreSnapshot } from "../store/data/snapshot.ts";
import type { CommandResult, SessionGuard, SqlStatement } from "../store/data/types.ts";
import type { BackupOptions, BackupPart } from "../store/store.ts";

export interface SqlOptions {
  /** From now; at most the configured maximum. */
  readonly timeoutMs: number;
}

export interface ExecuteOptions extends SqlOptions {
  readonly transaction: boolean;
  /** Makes the write apply once, however often it is sent. */
  readonly session?: SessionGuard | null;
}

export interface QueryOptions extends SqlOptions {
  readonly level: ReadLevel;
  /** Aborted once nobody waits for the answer any more: then the query is ended. */
  readonly unwanted?: AbortSignal | undefined;
}

/** SQL against the whole cluster, from any node. */
export interface SqlService {
  /**
   * Replicates and applies. Per-statement errors (syntax, constraint, refused) are results. Rejects with a
   * `TrivetError`. Nothing was done: `no-leader`, `overloaded`, `too-large`, `too-expensive`, `store-busy`,
   * `query-failed`, `stopping`, `disk-full`, `store-stuck`. Unknown whether it was:
   * `outcome-unknown` (this node leads, and ends), `timeout`. Done, but the answer got lost and is not kept: `answer-too-large`.
   *
   * Lost answers are asked for again until the deadline, and the write applies once. With a session, the caller does the same after
   * `outcome-unknown` or `timeout`: it sends the same statements with the same session and sequence, through any node. Then there are also
   * `session-expired` and `session-stale` (this call did nothing; what an earlier one did is not known).
   */
  execute(statements: readonly SqlStatement[], options: ExecuteOptions): Promise<CommandResult>;
  /**
   * Rejects with `no-leader`, `timeout`, `stopping`, `overloaded`, or what `Store.query` does: `query-timeout`,
   * `query-failed`, `result-too-large`, `too-large`, `store-busy`, `store-closed`. In no case was anything changed.
   */
  query(statements: readonly SqlStatement[], options: QueryOptions): Promise<CommandResult>;
  /** Resolves with the id of a new session, known to all nodes; rejects as `query` of level `strong` does. */
  openSession(options: SqlOptions): Promise<number>;
}

/** As rqlite means them; docs/sql.md says what each costs. */
export const READ_LEVELS = ["none", "weak", "linearizable", "strong"] as const;
/**
 * `applied` is for the agent itself: what the databases hold at this moment, though they may still be behind the log that this node had
 * when it started. `none` waits for that.
 */
export type ReadLevel = (typeof READ_LEVELS)[number] | "applied";

export type BackupRequest = Omit<BackupOptions, "leaveBytes"> & QueryOptions;

export interface LoadRequest {
  /** The user's tables stay, and get those of the database besides. That fails where both have something of the same name. */
  readonly isAdded: boolean;
  /** Left out: all parts that the database has. A part that it does not have stays as it is. */
  readonly only?: BackupPart | undefined;
  /** Called before a key space is restored. What it throws ends the load. */
  readonly admitKeys: () => void;
}

/** How many rows and etcd keys were loaded. Null: that part stays as it is. */
export interface Loaded {
  readonly rows: number | null;
  readonly keys: number | null;
}

/** The user's data as a whole. */
export interface DatabaseService {
  /**
   * As `BackupStore.backUp`, with what a read of this level would see. `timeoutMs` is for this node to catch up: what comes then takes as
   * long as the disk does. Rejects also with `not-serving` where this node has no copy of the data, or as a query does.
   */
  backUp(path: string, request: BackupRequest): Promise<void>;
  /** The files from which `backUp` would make its backup. The caller closes the snapshot. */
  openSnapshot(options: QueryOptions): Promise<StoreSnapshot>;
  /** Returns the free pages of this node to the file system. Rejects with `store-busy` while a snapshot or a backup reads the files. */
  vacuum(options: SqlOptions): Promise<void>;
  /**
   * Replaces it on every node by the database at `path`, all at once or not at all. The file is changed.
   * Takes as long as it takes to send it through the log, and then, while writes wait, to write it on each node.
   *
   * Rejects with `not-a-database`, `not-loadable`, `too-expensive`, `no-load-room`, `load-superseded`, or as a write of a session does.
   */
  load(path: string, request: LoadRequest): Promise<Loaded>;
}
