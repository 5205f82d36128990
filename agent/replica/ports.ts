import type { SendOptions } from "../bus/datagrams/datagrams.ts";
import type { RequestOptions } from "../bus/requests/request-client.ts";
import type { Entry, HardState } from "../raft/types.ts";
import type { LogPosition } from "../store/data/types.ts";

/** The interface that the replica needs from the durable log. */
export interface ReplicaLog {
  /**
   * Resolves once the batch is durable, in call order. After `log-full` or `log-busy`, neither this batch nor later ones were written, and
   * they can be retried. Any other error means that the disk has failed permanently.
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
  /** When the sender gives up, on the monotonic clock. The timeout starts when the request arrives, even if it is a late duplicate. */
  readonly deadlineMs: number;
}

/** The interface that the replica needs from the bus. */
export interface Transport {
  /** Sends a datagram, which may be lost, duplicated, delayed or reordered. Never blocks. Returns false if there is no route. */
  send(toNode: string, kind: string, body: Uint8Array, options?: SendOptions): boolean;
  onDatagram(kind: string, handler: (fromNode: string, body: Uint8Array) => void): () => void;
  /**
   * Rejects with `no-route` (not sent), `request-timeout`, `request-aborted` or `peer-down` (outcome unknown), or with
   * the code that the handler threw.
   */
  request(toNode: string, method: string, body: Uint8Array, options: RequestOptions): Promise<Uint8Array>;
  /**
   * A process receives each request at most once. After a restart, the new process may receive it again, possibly much later. An action
   * that must not repeat has to be tied to something that ends with the process, such as its term as the leader.
   */
  handle(
    method: string,
    handler: (fromNode: string, body: Uint8Array, context: RequestContext) => Promise<Uint8Array>,
  ): () => void;
}
