import { createHash, type KeyObject } from "node:crypto";
import { promisify } from "node:util";
import { brotliCompress, brotliDecompressSync, constants } from "node:zlib";
import { decryptWith, encryptFor } from "../../core/security/keys/wrapped-key.ts";
import {
  type Codec,
  json,
  list,
  nullable,
  optional,
  struct,
  text,
  uint,
  where,
} from "../../platform/codec.ts";
import { isSignedBy, SIGNATURE_BYTES, signAs } from "../../platform/identity-key.ts";
import { TrivetError } from "../../platform/trivet-error.ts";

/**
 * Messages between a site and head office that the broker can neither read nor forge. A message is JSON that is compressed, encrypted for
 * the receiver, and then signed by the sender. A packet consists of the signature followed by the ciphertext.
 */

/** The size limit of a packet. It is below the 128 KiB that cloud brokers accept, but leaves room for an incompressible 64 KiB row. */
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
}

const CODECS: { readonly [Kind in keyof Contents]: Codec<Contents[Kind]> } = {
  data: json(list(SENT_MESSAGE)),
};

/** A message is valid only for its own kind, fleet and site. */
interface Channel<Kind> {
  readonly kind: Kind;
  readonly fleet: string;
  readonly site: string;
}

/** Resolves with the packet, or with null if it is too large. `to` is a raw Ed25519 public key. Rejects with `signing-key-unusable`. */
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

/** Returns the content, or null if the message is malformed, is not signed by a key in `from`, or is not encrypted for `to`. */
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

/** A receipt is the collector's signature of a packet's hash. Every packet is unique, so a receipt confirms exactly one packet. */
export function signReceipt(packet: Uint8Array, collector: KeyObject): Buffer {
  return signAs(collector, "receipt", [sha256(packet)]);
}

export function isReceiptFor(packet: Uint8Array, receipt: Uint8Array, collector: Uint8Array): boolean {
  return isSignedBy(collector, receipt, "receipt", [sha256(packet)]);
}

function sha256(bytes: Uint8Array): Buffer {
  return createHash("sha256").update(bytes).digest();
}
