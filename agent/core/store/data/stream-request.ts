import {
  bool,
  bytes,
  list,
  nullable,
  optional,
  struct,
  text,
  uint,
  union,
} from "../../../platform/encoding/codec.ts";
import {
  type Account,
  type NewMessage,
  type ReaderUpdate,
  STREAM_POSITION,
  type StreamStep,
  sizeOf,
  type Will,
} from "./stream.ts";
import type { StreamRequest } from "./types.ts";

const READER = { name: text, position: uint, lifeMs: nullable(uint), state: optional(bytes) };

const HOLDER = { broker: text, connection: uint };

export const ACCOUNT = struct<Account>({ name: text, share: uint });
export const NEW_MESSAGE = struct<NewMessage>({
  topic: text,
  payload: bytes,
  details: bytes,
  isRetained: bool,
  lifeMs: optional(uint),
});

const STEP = union<StreamStep>({
  open: {
    isFresh: bool,
    ...READER,
    account: optional(ACCOUNT),
    brokers: optional(list(text)),
    will: optional(struct<Will>({ ...HOLDER, message: NEW_MESSAGE, graceMs: uint })),
    topics: optional(list(text)),
  },
  commit: {
    reader: nullable(struct<ReaderUpdate>({ owner: uint, ...READER, isAbsent: optional(bool) })),
    messages: list(NEW_MESSAGE),
    account: optional(ACCOUNT),
  },
  release: { name: text, afterMs: nullable(uint), ...HOLDER },
  sweep: { brokers: list(text), revoked: list(text) },
  forward: { bytes: uint },
});

export const STREAM_REQUEST = union<StreamRequest>({
  capture: { table: text, isOn: bool },
  configure: { tables: nullable(list(text)), limitBytes: uint, retainedBytesMax: uint, readersMax: uint },
  reset: { table: text },
  step: { step: STEP },
  check: { table: text, buckets: list(uint) },
  scan: { table: text },
  fork: { member: text },
  split: { after: STREAM_POSITION },
});

/** True if the request carries messages from a publisher. Messages on the topic `except` do not count. */
export function publishes(request: StreamRequest, except?: string): boolean {
  return messagesOf(request).some(({ topic }) => topic !== except);
}

/** Returns the number of messages in a request, but at least 1, and the bytes of its messages and its reader's state. */
export function requestSize(request: StreamRequest): { readonly items: number; readonly bytes: number } {
  const messages = messagesOf(request);
  const step = request.kind === "step" ? request.step : null;
  let bytes = step?.kind === "commit" ? (step.reader?.state?.length ?? 0) : 0;
  for (const message of step?.kind === "open" && step.will ? [step.will.message] : messages)
    bytes += sizeOf(message);
  return { items: Math.max(1, messages.length), bytes };
}

function messagesOf(request: StreamRequest): readonly NewMessage[] {
  return request.kind === "step" && request.step.kind === "commit" ? request.step.messages : [];
}

/** True if the request may change which tables are captured. Capturing uses triggers, so this counts as a schema change. */
export function changesTriggers(request: StreamRequest): boolean {
  return request.kind === "capture" || (request.kind === "configure" && request.tables !== null);
}
