import {
  type Directory,
  type DiskFile,
  systemErrorCode,
  unlessMissing,
} from "../../platform/files/directory.ts";
import { invariant } from "../../platform/invariant.ts";
import type { Logger } from "../../platform/logger.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import { diskError, segmentName, UNFINISHED_SEGMENT_NAME } from "./log-types.ts";
import type { Segment } from "./segment-set.ts";

/** The most spare segments to keep. One is enough, but a second avoids deleting a file only to zero-fill a new one soon after. */
const PREPARED_MAX = 2;
/** While zero-filling a segment, sync after this many bytes, so that the log's own syncs never wait behind a large backlog of writes. */
const FILL_BYTES = 256 * 1024;
/**
 * The size of each write when zero-filling a segment. Linux caches a large write as one block of pages (a folio), and counts a later small
 * write as a write of the whole block. With large writes here, iotop and cgroups would report a hundred times the real disk traffic.
 */
const FILL_PAGE_BYTES = 4096;

export interface OpenSegment extends Segment {
  readonly file: DiskFile;
}

/**
 * Preallocates, recycles and removes segment files. A file is renamed to the next segment number only once its blocks are allocated and its
 * content (zeros or old data) is durable. Each rename is durable before the next one starts. Operations run one at a time, in order.
 */
export class SegmentPool {
  readonly #directory: Directory;
  readonly #logger: Logger;
  readonly #segmentBytes: number;
  readonly #prepared: Segment[];
  /** Obsolete segments that have not been renamed or removed yet, for example because of a disk error. Oldest first. */
  readonly #unneeded: Segment[] = [];
  /** Maps each failing task to the cause that was last logged for it. */
  readonly #failures = new Map<string, string>();
  #nextNumber: number;
  #isPreparing = false;
  #work: Promise<unknown> = Promise.resolve();

  constructor(options: {
    readonly directory: Directory;
    readonly logger: Logger;
    readonly segmentBytes: number;
    readonly prepared: readonly Segment[];
    readonly nextNumber: number;
  }) {
    this.#directory = options.directory;
    this.#logger = options.logger;
    this.#segmentBytes = options.segmentBytes;
    this.#prepared = [...options.prepared];
    this.#nextNumber = options.nextNumber;
  }

  /** Preallocates a segment in the background if there is no spare one. A failure is only logged, because `take()` retries. */
  prepare(): void {
    if (this.#prepared.length > 0 || this.#isPreparing) return;
    this.#isPreparing = true;
    this.#inBackground("preallocate a segment", async () => {
      try {
        if (this.#prepared.length === 0) await this.#make();
      } finally {
        this.#isPreparing = false;
      }
    });
  }

  /**
   * Opens the next segment, with space for at least `bytes`. Rejects with `log-full` if the disk is full, and with `log-failed` for any
   * other error. A later call may succeed.
   */
  async take(bytes: number): Promise<OpenSegment> {
    const taken = this.#work.then(() => this.#take(bytes));
    // Only the caller sees a failure. The operations that are queued behind this one still run.
    this.#work = taken.catch(() => undefined);
    return await taken;
  }

