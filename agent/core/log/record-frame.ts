import { crc32 } from "node:zlib";
import { invariant } from "../../platform/invariant.ts";

/**
 * A frame is one record on disk. The header and the payload have separate CRC-32s, so the length in a valid header can be trusted even if
 * the payload is corrupt. Numbers are little-endian, and frames are aligned to 8 bytes.
 *
 *    0  u32  magic "TVL1"              24  u64  index
 *    4  u8   type                      32  u64  term
 *    5  u8   flags: 1 = last of batch  40  u32  CRC of the payload and its padding
 *    6  u16  zero                      44  u32  CRC of bytes 0 to 43, seeded with the segment number
 *    8  u32  payload length            48       payload, padded with zeros to a multiple of 8
 *   12  u32  position in the batch
 *   16  u64  sequence of the batch
 *
 * For a fixed input, different seeds always give different CRCs, so a header written for another segment number is never valid.
 * A segment file can therefore be recycled without being wiped.
 */
export const FRAME_HEADER_BYTES = 48;
const ALIGNMENT = 8;
const HEADER_CRC_AT = 44;
const FLAG_LAST = 1;
const MAGIC = Buffer.from("TVL1", "latin1");
const MAGIC_NUMBER = MAGIC.readUInt32LE(0);
const UINT32_END = 2 ** 32;

/** The largest payload of one record. The length field allows more, but recovery reads each segment into one buffer. */
const PAYLOAD_BYTES_MAX = 64 * 1024 * 1024;

/** The fields of a frame that the caller supplies. This module stores them without interpreting them. */
export interface FrameContent {
  readonly type: number;
  readonly index: number;
  readonly term: number;
  readonly payload: Uint8Array;
}

/** Locates a frame by its segment, its batch and its position in the batch. */
interface FramePlace {
  readonly segment: number;
  readonly sequence: number;
  readonly position: number;
  readonly isLast: boolean;
}

interface FrameHeader extends Omit<FramePlace, "segment"> {
  readonly type: number;
  readonly index: number;
  readonly term: number;
  /** In bytes, without padding. */
  readonly payloadLength: number;
  readonly payloadCrc: number;
}

/** Returns the size of a whole frame on disk, which is a multiple of 8. */
export function frameBytes(payloadLength: number): number {
  return FRAME_HEADER_BYTES + Math.ceil(payloadLength / ALIGNMENT) * ALIGNMENT;
}

/** Writes the frame at `offset` and returns its end offset. `target` must be large enough. */
export function writeFrame(target: Buffer, offset: number, content: FrameContent, place: FramePlace): number {
  const { payload } = content;
  invariant(payload.length <= PAYLOAD_BYTES_MAX, "A log record is too long");
  invariant(place.position < UINT32_END, "A batch of the log has too many records");
  // The segment number must fit in 32 bits, because it seeds the header's CRC.
  invariant(place.segment < UINT32_END, "The segment numbers of the log are used up");
  const payloadAt = offset + FRAME_HEADER_BYTES;
  const end = offset + frameBytes(payload.length);
  target.set(payload, payloadAt);
  target.fill(0, payloadAt + payload.length, end);
  target.writeUInt32LE(MAGIC_NUMBER, offset);
  target.writeUInt8(content.type, offset + 4);
  target.writeUInt8(place.isLast ? FLAG_LAST : 0, offset + 5);
  target.writeUInt16LE(0, offset + 6);
  target.writeUInt32LE(payload.length, offset + 8);
  target.writeUInt32LE(place.position, offset + 12);
  writeUint53(target, offset + 16, place.sequence);
  writeUint53(target, offset + 24, content.index);
  writeUint53(target, offset + 32, content.term);
  target.writeUInt32LE(crc32(target.subarray(payloadAt, end)), offset + 40);
  target.writeUInt32LE(headerCrc(target, offset, place.segment), offset + HEADER_CRC_AT);
  return end;
}

