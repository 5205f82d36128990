import { writeDurably } from "../../platform/files/directory.ts";
import { InvariantError } from "../../platform/invariant.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import type { HardState, LogPosition } from "../raft/types.ts";
import { GROUP_BYTES_MAX } from "./group-commit.ts";
import { type EncodedRecord, encodeRecord, SEGMENT_FIXED_BYTES, VOTE_BYTES_MAX } from "./log-record.ts";
import { isSameHardState, type LogState } from "./log-state.ts";
import { logFailed } from "./log-types.ts";
import { frameBytes, writeFrame } from "./record-frame.ts";
import type { OpenSegment, SegmentPool } from "./segment-pool.ts";
import type { SegmentSet } from "./segment-set.ts";

/** The largest buffer that is retained between batches. A larger batch gets a temporary one. */
const BUFFER_BYTES_MAX = 2 * GROUP_BYTES_MAX;

/** The data of one append. */
export interface LogItem {
  readonly records: readonly EncodedRecord[];
  /** The size of the records on disk. */
  readonly bytes: number;
  /** If set, the log drops the entries up to this position. The base record is written before `records`. */
  readonly base: LogPosition | undefined;
  /** The hard state after this item. It is written only if it has changed. */
  readonly hardState: HardState;
}

/** The end of the log. The next batch is written at `offset`, and `sequence` is the number of the last batch. */
export interface OpenTail {
  readonly segment: OpenSegment;
  readonly offset: number;
  readonly sequence: number;
}

export interface LogWriterOptions {
  readonly state: LogState;
  readonly segments: SegmentSet;
  readonly pool: SegmentPool;
  readonly reservedBytes: number;
  /** Undefined if the log is empty. */
  readonly tail: OpenTail | undefined;
}

/**
 * Appends to the log, with one write and one sync per group of items.
 * The end of each segment is reserved for the small records that a node must be able to write on a full disk. Entries that would need this
 * reserve go into a new segment instead. The last part of the reserve is only for a base record, so that compaction still works after many
 * elections have used up the rest.
 */
export class LogWriter {
  readonly #options: LogWriterOptions;
  /** Reused for every batch that fits. */
  #buffer = Buffer.allocUnsafeSlow(16 * 1024);
  #segment: OpenSegment | undefined;
  #offset: number;
  #sequence: number;
  #failure: Error | undefined;

  constructor(options: LogWriterOptions) {
    this.#options = options;
    this.#segment = options.tail?.segment;
    this.#offset = options.tail?.offset ?? 0;
    this.#sequence = options.tail?.sequence ?? 0;
  }

  /** The error that made the log unwritable, if any. */
  get failure(): Error | undefined {
    return this.#failure;
  }

