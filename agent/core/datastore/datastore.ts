import type { Deadline } from "../replica/deadline.ts";
import type { Proposal } from "../replica/proposal.ts";
import type { TransactionRequest, TransactionResponse } from "../replica/transaction-request.ts";
import type { KvReadRequest, Space } from "../store/data/kv.ts";
import type { KeyRange } from "../store/data/kv-messages.ts";
import type { ObjectReadRequest } from "../store/data/objects.ts";
import type { StreamReadRequest } from "../store/data/stream.ts";
import type { CommandResult, Query, QueryResponse, ResponseTo, StateResponse } from "../store/data/types.ts";
import type { Store } from "../store/store.ts";
import type { KvChanges } from "./kv-service.ts";
import type { ReadLevel } from "./sql-service.ts";
import type { StreamState } from "./stream-service.ts";

/**
 * Gives any node access to the replicated data. The adapters in `services/` translate SQL, object, key-space and whole-database requests
 * into `write`, `read` and `watch`, and do not know which node serves them.
 *
 * `routedDatastore` waits until the node belongs to a cluster. It then chooses `LocalDatastore` (this node's replica) or `RemoteDatastore`
 * (another node's replica).
 */
export interface Datastore {
  /** Replicates a request through the leader and applies it at most once. Rejects like `SqlService.execute`. */
  write(command: Proposal, deadline: Deadline): Promise<CommandResult>;
  /** See `SqlService.transact`. */
  transact(request: TransactionRequest, deadline: Deadline): Promise<TransactionResponse>;
  /** Reads from a replica that is as current as the level requires. Rejects like `SqlService.query`, or with a `KvError` code. */
  read<Request extends DatastoreRequest>(
    request: Request,
    options: ReadOptions,
  ): Promise<ResponseTo<Request, DatastoreResponse>>;
  /**
   * Returns the next page of changes, starting at revision `from`. The page is empty if nothing changed before the deadline. No state is
   * kept between calls, so a slow watcher costs nothing. After `not-serving` or `stopping`, continue on another node.
   */
  watch(filter: WatchFilter, from: number, options: WatchOptions): Promise<KvChanges>;
}

export type DatastoreRequest =
  | ObjectReadRequest
  | KvReadRequest
  | StreamReadRequest
  | (Query & { readonly kind: "query" })
  | { readonly kind: "revision"; readonly space: Space }
  /** Returns the schema details needed to plan a write that drops tables. */
  | { readonly kind: "tables" }
  | { readonly kind: "stream" }
  /** Operates on this node's files, so it cannot be forwarded. */
  | { readonly kind: "files"; readonly use: (store: StoreFiles) => Promise<void> };

export type StoreFiles = Pick<Store, "backUp" | "openCurrentSnapshot" | "vacuum">;

export type DatastoreResponse =
  | StateResponse
  | { readonly kind: "query"; readonly results: QueryResponse }
  | { readonly kind: "revision"; readonly revision: number }
  /** The schema details that are needed to plan a write. See `WriteContext`. */
  | {
      readonly kind: "tables";
      readonly actingOnDelete: readonly string[];
      readonly hasSequences: boolean;
    }
  | (StreamState & { readonly kind: "stream" })
  | { readonly kind: "files" };

export interface ReadOptions {
  readonly level: ReadLevel;
  readonly deadline: Deadline;
  /** Aborts when the caller no longer needs the result. This cancels a local query. */
  readonly signal?: AbortSignal | undefined;
}

export interface WatchFilter {
  readonly space: Space;
  readonly range: KeyRange;
}

export interface WatchOptions {
  /** The time at which to stop waiting for a change. */
  readonly deadline: Deadline;
  readonly signal: AbortSignal;
}

/** Returns an empty page for a watcher that has seen every revision before `from`. */
export function noChanges(from: number): KvChanges {
  return { changes: [], revision: from - 1, compactedRevision: null };
}

/** The datastores that serve this node's writes and reads. */
export interface Servers {
  readonly writer: Datastore;
  readonly reader: Datastore;
}

/** Routes each call through `whenServed`. That callback must wait for a cluster or reject at the deadline, never throw synchronously. */
export function routedDatastore(whenServed: (deadline: Deadline) => Servers | Promise<Servers>): Datastore {
  const route = <T>(deadline: Deadline, call: (servers: Servers) => Promise<T>): Promise<T> => {
    const servers = whenServed(deadline);
    return servers instanceof Promise ? servers.then(call) : call(servers);
  };
  return {
    write: (command, deadline) => route(deadline, ({ writer }) => writer.write(command, deadline)),
    transact: (request, deadline) => route(deadline, ({ writer }) => writer.transact(request, deadline)),
    read: (request, options) => route(options.deadline, ({ reader }) => reader.read(request, options)),
    watch: (filter, from, options) =>
      route(options.deadline, ({ reader }) => reader.watch(filter, from, options)),
  };
}