  async #take(bytes: number): Promise<OpenSegment> {
    try {
      if (this.#prepared.length === 0) await this.#make();
      const [next] = this.#prepared;
      invariant(next !== undefined, "A new segment is missing from the pool");
      const file = await this.#directory.open(segmentName(next.number));
      try {
        // Rewrite any part beyond the standard size: an earlier process may have extended the file and then failed to sync it.
        const whole = Math.min(next.bytes, this.#segmentBytes);
        const size = await fillWithZeros(file, whole, Math.max(bytes, next.bytes, this.#segmentBytes));
        this.#prepared.shift();
        return { number: next.number, bytes: size, file };
      } catch (error) {
        await file.close();
        throw error;
      }
    } catch (error) {
      throw diskError("Creating a Raft log segment", error);
    }
  }

  /** Recycles or removes obsolete segments in the background. A failure is logged, and the next call retries. */
  reclaim(segments: readonly Segment[]): void {
    this.#unneeded.push(...segments);
    if (this.#unneeded.length === 0) return;
    this.#inBackground("remove obsolete segments", async () => {
      // Skip files that are already gone. An earlier attempt may have renamed or removed a file and then failed to sync the directory.
      const names = new Set(await this.#directory.list());
      for (let first = this.#unneeded[0]; first !== undefined; first = this.#unneeded[0]) {
        if (names.has(segmentName(first.number))) await this.#reclaim(first);
        this.#unneeded.shift();
      }
      await this.#directory.sync();
    });
  }

  /** Resolves once the queued operations have finished. */
  async settle(): Promise<void> {
    await this.#work;
  }

  #inBackground(what: string, work: () => Promise<void>): void {
    const next = "The log still works. Old segments are kept until the next compaction or restart.";
    this.#work = this.#work.then(() => this.#attempt(what, next, work));
  }

  /**
   * Runs `work` and never rejects. Logs a failure once per cause, however often the work is retried, and logs again when it succeeds.
   * `what` names the task ("remove a file"), and `next` describes the consequence of a failure.
   */
  async #attempt(what: string, next: string, work: () => Promise<unknown>): Promise<void> {
    try {
      await work();
    } catch (error) {
      // Compare codes where possible, so that the same failure on another file is not logged again.
      const reason = systemErrorCode(error) ?? messageOf(error);
      if (this.#failures.get(what) === reason) return;
      this.#failures.set(what, reason);
      this.#logger.log("warn", `Raft log: failed to ${what}. ${next}`, { error });
      return;
    }
    if (this.#failures.delete(what)) this.#logger.log("info", `The Raft log can ${what} again.`);
  }

  async #reclaim(segment: Segment): Promise<void> {
    const name = segmentName(segment.number);
    const isUsable = segment.bytes === this.#segmentBytes && this.#prepared.length < PREPARED_MAX;
    if (!isUsable) return await this.#directory.remove(name);
    // mark: log: a segment is used again
    await this.#assignNumber(name, segment.bytes);
  }

  async #make(): Promise<void> {
    try {
      const file = await this.#directory.open(UNFINISHED_SEGMENT_NAME);
      try {
        await fillWithZeros(file, 0, this.#segmentBytes);
      } finally {
        await file.close();
      }
    } catch (error) {
      // mark: log: a segment could not be made
      // Remove the partial segment, because its disk space may be needed elsewhere. The file may not exist, if creating it failed.
      const next = "The next segment will overwrite the unfinished one.";
      await this.#attempt("remove an unfinished segment", next, () =>
        unlessMissing(this.#directory.remove(UNFINISHED_SEGMENT_NAME)),
      );
      throw error;
    }
    await this.#assignNumber(UNFINISHED_SEGMENT_NAME, this.#segmentBytes);
  }

  /** Durably renames the file to the next segment number. */
  async #assignNumber(name: string, bytes: number): Promise<void> {
    const number = this.#nextNumber;
    await this.#directory.rename(name, segmentName(number));
    await this.#directory.sync();
    this.#nextNumber = number + 1;
    this.#prepared.push({ number, bytes });
  }
}

/** Durably extends `file` with zeros from `size` to at least `wanted` bytes, and returns the new size. */
async function fillWithZeros(file: DiskFile, size: number, wanted: number): Promise<number> {
  if (size >= wanted) return size;
  const zeros = Buffer.alloc(FILL_PAGE_BYTES);
  for (let at = size; at < wanted;) {
    const stop = Math.min(wanted, at + FILL_BYTES);
    for (; at < stop; at += zeros.length)
      await file.write(at, zeros.subarray(0, Math.min(zeros.length, stop - at)));
    await file.sync();
  }
  return wanted;
}
