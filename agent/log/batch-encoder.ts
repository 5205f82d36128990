import { frameOfRecord, type LogRecord } from "./log-record.ts";
import { type FrameContent, frameBytes, writeFrame } from "./record-frame.ts";

/** A record with its payload already encoded, so that its size is known. */
export interface EncodedRecord {
  readonly record: LogRecord;
  readonly frame: FrameContent;
  /** The size on disk, including the header and padding. */
  readonly bytes: number;
}

export function encodeRecord(record: LogRecord): EncodedRecord {
  const frame = frameOfRecord(record);
  return { record, frame, bytes: frameBytes(frame.payload.length) };
}

/** Encodes the records of a batch into one buffer, which is reused for the next batch. */
export class BatchEncoder {
  readonly #keepBytes: number;
  #buffer: Buffer;

  /** Retains a buffer of up to `keepBytes`. A larger batch gets a temporary buffer. */
  constructor(keepBytes: number) {
    this.#keepBytes = keepBytes;
    this.#buffer = Buffer.allocUnsafeSlow(16 * 1024);
  }

  /** The returned bytes are valid until the next call. */
  encode(
    records: readonly EncodedRecord[],
    { segment, sequence }: { readonly segment: number; readonly sequence: number },
  ): Buffer {
    const buffer = this.#bufferOf(records.reduce((sum, record) => sum + record.bytes, 0));
    let end = 0;
    for (const [position, { frame }] of records.entries()) {
      end = writeFrame(buffer, end, frame, {
        segment,
        sequence,
        position,
        isLast: position === records.length - 1,
      });
    }
    return buffer.subarray(0, end);
  }

  #bufferOf(bytes: number): Buffer {
    if (bytes <= this.#buffer.length) return this.#buffer;
    if (bytes > this.#keepBytes) return Buffer.allocUnsafeSlow(bytes);
    this.#buffer = Buffer.allocUnsafeSlow(Math.min(this.#keepBytes, bytes * 2));
    return this.#buffer;
  }
}