  /**
   * Makes the items durable atomically. After `log-full`, nothing was written and a later call may succeed. After any other error, the end
   * of the log is unknown and every later call rejects.
   */
  async commit(items: readonly LogItem[]): Promise<void> {
    if (this.#failure !== undefined) throw this.#failure;
    try {
      const segment = await this.#segmentFor(items);
      const records = this.#applyItems(items, segment);
      if (records.length === 0) return;
      const batch = this.#writeFrames(records, segment.number, this.#sequence + 1);
      await writeDurably(segment.file, this.#offset, batch);
      this.#sequence += 1;
      this.#offset += batch.length;
      if (this.#offset > segment.bytes / 2) this.#options.pool.prepare();
    } catch (error) {
      if (isTrivetError(error, "log-full")) throw error;
      // mark: log: a write failed, so the log is unwritable
      const isOurs = error instanceof InvariantError || isTrivetError(error, "log-failed");
      this.#failure = isOurs ? error : logFailed("Writing the Raft log", error);
      throw this.#failure;
    }
  }

  /** No `commit` may be in progress. */
  async close(): Promise<void> {
    try {
      await this.#segment?.file.close();
    } catch (error) {
      throw logFailed("Closing the Raft log", error);
    } finally {
      this.#segment = undefined;
    }
  }

  /** Returns a segment with room for the items, starting a new one if needed. A `log-full` rejection changes nothing. */
  async #segmentFor(items: readonly LogItem[]): Promise<OpenSegment> {
    const { pool, reservedBytes } = this.#options;
    const bytes = maxBatchBytes(items);
    const current = this.#segment;
    if (current !== undefined && this.#offset + bytes + this.#reserveFor(items) <= current.bytes)
      return current;
    const next = await pool.take(HEAD_BYTES_MAX + bytes + reservedBytes);
    this.#segment = next;
    this.#offset = 0;
    await current?.file.close();
    return next;
  }

  /** Returns the number of bytes that must stay free in the segment after these items. */
  #reserveFor(items: readonly LogItem[]): number {
    const { reservedBytes } = this.#options;
    if (items.some(hasEntries)) return reservedBytes;
    if (items.some(({ base }) => base !== undefined)) return 0;
    return Math.min(BASE_BATCH_BYTES_MAX, reservedBytes / 2);
  }

  /** Returns the records in stream order, and applies them to the state. */
  #applyItems(items: readonly LogItem[], segment: OpenSegment): readonly EncodedRecord[] {
    const { state, segments } = this.#options;
    const written: EncodedRecord[] = [];
    const add = (encoded: EncodedRecord): void => {
      state.apply(encoded.record);
      segments.note(encoded.record);
      written.push(encoded);
    };
    if (this.#offset === 0) {
      segments.add(segment);
      add(encodeRecord(state.segmentRecord(segment)));
    }
    for (const { base, records } of items) {
      if (base !== undefined && base.index > state.base.index) {
        const isKept = state.termAt(base.index) === base.term;
        add(encodeRecord({ kind: isKept ? "base" : "reset", base }));
      }
      for (const record of records) add(record);
    }
    const hardState = items.at(-1)?.hardState ?? state.hardState;
    if (!isSameHardState(hardState, state.hardState)) add(encodeRecord({ kind: "hard-state", hardState }));
    return written;
  }

  /** Encodes the records as one batch. The returned bytes are valid only until the next call, because the buffer is reused. */
  #writeFrames(records: readonly EncodedRecord[], segment: number, sequence: number): Buffer {
    const bytes = recordBytes(records);
    if (bytes > this.#buffer.length && bytes <= BUFFER_BYTES_MAX)
      this.#buffer = Buffer.allocUnsafeSlow(Math.min(BUFFER_BYTES_MAX, bytes * 2));
    const buffer = bytes <= this.#buffer.length ? this.#buffer : Buffer.allocUnsafeSlow(bytes);
    let end = 0;
    for (const [position, { frame }] of records.entries())
      end = writeFrame(buffer, end, frame, {
        segment,
        sequence,
        position,
        isLast: position === records.length - 1,
      });
    return buffer.subarray(0, end);
  }
}

const HEAD_BYTES_MAX = frameBytes(SEGMENT_FIXED_BYTES + VOTE_BYTES_MAX);
const BASE_BYTES = frameBytes(0);
const BASE_BATCH_BYTES_MAX = BASE_BYTES + frameBytes(VOTE_BYTES_MAX);

function maxBatchBytes(items: readonly LogItem[]): number {
  const vote = items.at(-1)?.hardState.vote ?? "";
  const hardStateBytes = frameBytes(Buffer.byteLength(vote, "utf8"));
  return items.reduce(
    (sum, { bytes, base }) => sum + bytes + (base === undefined ? 0 : BASE_BYTES),
    hardStateBytes,
  );
}

function hasEntries(item: LogItem): boolean {
  return item.records.some(({ record }) => record.kind !== "closed");
}

export function recordBytes(records: readonly EncodedRecord[]): number {
  return records.reduce((sum, record) => sum + record.bytes, 0);
}
