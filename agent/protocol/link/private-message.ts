import { createHash, type KeyObject } from "node:crypto";
import { isDeepStrictEqual, promisify } from "node:util";
import { brotliCompress, brotliDecompressSync, constants } from "node:zlib";
import { BUCKETS, type Row } from "../../core/store/data/row-change.ts";
import {
  ANCESTORS_MAX,
  STREAM_POSITION,
  type StreamPosition,
  type Timeline,
} from "../../core/store/data/stream.ts";
import { isSignedBy, SIGNATURE_BYTES, signAs } from "../../platform/crypto/identity-key.ts";
import { decryptWith, encryptFor } from "../../platform/crypto/wrapped-key.ts";
import {
  bool,
  json,
  list,
  literal,
  mapOf,
  nullable,
  object,
  optional,
  struct,
  text,
  uint,
  where,
} from "../../platform/encoding/codec.ts";

/**
 * The batches that a site sends to head office, and their receipts. The broker can neither read nor forge them. Each is JSON that is
 * encrypted for the receiver, and then signed by the sender. A packet consists of the signature followed by the HPKE message.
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
  /** True if a transaction has begun since the previous message, from format 2 on. It may be missing if their times differ. */
  readonly isFirst?: boolean | undefined;
}

/** Consecutive messages of one timeline, without those on topics that the site does not send. */
export interface Batch extends Pick<Timeline, "ancestors"> {
  readonly timeline: string;
  /** The end of the previous batch, or null if there was none. The collector refuses a batch unless it has everything up to there. */
  readonly previous: StreamPosition | null;
  /** The id at which the batch ends. */
  readonly last: number;
  /** True if the last transaction continues in the next batch. */
  readonly isPartial: boolean;
  /** The number of later messages in the site's stream, on any topic. */
  readonly backlog: number;
  /** See `SendConfig["keep-purged"]`. */
  readonly keepPurged: readonly string[];
  /** See `SendConfig["columns"]`. */
  readonly columns?: ReadonlyMap<string, string> | undefined;
  readonly messages: readonly SentMessage[];
  /** The answers to `Receipt.values`, which were read before the messages. It is missing if the site cannot send any. */
  readonly parts?: readonly ValuePart[] | undefined;
}

/** The size of each part of a value but its last. */
export const PART_BYTES = 32 * 1024;
/** A receipt asks for at most this many values. */
export const VALUES_MAX = 16;

/** Where a site has a value. `table` is in lower case, and the rest is as in a `RowChange`. */
export type ValuePlace = {
  readonly table: string;
  readonly column: string;
  readonly key: Row;
  readonly rowid?: number | bigint | undefined;
};

/** Asks for a value that a message has omitted. */
export interface ValueRequest {
  readonly id: number;
  /** Changes with each message about the value's row. */
  readonly asked: number;
  /** A `ValuePlace` as JSON, which may have 64-bit integers. */
  readonly place: string;
  /** Head office has the first `offset` bytes of the value with this SHA-256, or none if it is null. */
  readonly digest: string | null;
  readonly offset: number;
}

/** The bytes of a value from `offset` on. There are none if head office has them all. `digest` is null if the site has no such value. */
export interface ValuePart extends Omit<ValueRequest, "place"> {
  readonly size: number;
  readonly base64: string;
}

/** What the collector tells a site about one batch. */
export interface Receipt {
  /**
   * - `stored`: the collector has the batch.
   * - `gap`: it lacks earlier messages. The site must go back.
   * - `diverged`: it has other messages with the batch's ids. The site must begin a new timeline after the only entry of `positions`.
   */
  readonly outcome: (typeof OUTCOMES)[number];
  /**
   * The collector's position on each of the site's timelines. A `stored` receipt has them only for a cluster's first batch, so that the
   * site can tell what is lost if head office restores a backup. All later ones can then be `STORED`, which needs no encryption.
   */
  readonly positions: readonly StreamPosition[];
  /** The scans that the collector wants: a snapshot if `buckets` is null, or else a check. See `StreamRequest`. */
  readonly scans: readonly { readonly table: string; readonly buckets: readonly number[] | null }[];
  /** The reason why head office's tables may be wrong about this site, or null. The site adds it to its report. */
  readonly problem: string | null;
  /** The large values that the collector wants. It is missing if there are none. */
  readonly values?: readonly ValueRequest[] | undefined;
}

const OUTCOMES = ["stored", "gap", "diverged"] as const;

export const STORED: Receipt = { outcome: "stored", positions: [], scans: [], problem: null };

/** Message ids are below this number, so that the collector can combine one with a timeline's number. */
export const ID_LIMIT = 2 ** 40;

