import type { ErrorCode } from "../../platform/errors.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { Changes } from "./data/kv.ts";
import type { PinnedState, SnapshotFileName } from "./data/snapshot.ts";
import type { SnapshotHandle } from "./data/snapshot-handle.ts";
import type {
  BatchCommand,
  CommandResult,
  DraftStatement,
  LogPosition,
  Query,
  QueryResponse,
  SessionGuard,
  SqlStatement,
  SqlWrite,
  Stamp,
  StatementResult,
  StateRequest,
  StateResponse,
  StoreEntry,
} from "./data/types.ts";
import type { PageFinding, ScrubbedSlice } from "./engine/page-guard.ts";
import type { PageSnapshot } from "./engine/page-snapshot.ts";
import type { DryRunLimit, Store } from "./store.ts";

/**
 * The methods that the main thread can call in the worker. Calls run one at a time. If the worker exits, its unfinished calls are sent to
 * its replacement, so each call must be safe to repeat.
 */
export interface WorkerMethods {
  /** Returns as soon as the files are open. */
  ping(): void;
  /** Applies the entries, skipping any that are already applied. The results arrive in `applied` events. */
  apply(entries: PackedEntries): void;
  /** Returns null if the query was interrupted, because it is slow. */
  query(query: Query, view: ViewPoint | null): QueryResponse | null;
  /** Commits, and takes a snapshot of `app.db`. */
  takeSnapshot(handle: SnapshotHandle): PageSnapshot;
  readState(request: StateRequest): StateResponse;
  hasResponse(session: SessionGuard, timeMs: number): boolean;
  dryRun(options: DryRun): void;
  /** Returns null if this worker lacks the draft's earlier statements. */
  runDraft(step: DraftStep): DraftResults | null;
  /** This method and the following ones are documented in `StateMachine` and `PageGuard`. */
  checkpoint(vacuumPages: number): LogPosition;
  pin(): PinnedState;
  unpin(): void;
  scrub(name: SnapshotFileName, page: number): ScrubbedSlice;
  acceptDamage(): void;
  confirmRows(index: number): void;
  close(): void;
}

export type Method = keyof WorkerMethods;
export type ReadMethod = "query" | "readState" | "hasResponse";

export function isRead(method: Method): method is ReadMethod {
  return method === "query" || method === "readState" || method === "hasResponse";
}

/** True for calls that change nothing. Only these can be cancelled, and only these can return an error while the store keeps running. */
export function isCancellable(method: Method): boolean {
  return isRead(method) || isTrial(method);
}

/** True for calls that run writes and roll them back. */
export function isTrial(method: Method): boolean {
  return method === "dryRun" || method === "runDraft";
}

/** Creates the error for a read or dry run that made SQLite or the worker thread fail. */
export function callFailed(method: Method, reason: string): TrivetError {
  return new TrivetError(
    "query-failed",
    `The ${isRead(method) ? "query" : "write"} failed: ${reason}. Nothing was changed. Simplify the SQL, or check this node's memory and disk.`,
  );
}

/**
 * What a query of a `ReadView` sees. Entries can overtake a query, so only the worker knows whether the snapshot has been taken by then. If
 * it has not, the live database is still the same.
 */
export interface ViewPoint {
  readonly snapshotId: number;
  readonly timeMs: number;
}

/** See `Store.dryRun`. */
export interface DryRun {
  readonly batches: readonly BatchCommand<SqlWrite>[];
  readonly limit: DryRunLimit;
  /** Holds the number of writes before the last one that the worker started. It is shared memory, so it outlives the worker. */
  readonly started: Int32Array;
  /** Also shared. Holds 1 while a statement runs that may change the schema, and after one has. Null if the write cannot be a migration. */
  readonly isMigrating: Int32Array | null;
}

/** See `Draft.run`. */
export interface DraftStep {
  readonly id: number;
  readonly stamp: Stamp;
  /** The statements that were logged before this step. Omitted if the worker should have them from the earlier steps. */
  readonly earlier?: readonly SqlStatement[];
  readonly statements: readonly DraftStatement[];
  readonly limit: DryRunLimit;
}

export interface DraftResults {
  readonly results: CommandResult;
  /** The time spent on replaying the earlier statements. */
  readonly replayMs: number;
  readonly hasChangedSchema: boolean;
}

/** IDs are consecutive, and start at 1. */
export interface WorkerRequest {
  readonly id: number;
  readonly method: Method;
  readonly args: readonly unknown[];
}

export type WorkerReport =
  | WorkerResponse
  | WorkerEvent
  /** The worker holds far more memory than it needs, and has nothing uncommitted. Sent once. */
  | { readonly kind: "bloated"; readonly memoryBytes: number }
  /** The worker cannot continue, but a new one can. */
  | { readonly kind: "broken" }
  /** The environment failed. With the cause `full`, a new worker may succeed later. */
  | { readonly kind: "failed"; readonly message: string; readonly cause: FailureCause };

export type FailureCause = "damage" | "full" | "other";

