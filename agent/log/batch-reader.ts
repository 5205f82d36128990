import {
  alignFrame,
  type FrameHeader,
  findFrameMagic,
  frameBytes,
  readFrameHeader,
  readFramePayload,
} from "./record-frame.ts";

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
export interface ValidBatch {
  readonly kind: "batch";
  readonly sequence: number;
  readonly offset: number;
  readonly end: number;
  readonly frames: readonly ValidFrame[];
}

interface NoBatch {
  readonly kind: "none";
  /** The offset at which reading failed. `found` describes the problem. */
  readonly offset: number;
  readonly found: string;
}

/** Reads the batch that starts at `offset` in the image of a segment file. */
export function readBatch(image: Buffer, segment: number, offset: number): ValidBatch | NoBatch {
  const frames: ValidFrame[] = [];
  for (let at = offset; ; ) {
    const none = (found: string): NoBatch => ({ kind: "none", offset: at, found });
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
 * batch sequence of a stray record.
 */
export function* findFrames(image: Buffer, segment: number, offset: number): Generator<PlacedFrame> {
  let at = findFrameMagic(image, alignFrame(offset));
  while (at !== -1) {
    const header = readFrameHeader(image, at, segment);
    if (header !== undefined) yield { offset: at, header };
    // Skip the payload, because user data could resemble a header.
    at = findFrameMagic(image, header === undefined ? at + 1 : at + frameBytes(header.payloadLength));
  }
}
