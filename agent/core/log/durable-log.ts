import type { Directory } from "../../platform/files/directory.ts";
import { invariant } from "../../platform/invariant.ts";
import type { Logger } from "../../platform/logger.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { type HardState, INITIAL_HARD_STATE, type LogPosition } from "../raft/types.ts";
import { GroupCommit } from "./group-commit.ts";
import { type EncodedRecord, encodeRecord } from "./log-record.ts";
import { type FoundLog, findLog, repairLog } from "./log-recovery.ts";
import { hardStateViolation, LogState } from "./log-state.ts";
import { diskError, LOG_START, type LogBatch, type LogContent, type RecoveredLog } from "./log-types.ts";
import { type LogItem, LogWriter, type LogWriterOptions, recordBytes } from "./log-writer.ts";
import { SegmentPool } from "./segment-pool.ts";
import { SEGMENT_BYTES_MIN } from "./segment-set.ts";

/** The default size of a segment file. The log uses enough segments for the retained entries, plus about two spare ones. */
export const SEGMENT_BYTES = 4 * 1024 * 1024;
/** A fixed size that is added to each queued write, so that writes without entries also count towards the queue limit. */
const ITEM_BYTES = 256;
/**
 * The space that is reserved at the end of each segment for use on a full disk (see `LogWriter`). It is enough for the terms and votes of
 * several hundred elections, plus the base record that a compaction writes.
 */
const RESERVED_BYTES = 64 * 1024;

interface DurableLogOptions {
  /** A directory that only the log uses. */
  readonly directory: Directory;
  readonly logger: Logger;
  /** Must be a multiple of 8 and at least 4096. Applies only to new files. */
  readonly segmentBytes?: number;
}

interface OpenedLog {
  readonly log: DurableLog;
  readonly recovered: RecoveredLog;
}

/** A log that has been read but not modified. */
export interface UnopenedLog {
  readonly content: LogContent;
  /** True if the log ends with a clean close. The log is then complete, unless the agent ran again and the disk lost all the new writes. */
  readonly wasClosed: boolean;
  /** Repairs what a crash left behind, and opens the log. Call this at most once, and only if the directory is unchanged since the read. */
  readonly open: () => Promise<OpenedLog>;
}

/**
 * Durably stores one member's entries and hard state. Once `append()` or `compact()` resolves, the data survives kill -9 and power loss:
 * the next start either finds it intact or detects the corruption. A call that violates Raft's rules throws `InvariantError`. Other errors:
 * - `log-failed`: a write or sync failed. Every later call rejects, and the owner must exit.
 * - `log-full`: there is no space for a new segment. This call and all calls queued behind it wrote nothing, but new calls may succeed.
 * - `log-busy`: the queue is full.
 * - `failed`: the log has been closed.
 */
export class DurableLog {
  readonly #writer: LogWriter;
  readonly #group: GroupCommit<LogItem>;
  readonly #parts: LogWriterOptions;
  /** The hard state after the latest call. It is ahead of the disk while a write is pending. */
  #hardState: HardState;
  #closing: Promise<void> | undefined;