export interface WorkerResponse {
  readonly kind: "response";
  readonly id: number;
  readonly ranMs: number;
  readonly value?: unknown;
  readonly error?: { readonly code: ErrorCode; readonly message: string };
  /** The size of a read's result. `WorkerControl` counts these bytes as in transit until the main thread receives them. */
  readonly bytes: number;
}

/** The events from which the main thread keeps its view of the store up to date (see `StoreView`). */
export type WorkerEvent =
  /** Both files are open, and `WorkerOptions.replay` is applied. */
  | { readonly kind: "opened"; readonly state: StoreState }
  /** Reports applied entries, always before the worker commits them. `state` has only the fields that changed. */
  | {
      readonly kind: "applied";
      readonly results: readonly CommandResult[];
      readonly changes: Changes;
      readonly state: Partial<StoreState>;
    }
  | { readonly kind: "checkpointed"; readonly state: Partial<StoreState> }
  /** Both files have committed up to `index`. Also sent when `pinnedAt` changes. */
  | {
      readonly kind: "committed";
      readonly index: number;
      readonly pinnedAt: LogPosition | null;
      readonly hasOutgrownPin: boolean;
    }
  | { readonly kind: "snapshot"; readonly snapshot: PageSnapshot }
  | { readonly kind: "found"; readonly findings: readonly PageFinding[] }
  /** A statement has ended SQLite's transaction. The next worker must use the result in `known` instead of running the statement again. */
  | { readonly kind: "transaction-lost"; readonly known: KnownResult };

export type StoreState = Pick<
  Store,
  | "applied"
  | "newest"
  | "format"
  | "objects"
  | "kv"
  | "stream"
  | "schema"
  | "size"
  | "dataBytes"
  | "lastTimeMs"
  | "digest"
  | "configuration"
  | "terms"
  | "baseline"
>;

/** The known result of a statement, by its entry, the position of its write in the batch, and its own position in that write. */
export interface KnownResult {
  readonly index: number;
  readonly write: number;
  readonly statement: number;
  readonly result: StatementResult;
}

/** The state that a replacement worker needs and cannot read from the database files. */
export interface Recovery {
  /** Entries that the previous worker reported as applied, but may not have committed. */
  readonly replay: PackedEntries;
  readonly knownResults: readonly KnownResult[];
  /** The log position at which the files are pinned, or null if they are not pinned. */
  readonly pinnedAt: LogPosition | null;
  /** The snapshots that reports may still be reading. */
  readonly snapshots: readonly PageSnapshot[];
}

export interface WorkerOptions extends Recovery {
  readonly kind: "serve";
  /** Contains `app.db` and `state.db`. */
  readonly directory: string;
  /** True for the first worker of a process. The previous process may have crashed in the middle of a write. */
  readonly isFirst: boolean;
  /** See `WorkerControl`. */
  readonly control: SharedArrayBuffer;
}

/**
 * Entries packed into one buffer that is transferred to the worker. Cloning a `Uint8Array` instead would copy its whole underlying buffer,
 * which may be an entire log segment.
 */
export interface PackedEntries {
  /** Four numbers per entry: index, term, command length and configuration length. A length of -1 means absent. */
  readonly positions: Float64Array<ArrayBuffer>;
  /** The commands and configurations of all entries, concatenated. */
  readonly contents: Uint8Array<ArrayBuffer>;
}

const FIELDS = 4;
const NONE = -1;

export function packEntries(entries: readonly StoreEntry[]): PackedEntries {
  const positionBytes = entries.length * FIELDS * Float64Array.BYTES_PER_ELEMENT;
  const buffer = new ArrayBuffer(positionBytes + entryBytes(entries));
  const positions = new Float64Array(buffer, 0, entries.length * FIELDS);
  const contents = new Uint8Array(buffer, positionBytes);
  let at = 0;
  let end = 0;
  const put = (part: Uint8Array | null | undefined): number => {
    if (!part) return NONE;
    contents.set(part, end);
    end += part.byteLength;
    return part.byteLength;
  };
  for (const { index, term, command, configuration } of entries) {
    positions[at++] = index;
    positions[at++] = term;
    positions[at++] = put(command);
    positions[at++] = put(configuration);
  }
  return { positions, contents };
}

export function* unpackEntries({
  positions,
  contents,
}: PackedEntries): Generator<StoreEntry, void, undefined> {
  let start = 0;
  const take = (length: number): Uint8Array | null => {
    if (length === NONE) return null;
    const end = start + length;
    const part = contents.subarray(start, end);
    start = end;
    return part;
  };
  let at = 0;
  const next = (): number => positions[at++] ?? NONE;
  while (at < positions.length) {
    const entry = { index: next(), term: next(), command: take(next()) };
    const configuration = take(next());
    yield configuration === null ? entry : { configuration, ...entry };
  }
}

/** Returns the total size of the entries' commands and configurations. */
export function entryBytes(entries: readonly StoreEntry[]): number {
  let bytes = 0;
  for (const { command, configuration } of entries) {
    bytes += (command?.byteLength ?? 0) + (configuration?.byteLength ?? 0);
  }
  return bytes;
}
