import { createHash, type KeyObject } from "node:crypto";
import { promisify } from "node:util";
import { brotliCompress, brotliDecompressSync, constants } from "node:zlib";
import {
  bool,
  type Codec,
  json,
  list,
  nullable,
  object,
  optional,
  struct,
  text,
  uint,
  where,
} from "../platform/codec.ts";
import { isSignedBy, SIGNATURE_BYTES, signAs } from "../platform/identity-key.ts";
import { TrivetError } from "../platform/trivet-error.ts";
import { decryptWith, encryptFor } from "../security/keys/wrapped-key.ts";

/**
 * Messages between a site and head office that the broker can neither read nor forge: JSON that is compressed, then encrypted for the
 * receiver, then signed by the sender. The signature comes first.
 */

/** Cloud brokers accept packets of up to 128 KiB. A row of 64 KiB that cannot be compressed must still fit. */
export const PRIVATE_BYTES_MAX = 100 * 1024;
/** The limit before compression. It protects the receiver from a decompression bomb. */
export const PLAIN_BYTES_MAX = 1024 * 1024;

const COMPRESSION = { params: { [constants.BROTLI_PARAM_QUALITY]: 5, [constants.BROTLI_PARAM_LGWIN]: 18 } };

/** A message of the stream. It has either `text` or, if its payload is binary, `hex`. */
export interface SentMessage {
  readonly id: number;
  /** In milliseconds since 1970, by the site's clock. */
  readonly at: number;
  readonly topic: string;
  readonly text: string | null;
  readonly hex?: string | undefined;
}

/** What `trivet fleet ask` wants to know. */
export interface Inspection {
  /** The name of the box that should respond, or null for the one that holds the uplink. */
  readonly node: string | null;
  /** The command, such as `["log", "default/till-0"]`. */
  readonly words: readonly string[];
}

export interface InspectionResult {
  readonly node: string;
  /** If false, `text` is an error message. */
  readonly isOk: boolean;
  readonly text: string;
}

const hex = where(
  text,
  "hexadecimal digits",
  (digits) => digits.length % 2 === 0 && !/[^0-9a-f]/.test(digits),
);
const SENT_MESSAGE = where(
  struct<SentMessage>({ id: uint, at: uint, topic: text, text: nullable(text), hex: optional(hex) }),
  "one payload",
  (message) => (message.text === null) !== (message.hex === undefined),
);

interface Contents {
  readonly data: readonly SentMessage[];
  /** `replyTo` is a public key in hex, which the operator uses only once. */
  readonly request: Inspection & { readonly replyTo: string };
  readonly response: InspectionResult;
}

const CODECS: { readonly [Kind in keyof Contents]: Codec<Contents[Kind]> } = {
  data: json(list(SENT_MESSAGE)),
  request: json(object({ node: nullable(text), words: list(text), replyTo: hex })),
  response: json(object({ node: text, isOk: bool, text })),
};

/** A message is valid only for its own kind, fleet and site. */
interface Channel<Kind> {
  readonly kind: Kind;
  readonly fleet: string;
  readonly site: string;
}

/** Resolves with null if the message exceeds a size limit. `to` is a raw Ed25519 public key. Rejects with `signing-key-unusable`. */
export async function encryptMessage<Kind extends keyof Contents>(
  { kind, fleet, site }: Channel<Kind>,
  content: Contents[Kind],
  keys: { readonly from: KeyObject; readonly to: Uint8Array },
): Promise<Buffer | null> {
  const plain = CODECS[kind].encode(content);
  if (plain.length > PLAIN_BYTES_MAX) return null;
  const body = encryptFor(keys.to, [kind, fleet, site], await promisify(brotliCompress)(plain, COMPRESSION));
  if (body === null) throw new TrivetError("signing-key-unusable", "The receiver's public key is invalid.");
  const packet = Buffer.concat([signAs(keys.from, kind, [body]), body]);
  return packet.length > PRIVATE_BYTES_MAX ? null : packet;
}

/** Returns null unless one of the keys in `from` has signed the message, it is encrypted for `to`, and it is well-formed. */
export function decryptMessage<Kind extends keyof Contents>(
  { kind, fleet, site }: Channel<Kind>,
  packet: Buffer,
  keys: { readonly from: readonly Uint8Array[]; readonly to: KeyObject },
): Contents[Kind] | null {
  const [signature, body] = [packet.subarray(0, SIGNATURE_BYTES), packet.subarray(SIGNATURE_BYTES)];
  if (!keys.from.some((sender) => isSignedBy(sender, signature, kind, [body]))) return null;
  const compressed = decryptWith(keys.to, [kind, fleet, site], body);
  try {
    return (
      compressed &&
      CODECS[kind].tryDecode(brotliDecompressSync(compressed, { maxOutputLength: PLAIN_BYTES_MAX }))
    );
  } catch {
    return null;
  }
}

/** A receipt is the collector's signature of a packet's hash. No two packets are equal, so it confirms only that one. */
export function signReceipt(packet: Uint8Array, collector: KeyObject): Buffer {
  return signAs(collector, "receipt", [sha256(packet)]);
}

export function isReceiptFor(packet: Uint8Array, receipt: Uint8Array, collector: Uint8Array): boolean {
  return isSignedBy(collector, receipt, "receipt", [sha256(packet)]);
}

function sha256(bytes: Uint8Array): Buffer {
  return createHash("sha256").update(bytes).digest();
}