  private constructor(parts: LogWriterOptions) {
    this.#writer = new LogWriter(parts);
    this.#parts = parts;
    this.#hardState = parts.state.hardState;
    this.#group = new GroupCommit(
      (items) => this.#writer.commit(items),
      () => {
        // A write failed. Revert to the last written hard state, so that the failed update is not written later or treated as durable.
        this.#hardState = parts.state.hardState;
      },
    );
  }

  /**
   * Opens the log, or creates an empty one. The returned content is durable, even if the previous process died before a sync.
   * Rejects with `log-corrupt`, without changing any file, if durable data is damaged or missing. Rejects with `cannot-start` if the log
   * has another format, and with `log-full` or `log-failed` on a disk error.
   */
  static async open(options: DurableLogOptions): Promise<OpenedLog> {
    const { open } = await DurableLog.read(options);
    return open();
  }

  /**
   * The read-only first half of `open`. It lets the caller compare the log with the databases, to find out whether the log has lost its
   * last entries. That check must come first, because opening the log makes such a loss permanent.
   */
  static async read(options: DurableLogOptions): Promise<UnopenedLog> {
    const { directory, segmentBytes = SEGMENT_BYTES } = options;
    invariant(
      segmentBytes >= SEGMENT_BYTES_MIN && segmentBytes % 8 === 0,
      `A segment of ${segmentBytes} bytes is too small, or no multiple of 8`,
    );
    try {
      const found = await findLog(directory);
      const state =
        found.state ?? new LogState({ base: LOG_START, last: LOG_START, hardState: INITIAL_HARD_STATE });
      const { base, hardState } = state;
      return {
        content: { base, entries: found.entries, hardState },
        wasClosed: found.isClosed,
        open: () => DurableLog.#open({ ...options, segmentBytes }, found, state),
      };
    } catch (error) {
      throw diskError("Opening the Raft log", error);
    }
  }

  static async #open(
    options: Required<DurableLogOptions>,
    found: FoundLog,
    state: LogState,
  ): Promise<OpenedLog> {
    const { directory, logger, segmentBytes } = options;
    try {
      const tail = await repairLog(directory, logger, found);
      const { segments, entries, prepared, torn } = found;
      const newest = prepared.at(-1) ?? found.tail?.segment;
      const pool = new SegmentPool({ ...options, prepared, nextNumber: (newest?.number ?? 0) + 1 });
      const reservedBytes = Math.min(RESERVED_BYTES, segmentBytes / 8);
      const log = new DurableLog({ state, segments, pool, reservedBytes, tail });
      try {
        if (tail === undefined) await log.#submit([], undefined);
      } catch (error) {
        await log.#writer.close();
        throw error;
      }
      log.#reclaim();
      await pool.settle();
      const { base, hardState } = state;
      return { log, recovered: { base, entries, hardState, tornBytes: torn ? torn.to - torn.from : 0 } };
    } catch (error) {
      throw diskError("Opening the Raft log", error);
    }
  }

  /**
   * Writes the batch atomically and resolves once it is durable. Calls resolve in order, and calls made during a sync share the next sync.
   * Segments before `batch.base` are removed or recycled afterwards.
   * Exception: a batch that changes only the commit index is not worth a sync. It is written with the next batch, and its call waits only
   * for the earlier calls.
   */
  async append(batch: LogBatch): Promise<void> {
    this.#checkOpen();
    const { base = null, entries, hardState = this.#hardState } = batch;
    const now = this.#hardState;
    // Pass Infinity to skip checking `commit` against the last entry. That check happens later, when the entries are written.
    const violation = hardStateViolation(now, hardState, Number.POSITIVE_INFINITY);
    invariant(violation === undefined, `A hard state cannot go into the log: ${violation}`);
    const isHint =
      base === null && entries.length === 0 && hardState.term === now.term && hardState.vote === now.vote;
    const records = entries.map(encodeRecord);
    if (!isHint) this.#group.checkCapacity(recordBytes(records) + ITEM_BYTES);
    this.#hardState = hardState;
    await (isHint ? this.#group.afterLast() : this.#submit(records, base ?? undefined));
    // Reclaim segments in the background. Calls resolve in order, so waiting here would delay later calls that are already durable.
    if (base !== null) this.#reclaim();
  }

  /**
   * Drops the entries up to `base`, keeping the term, the vote and all later entries. Works on a full disk, because space is reserved for
   * the base record. Resolves once the obsolete segments have also been removed or recycled.
   */
  async compact(base: LogPosition): Promise<void> {
    const commit = Math.max(this.#hardState.commit, base.index);
    await this.append({ base, hardState: { ...this.#hardState, commit }, entries: [] });
    await this.#parts.pool.settle();
  }

  /** Flushes pending writes, records a clean close unless the disk is full, and releases the files. Idempotent. */
  close(): Promise<void> {
    this.#closing ??= this.#close();
    return this.#closing;
  }

  async #close(): Promise<void> {
    try {
      if (this.#writer.failure === undefined)
        await this.#submit([encodeRecord({ kind: "closed" })], undefined);
    } catch (error) {
      // Ignore a full disk. Without the `closed` record, the next start simply recovers as it would after a crash.
      if (!isTrivetError(error, "log-full")) throw error;
    } finally {
      await this.#parts.pool.settle();
      await this.#writer.close();
    }
  }

  #submit(records: readonly EncodedRecord[], base: LogPosition | undefined): Promise<void> {
    const bytes = recordBytes(records);
    return this.#group.submit({ records, bytes, base, hardState: this.#hardState }, bytes + ITEM_BYTES);
  }

  #reclaim(): void {
    const { pool, segments, state } = this.#parts;
    pool.reclaim(segments.takeUnneeded(state.base.index));
  }

  #checkOpen(): void {
    const { failure } = this.#writer;
    if (failure !== undefined) throw failure;
    if (this.#closing !== undefined)
      throw new TrivetError("failed", "The Raft log is closed. Open it again.");
  }
}
