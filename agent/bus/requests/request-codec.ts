import { bytes, convert, struct, text, uint, union, where } from "../../platform/codec.ts";

/** Identifies a request. A response to an earlier process of the same node must not reach the current one. */
interface RequestKey {
  /** A random number that identifies the requesting process. Its session cannot do that, because a session may change. */
  readonly asker: number;
  /** Unique within that process. */
  readonly id: number;
}

export interface RequestMessage extends RequestKey {
  readonly method: string;
  /** The time left until the sender's deadline, when it sends the request. */
  readonly remainingMs: number;
  /** The sender considers the request lost after this long without any reply. 0: the sender wants no `working` replies. */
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

const key = { asker: uint, id: uint };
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
