import type { SendOptions } from "../bus/datagrams/datagrams.ts";
import type { RequestOptions } from "../bus/requests/request-client.ts";
import type { Entry, HardState } from "../raft/types.ts";
import type { LogPosition } from "../store/data/types.ts";

/** The interface that the replica needs from the durable log. */
export interface ReplicaLog {
  /**
   * Resolves once the batch is durable. Calls resolve in order. If a call rejects with `log-full` or `log-busy`, neither its batch nor any
   * later batch was written, and all of them can be retried. Any other error means that the disk has failed permanently.
   *
   * If `base` is set, the entries up to it are dropped first. If the log does not contain `base`, all entries are dropped.
   */
  append(batch: {
    readonly base?: LogPosition | null;
    readonly hardState: HardState;
    readonly entries: readonly Entry[];
  }): Promise<void>;
  /** Drops the entries up to `base`. Runs in order with the appends, and rejects like them. */
  compact(base: LogPosition): Promise<void>;
}

interface RequestContext {
  /** The deadline on this node's monotonic clock: the request's arrival time plus the sender's timeout, even for a late duplicate. */
  readonly deadlineMs: number;
}

/** The interface that the replica needs from the bus. */
export interface Transport {
  /** Sends a datagram, which may be lost, duplicated, delayed or reordered. Never blocks. Returns false if there is no route. */
  send(toNode: string, kind: string, body: Uint8Array, options?: SendOptions): boolean;
  onDatagram(kind: string, handler: (fromNode: string, body: Uint8Array) => void): () => void;
  /**
   * Sends a request and resolves with the response. Rejects with `no-route` if the request was not sent. Rejects with `request-timeout`,
   * `request-aborted` or `peer-down` if the outcome is unknown. If the remote handler throws, rejects with the handler's error code.
   */
  request(toNode: string, method: string, body: Uint8Array, options: RequestOptions): Promise<Uint8Array>;
  /**
   * Registers the handler for `method`. A process receives each request at most once, but after a restart the new process may receive it
   * again, even much later. So tie an action that must not repeat to something that ends with the process, such as its term as leader.
   */
  handle(
    method: string,
    handler: (fromNode: string, body: Uint8Array, context: RequestContext) => Promise<Uint8Array>,
  ): () => void;
}
