import type { StreamView } from "../store/data/stream.ts";
import type { StatementResult, StreamRequest } from "../store/data/types.ts";
import type { ObjectReadOptions } from "./objects-service.ts";

export interface StreamState extends StreamView {
  /** See `SchemaTraits.captured`. */
  readonly tables: readonly (readonly [name: string, topic: string | null])[];
}

export interface StreamMessage {
  readonly id: number;
  /** The time of the log entry that appended it, in milliseconds since 1970. */
  readonly atMs: number;
  readonly topic: string;
  readonly payload: Uint8Array;
}

export interface StreamPage {
  /** Consecutive messages. Empty if the wait has timed out, or if some were lost. */
  readonly messages: readonly StreamMessage[];
  /** The number of messages that were trimmed before this reader got them. */
  readonly lost: number;
  /** The `after` for the next page. */
  readonly last: number;
}

/** Gives any node access to the stream. */
export interface StreamService {
  /** Rejects like `SqlService.query`. */
  state(options: ObjectReadOptions): Promise<StreamState>;
  /** Rejects with `not-capturable`, or like `SqlService.execute`. */
  write(request: StreamRequest, options: { readonly timeoutMs: number }): Promise<StatementResult>;
  /**
   * Returns the messages that follow the id `after`, and waits up to `waitMs` if there are none. No state is kept between calls, so a slow
   * reader costs nothing. Rejects with `not-serving` or `stopping` if this node cannot serve it: continue on another node.
   */
  read(options: {
    readonly after: number;
    readonly waitMs: number;
    readonly signal: AbortSignal;
  }): Promise<StreamPage>;
}