const hex = where(
  text,
  "hexadecimal digits",
  (digits) => digits.length % 2 === 0 && !/[^0-9a-f]/.test(digits),
);
const SENT_MESSAGE = where(
  struct<Omit<SentMessage, "isFirst">>({
    id: uint,
    at: uint,
    topic: text,
    text: nullable(text),
    hex: optional(hex),
  }),
  "one payload",
  (message) => (message.text === null) !== (message.hex === undefined),
);
const digest = nullable(where(text, "a digest", (found) => /^[\w-]{43}$/.test(found)));
const OF_VALUE = { id: uint, asked: uint, digest, offset: uint };
const PARTS = where(
  list(object<ValuePart>({ ...OF_VALUE, size: uint, base64: text })),
  "a short list",
  ({ length }) => length <= 2 * VALUES_MAX,
);
/** A batch as it travels. A message is a list, which has no room for `isFirst` that a collector of 0.1.0 would ignore. */
type SentBatch = Batch & { readonly firstIds?: readonly number[] | undefined };
const BATCH = json(
  where(
    object<SentBatch>({
      timeline: where(text, "a timeline's id", (id) => /^[0-9a-f]{1,32}$/.test(id)),
      ancestors: nullable(
        where(list(STREAM_POSITION), "a short list", ({ length }) => length <= ANCESTORS_MAX),
      ),
      previous: nullable(STREAM_POSITION),
      last: where(uint, "a message's id", (id) => id < ID_LIMIT),
      isPartial: bool,
      backlog: uint,
      keepPurged: list(text),
      columns: optional(mapOf(text)),
      messages: list(SENT_MESSAGE),
      parts: optional(PARTS),
      firstIds: optional(list(uint)),
    }),
    "messages in order",
    ({ messages, last }) => messages.every(({ id }, nth) => id > (messages[nth - 1]?.id ?? 0) && id <= last),
  ),
);
const bucket = where(uint, "a bucket's number", (nth) => nth < BUCKETS);
const RECEIPT = json(
  object<Receipt>({
    outcome: literal(OUTCOMES),
    positions: list(STREAM_POSITION),
    scans: list(object({ table: text, buckets: nullable(list(bucket)) })),
    problem: nullable(text),
    values: optional(list(object<ValueRequest>({ ...OF_VALUE, place: text }))),
  }),
);

/** One end of the connection between a site and the collector. A packet is valid only for its own fleet and site. */
export interface Channel {
  readonly fleet: string;
  readonly site: string;
  /** This end's private key. */
  readonly own: KeyObject;
  /** The other end's raw Ed25519 public key. */
  readonly other: Uint8Array;
}

/** Resolves with the packet, or with null if it is too large. Rejects with `refused`. */
export async function sealBatch(channel: Channel, batch: Batch): Promise<Buffer | null> {
  const plain = BATCH.encode(toSentBatch(batch));
  if (plain.length > PLAIN_BYTES_MAX) return null;
  const body = encrypt(channel, "data", await promisify(brotliCompress)(plain, COMPRESSION));
  const packet = Buffer.concat([signAs(channel.own, "data", [body]), body]);
  return packet.length > PRIVATE_BYTES_MAX ? null : packet;
}

/** Returns null if the packet is malformed, is not signed by the other end, or is not encrypted for this one. */
export function openBatch({ fleet, site, own, other }: Channel, packet: Buffer): Batch | null {
  const signature = packet.subarray(0, SIGNATURE_BYTES);
  const body = packet.subarray(SIGNATURE_BYTES);
  if (!isSignedBy(other, signature, "data", [body])) return null;
  const compressed = decryptWith(own, ["data", fleet, site], body);
  try {
    const plain = compressed && brotliDecompressSync(compressed, { maxOutputLength: PLAIN_BYTES_MAX });
    const batch = plain && BATCH.tryDecode(plain);
    return batch && fromSentBatch(batch);
  } catch {
    return null;
  }
}

function toSentBatch(batch: Batch): SentBatch {
  const { messages } = batch;
  // Usually the time shows where a transaction begins, and that costs the uplink nothing.
  const firsts = messages.filter(({ isFirst, at }, nth) => isFirst && at === (messages[nth - 1]?.at ?? at));
  return firsts.length > 0 ? { ...batch, firstIds: firsts.map(({ id }) => id) } : batch;
}

function fromSentBatch({ firstIds, ...batch }: SentBatch): Batch {
  const firsts = new Set(firstIds);
  const messages = batch.messages.map((each) => (firsts.has(each.id) ? { ...each, isFirst: true } : each));
  return { ...batch, messages };
}

/**
 * A receipt's signature covers the hash of the batch's packet. Every packet is unique, so a receipt answers exactly one. The usual receipt,
 * `STORED`, is only that signature. Throws `refused`.
 */
export function sealReceipt(channel: Channel, packet: Uint8Array, receipt: Receipt): Buffer {
  const isUsual = isDeepStrictEqual(receipt, STORED);
  const body = isUsual ? Buffer.of() : encrypt(channel, "receipt", RECEIPT.encode(receipt));
  return Buffer.concat([signAs(channel.own, "receipt", [sha256(packet), body]), body]);
}

/** Returns null unless `sealed` is the other end's receipt for `packet`. */
export function openReceipt(
  { fleet, site, own, other }: Channel,
  packet: Uint8Array,
  sealed: Uint8Array,
): Receipt | null {
  const signature = sealed.subarray(0, SIGNATURE_BYTES);
  const body = sealed.subarray(SIGNATURE_BYTES);
  if (!isSignedBy(other, signature, "receipt", [sha256(packet), body])) return null;
  if (body.length === 0) return STORED;
  const plain = decryptWith(own, ["receipt", fleet, site], body);
  return plain && RECEIPT.tryDecode(plain);
}

function encrypt({ fleet, site, other }: Channel, kind: "data" | "receipt", plain: Uint8Array): Buffer {
  return encryptFor(other, [kind, fleet, site], plain);
}

function sha256(bytes: Uint8Array): Buffer {
  return createHash("sha256").update(bytes).digest();
}
