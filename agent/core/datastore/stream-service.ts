import type {
  Agenda,
  CaptureProgress,
  MessageBody,
  OwnRange,
  StepResult,
  StreamReader,
  StreamStep,
  StreamView,
  TopicRange,
} from "../store/data/stream.ts";
import type { StatementResult, StreamRequest } from "../store/data/types.ts";
import type { ObjectReadOptions } from "./objects-service.ts";

export interface StreamState extends StreamView {
  /** See `SchemaTraits.captured`. */
  readonly tables: readonly (readonly [name: string, topic: string | null])[];
}

export interface StreamMessage extends MessageBody {
  readonly id: number;
  readonly topic: string;
}

export interface StreamPage {
  /** Consecutive messages. Empty if the wait timed out. Also empty if `lost` is above 0, because such a page only reports the gap. */
  readonly messages: readonly StreamMessage[];
  /** The number of messages that were trimmed before this reader got them. */
  readonly lost: number;
  /** The value to pass as `after` to get the next page. */
  readonly last: number;
}

export interface RetainedPage {
  /** `range` is the index of the range in which the message was found. */
  readonly messages: readonly (StreamMessage & { readonly range: number })[];
  /** True if more messages may follow the last one. */
  readonly isCut: boolean;
}

export interface OwnPage extends OwnRange {
  readonly messages: readonly StreamMessage[];
}

/** Returns the payload of the `LOST_TOPIC` message that a reader gets in place of these ids. */
export function describeLoss(first: number, last: number): string {
  return JSON.stringify({ first, last, count: last - first + 1 });
}

/** Gives any node access to the stream. */
export interface StreamService {
  /** Rejects like `SqlService.query`. */
  state(options: ObjectReadOptions): Promise<StreamState>;
  /** Rejects like `SqlService.query`. */
  progress(options: ObjectReadOptions): Promise<CaptureProgress>;
  /** Rejects like `SqlService.query`. */
  agenda(options: ObjectReadOptions): Promise<Agenda>;
  /** Rejects with `not-capturable`, or like `SqlService.execute`. */
  write(request: StreamRequest, options: { readonly timeoutMs: number }): Promise<StatementResult>;
  /** This node's steps are applied in the order of the calls, unless one of them rejects. Rejects like `SqlService.execute`. */
  step(step: StreamStep, options: { readonly timeoutMs: number }): Promise<StepResult>;
  /** See `StreamReadRequest`. Rejects like `SqlService.query`. */
  reader(name: string | null, options: ObjectReadOptions): Promise<StreamReader | null>;
  /** See `StreamReadRequest`. Rejects like `SqlService.query`. */
  retained(ranges: readonly TopicRange[], options: ObjectReadOptions): Promise<RetainedPage>;
  /** See `StreamReadRequest`. Rejects like `SqlService.query`. */
  own(after: number, options: ObjectReadOptions): Promise<OwnPage>;
  /**
   * Returns the messages that follow the id `after`, and waits up to `waitMs` if there are none. No state is kept between calls, so a slow
   * reader costs nothing. Rejects with `not-serving` or `stopping` if this node cannot serve the read: continue on another node.
   */
  read(options: {
    readonly after: number;
    readonly waitMs: number;
    readonly signal: AbortSignal;
  }): Promise<StreamPage>;
}
