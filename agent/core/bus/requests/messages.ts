import type { Clock } from "../../../platform/clock.ts";
import {
  bytes,
  convert,
  list,
  struct,
  text,
  uint,
  union,
  view,
  where,
} from "../../../platform/encoding/codec.ts";
import type { SendResult } from "../datagrams/datagrams.ts";

export const REQUEST_KIND = "$request";
export const REPLY_KIND = "$reply";

/** Sends a message to a node, either in a datagram of its own or batched with others (see `MessageBatches`). */
export type Send = (to: string, kind: string, body: Uint8Array) => SendResult;

/** Identifies a request and the process that sent it, so that a restarted node does not accept responses meant for its previous process. */
interface RequestKey {
  /** A random number that identifies the requesting process. The epoch would not do, because it can change while the process runs. */
  readonly requester: number;
  /** Unique within that process. */
  readonly id: number;
}

export interface RequestMessage extends RequestKey {
  readonly method: string;
  /** The time that was left until the sender's deadline when the request was sent. */
  readonly remainingMs: number;
  /** How long the sender waits for any reply before it considers the request lost. If 0, the receiver sends no `working` replies. */
  readonly silenceMs: number;
  readonly body: Uint8Array;
}

export type ReplyMessage = RequestKey &
  (
    | { readonly kind: "working" }
    | { readonly kind: "result"; readonly body: Uint8Array }
    | { readonly kind: "error"; readonly code: string; readonly message: string }
  );

const NAME_LENGTH_MAX = 64;
const MESSAGE_LENGTH_MAX = 1_024;

const key = { requester: uint, id: uint };
const name = where(text, "a short name", ({ length }) => length <= NAME_LENGTH_MAX);
const milliseconds = convert(
  uint,
  (ms: number) => Math.max(0, Math.ceil(ms)),
  (ms) => ms,
);
const clip = (message: string): string => message.slice(0, MESSAGE_LENGTH_MAX);

export const REQUEST = struct<RequestMessage>({
  ...key,
  method: name,
  remainingMs: milliseconds,
  silenceMs: milliseconds,
  body: bytes,
});

export const REPLY = union<ReplyMessage>({
  working: key,
  result: { ...key, body: bytes },
  error: { ...key, code: name, message: convert(text, clip, clip) },
});

/** The body of a datagram that carries requests or replies. */
export const BATCH = list(view);
/** The most bytes that CBOR adds to a message in a batch. */
const HEAD_BYTES_MAX = 9;

interface MessageBatchesOptions {
  readonly clock: Clock;
  readonly limits: { readonly fragmentBytes: number };
  readonly send: Send;
}

interface Batch {
  readonly to: string;
  readonly kind: string;
  messages: Uint8Array[];
  bytes: number;
}

/**
 * Combines small messages into one datagram if they have the same kind and receiver and are sent in the same turn of the event loop. Such
 * bursts are common when many clients send requests, and when a commit releases many responses. Batching pays off because most of a small
 * datagram's cost is overhead. The first message of a turn is sent immediately, so a sequential sender is never delayed.
 */
export class MessageBatches {
  readonly #options: MessageBatchesOptions;
  /** The batches of this turn of the event loop, keyed by message kind and receiver. */
  readonly #batches = new Map<string, Batch>();

  constructor(options: MessageBatchesOptions) {
    this.#options = options;
  }

  /** Like `Datagrams.send`. A batched message is reported as "sent", but is lost if the route is closed or congested at the flush. */
  send(to: string, kind: string, message: Uint8Array): SendResult {
    const { limits, send } = this.#options;
    const key = `${kind} ${to}`;
    const batch = this.#batches.get(key);
    const bytes = HEAD_BYTES_MAX + message.byteLength;
    if (batch === undefined || bytes > limits.fragmentBytes) {
      const sent = send(to, kind, BATCH.encode([message]));
      if (sent === "sent" && batch === undefined) this.#open(key, { to, kind, messages: [], bytes: 0 });
      return sent;
    }
    if (batch.bytes + bytes > limits.fragmentBytes) this.#flush(batch);
    batch.messages.push(message);
    batch.bytes += bytes;
    return "sent";
  }

  /** Sends the messages that were batched in this iteration of the event loop. */
  flush(): void {
    for (const batch of this.#batches.values()) this.#flush(batch);
    this.#batches.clear();
  }

  #open(key: string, batch: Batch): void {
    if (this.#batches.size === 0) this.#options.clock.defer(() => this.flush());
    this.#batches.set(key, batch);
  }

  #flush(batch: Batch): void {
    const { to, kind, messages } = batch;
    if (messages.length > 0) this.#options.send(to, kind, BATCH.encode(messages));
    batch.messages = [];
    batch.bytes = 0;
  }
}