/** Returns the header at `offset`, or undefined if there is no valid header for this segment. */
export function readFrameHeader(image: Buffer, offset: number, segment: number): FrameHeader | undefined {
  if (offset + FRAME_HEADER_BYTES > image.length) return undefined;
  if (image.readUInt32LE(offset) !== MAGIC_NUMBER) return undefined;
  if (image.readUInt32LE(offset + HEADER_CRC_AT) !== headerCrc(image, offset, segment)) return undefined;
  return {
    type: image.readUInt8(offset + 4),
    isLast: image.readUInt8(offset + 5) === FLAG_LAST,
    payloadLength: image.readUInt32LE(offset + 8),
    position: image.readUInt32LE(offset + 12),
    sequence: readUint53(image, offset + 16),
    index: readUint53(image, offset + 24),
    term: readUint53(image, offset + 32),
    payloadCrc: image.readUInt32LE(offset + 40),
  };
}

/** Returns a view of the payload after the valid header at `offset`, or undefined if the payload is truncated or corrupt. */
export function readFramePayload(image: Buffer, offset: number, header: FrameHeader): Buffer | undefined {
  const payloadAt = offset + FRAME_HEADER_BYTES;
  const end = offset + frameBytes(header.payloadLength);
  if (end > image.length || crc32(image.subarray(payloadAt, end)) !== header.payloadCrc) return undefined;
  return image.subarray(payloadAt, payloadAt + header.payloadLength);
}

/** Returns the next aligned offset, at or after `offset`, that holds the frame magic. Returns -1 if there is none. */
function findFrameMagic(image: Buffer, offset: number): number {
  let found = image.indexOf(MAGIC, offset);
  while (found % ALIGNMENT !== 0 && found !== -1) found = image.indexOf(MAGIC, found + 1);
  return found;
}

function headerCrc(bytes: Buffer, offset: number, segment: number): number {
  return crc32(bytes.subarray(offset, offset + HEADER_CRC_AT), segment);
}

/** Writes an integer from 0 to 2^53 - 1 as a u64. */
export function writeUint53(target: Buffer, offset: number, value: number): void {
  invariant(Number.isSafeInteger(value) && value >= 0, "A log record has an invalid number");
  target.writeUInt32LE(value % UINT32_END, offset);
  target.writeUInt32LE(Math.floor(value / UINT32_END), offset + 4);
}

export function readUint53(source: Buffer, offset: number): number {
  return source.readUInt32LE(offset) + source.readUInt32LE(offset + 4) * UINT32_END;
}

interface PlacedFrame {
  /** The byte offset in the segment. */
  readonly offset: number;
  readonly header: FrameHeader;
}

export interface ValidFrame extends PlacedFrame {
  /** A view into the segment image, not a copy. */
  readonly payload: Buffer;
}

/** A complete batch whose records all have valid checksums. */
interface ValidBatch {
  readonly kind: "batch";
  readonly sequence: number;
  readonly offset: number;
  readonly end: number;
  readonly frames: readonly ValidFrame[];
}

interface NoBatch {
  readonly kind: "none";
  /** Describes what was found instead of a valid batch. */
  readonly found: string;
}

/** Reads the batch that starts at `offset` in the image of a segment file. */
export function readBatch(image: Buffer, segment: number, offset: number): ValidBatch | NoBatch {
  const frames: ValidFrame[] = [];
  const none = (found: string): NoBatch => ({ kind: "none", found });
  for (let at = offset; ;) {
    const header = readFrameHeader(image, at, segment);
    if (header === undefined) return none("no valid record header");
    const sequence = frames[0]?.header.sequence ?? header.sequence;
    if (header.sequence !== sequence || header.position !== frames.length) {
      return none(`record ${header.position} of batch ${header.sequence}`);
    }
    const payload = readFramePayload(image, at, header);
    if (payload === undefined) return none(`a corrupt or truncated record in batch ${sequence}`);
    frames.push({ offset: at, header, payload });
    at += frameBytes(header.payloadLength);
    if (header.isLast) return { kind: "batch", sequence, offset, end: at, frames };
  }
}

/**
 * Yields every valid header from `offset` on, skipping any garbage between them. Payloads are not checked, because recovery needs only the
 * sequence number of the batch that a stray record belongs to.
 */
export function* findFrames(image: Buffer, segment: number, offset: number): Generator<PlacedFrame> {
  let at = findFrameMagic(image, offset);
  while (at !== -1) {
    const header = readFrameHeader(image, at, segment);
    if (header !== undefined) yield { offset: at, header };
    // Skip the payload, because user data could resemble a header.
    at = findFrameMagic(image, header === undefined ? at + 1 : at + frameBytes(header.payloadLength));
  }
}
