import { type Directory, isMediumError } from "../../platform/files/directory.ts";
import type { Logger } from "../../platform/logger.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import type { Entry } from "../raft/types.ts";
import { decodeRecord, isEntry, LOG_FORMAT } from "./log-record.ts";
import { LogState } from "./log-state.ts";
import {
  LOG_START,
  logCorrupt,
  logFailed,
  parseSegmentName,
  segmentName,
  UNFINISHED_SEGMENT_NAME,
} from "./log-types.ts";
import type { OpenTail } from "./log-writer.ts";
import {
  findFrames,
  frameBytes,
  readBatch,
  readFrameHeader,
  readFramePayload,
  type ValidFrame,
} from "./record-frame.ts";
import { SEGMENT_BYTES_MIN, type Segment, SegmentSet } from "./segment-set.ts";

/**
 * Recovery reads the log at startup without modifying it, and distinguishes a torn tail from corruption. It relies on these guarantees:
 *
 * - W1: Batches are numbered 1, 2, 3, ... Each batch is a single write within a single segment.
 * - W2: Batch n + 1 is written only after batch n has been synced. Any trace of batch n + 1 therefore proves that all of batch n was
 *   durable, whether or not it was acknowledged.
 * - W3: A segment's first batch starts with a record that repeats the log's state and holds the file's size. Files never shrink, so a
 *   shorter file is corrupt. A file gets its segment number only once it is complete and durable, and numbers become durable in order. A
 *   gap in the numbers is therefore corruption, unless the segments before the gap were obsolete and being removed.
 * - W4: Recovery durably wipes a torn batch before any new write. The disk therefore holds at most one incomplete batch, which has the next
 *   sequence number. If the sync of a wipe fails, the kernel's cache can still show the range as wiped. A wipe therefore writes a
 *   recognizable pattern, and the next start wipes any range with that pattern again.
 * - W5: A header is valid only in a segment with the number that it was written for, so old data in a recycled file counts as zeros.
 * - W6: After a power cut, an overwritten sector has its old or its new content, and other sectors are unchanged (SQLite calls this
 *   powersafe overwrite).
 *
 * Let batch n be the last in the unbroken series of complete batches. Recovery searches everything after it, including later segments, for
 * headers. It tries every offset, because without a record's header it cannot know where the next record starts. There are three cases:
 *
 * - There are no headers. The log ends at batch n, and any later files were preallocated but never used.
 * - All headers belong to batch n + 1. This is a torn tail that was never acknowledged, and it is wiped. This case includes a batch that
 *   lacks sectors in its middle, a torn first batch of a segment, and a crash during an earlier wipe.
 * - A header belongs to any other batch. This is corruption: a later batch proves that n + 1 was durable (W2), and W4 rules out older ones.
 *
 * There are two faults that no log can detect by itself (Alagappan et al., Protocol-Aware Recovery, FAST 2018). Corruption of the very last
 * batch looks like a torn write, and a log that has lost all batches after some point looks like a shorter log. At startup, these faults
 * show only if the databases are ahead of the log (see `assertOneHistory`). A clean close appends an extra batch, so that the last batch
 * with entries is not the very last one.
 * If a record in a torn batch has lost its header, the search also scans its payload. If that payload happens to contain a copy of a
 * segment, recovery may wrongly report corruption, but it never takes the copy for valid entries.
 */
export interface FoundLog {
  /** Undefined if no batch was ever completed, because the log is new or its creation was interrupted. */
  readonly state: LogState | undefined;
  readonly entries: readonly Entry[];
  /** True if the log ends with a clean close and shows no trace of a later write. */
  readonly isClosed: boolean;
  readonly segments: SegmentSet;
  readonly tail: LogTail | undefined;
  readonly torn: TornBatch | undefined;
  /** The ranges after the last complete batch that an earlier start wiped. */
  readonly wiped: readonly TornBatch[];
  /** The spare segments after the last one in use, in order. Their contents are ignored. */
  readonly prepared: readonly Segment[];
  /** Files that do not belong to the log and can be removed. */
  readonly leftovers: readonly string[];
}

/** The last complete batch. The next batch is appended after it. */
interface LogTail {
  readonly segment: Segment;
  readonly sequence: number;
  readonly offset: number;
  readonly end: number;
  /** The contents of the whole segment. */
  readonly image: Buffer;
}

/** The byte range of an incomplete batch. It contains no valid data. */
interface TornBatch {
  readonly segment: Segment;
  readonly from: number;
  readonly to: number;
}

/** The fill byte for wiped ranges. It differs from the first byte of a record and from the zeros of a new file. */
const WIPED = 0xff;

/** Reads the log without modifying it (see `FoundLog`). Throws `log-corrupt`, or `cannot-start` if the log has another format. */
export async function findLog(directory: Directory): Promise<FoundLog> {
  const names = await directory.list();
  const { run, leftovers } = lastRun(names);
  const replay = new Replay(run[0] ?? 1);
  for (const number of run) {
    const image = await readSegment(directory, number);
    replay.takeSegment(image, { number, bytes: image.length });
  }
  return { ...replay.finish(), leftovers };
}

/** Replays the segments, oldest first. The replay may start at any segment, and `finish` verifies that no earlier segment was needed. */
class Replay {
  readonly #segments = new SegmentSet();
  readonly #first: number;
  #state: LogState | undefined;
  /** Consecutive entries, which may start at or before the base. */
  #entries: Entry[] = [];
  /** True if the last batch marks a clean close. A pending commit index may follow that record. */
  #isClosed = false;
  #tail: LogTail | undefined;
  #torn: TornBatch | undefined;
  /** The wiped ranges after the last complete batch. */
  #wiped: TornBatch[] = [];
  #unused: Segment[] = [];
  /** Describes what was found after the last complete batch of the most recent segment, for error messages. */
  #ended = "a different batch";

  constructor(firstSegment: number) {
    this.#first = firstSegment;
  }

  takeSegment(image: Buffer, segment: Segment): void {
    assertWhole(image, segment);
    const { number } = segment;
    let end = 0;
    for (;;) {
      const batch = readBatch(image, number, end);
      if (batch.kind === "none") {
        this.#ended = batch.found;
        this.#checkRemainder(image, segment, end);
        this.#noteWiped(image, segment, end);
        break;
      }
      if (!this.#isNext(batch.sequence)) throw this.#outOfPlace(batch.sequence, segment, end);
      if (end === 0) this.#checkUnused(segment);
      this.#isClosed = false;
      for (const frame of batch.frames) this.#takeFrame(frame, segment);
      this.#tail = { segment, image, sequence: batch.sequence, offset: end, end: batch.end };
      this.#wiped = [];
      end = batch.end;
    }
    if (end === 0) this.#unused.push(segment);
  }

  finish(): Omit<FoundLog, "leftovers"> {
    const { base, last } = this.#state ?? { base: LOG_START, last: LOG_START };
    const entries = this.#entries.filter(({ index }) => index > base.index);
    const firstIndex = entries[0]?.index ?? last.index + 1;
    if (firstIndex !== base.index + 1) {
      const missing = `entries ${base.index + 1} to ${firstIndex - 1} were not found`;
      throw logCorrupt(segmentName(this.#first), `an earlier segment is missing (${missing})`);
    }
    if (this.#tail === undefined && this.#first !== 1) {
      const found = "the segment has no complete batch, and earlier segments are missing";
      throw logCorrupt(segmentName(this.#first), found);
    }
    return {
      state: this.#state,
      entries,
      isClosed: this.#isClosed && this.#torn === undefined,
      segments: this.#segments,
      tail: this.#tail,
      torn: this.#torn,
      wiped: this.#wiped,
      prepared: this.#unused,
    };
  }

  #takeFrame({ offset, header, payload }: ValidFrame, segment: Segment): void {
    const corrupt = (what: string) => logCorrupt(`${segmentName(segment.number)} at offset ${offset}`, what);
    const record = decodeRecord({ payload, ...header });
    if (record === undefined)
      throw corrupt(`a record of type ${header.type} has a valid checksum but invalid content`);
    if (record.kind === "segment") {
      if (offset > 0) throw corrupt("expected a non-header record, found segment");
      if (record.format !== LOG_FORMAT) throw wrongFormat(segment, record.format);
      if (record.number !== segment.number)
        throw corrupt(`expected segment ${segment.number}, found segment ${record.number}`);
      this.#segments.add(segment);
      this.#state ??= new LogState(record);
    } else if (offset === 0 || this.#state === undefined) {
      throw corrupt(`expected a segment header, found ${record.kind}`);
    }
    const violation = this.#state.violation(record);
    if (violation !== undefined) throw corrupt(violation);
    this.#state.apply(record);
    this.#segments.note(record);
    this.#isClosed ||= record.kind === "closed";
    if (record.kind === "reset") this.#entries = [];
    if (!isEntry(record)) return;
    // An entry replaces all existing entries with the same or a higher index.
    while ((this.#entries.at(-1)?.index ?? 0) >= record.index) this.#entries.pop();
    this.#entries.push(record);
  }

  /** Scans the segment from `end`, the end of its last complete batch. Notes a torn next batch, and throws if it finds any other batch. */
  #checkRemainder(image: Buffer, segment: Segment, end: number): void {
    for (const { offset, header } of findFrames(image, segment.number, end)) {
      const isElsewhere = this.#torn !== undefined && this.#torn.segment !== segment;
      if (!this.#isNext(header.sequence) || isElsewhere) {
        // mark: log: a batch is missing before one that was written later
        throw this.#outOfPlace(header.sequence, segment, offset);
      }
      const to = Math.min(segment.bytes, offset + frameBytes(header.payloadLength));
      this.#torn = { segment, from: end, to };
    }
  }

  #noteWiped(image: Buffer, segment: Segment, end: number): void {
    let to = end;
    while (image[to] === WIPED) to += 1;
    if (to > end) this.#wiped.push({ segment, from: end, to });
  }

  /** Throws if an unused or torn segment precedes `segment`, which is in use. */
  #checkUnused(segment: Segment): void {
    const hole = this.#unused[0] ?? this.#torn?.segment;
    if (hole === undefined) return;
    // mark: log: the end of a segment is missing, and the next one goes on
    const found = `the segment is empty or incomplete, but ${segmentName(segment.number)} has later data`;
    throw logCorrupt(segmentName(hole.number), found);
  }

  /** True if `sequence` is the expected next batch. The first batch may have any number if the oldest segments were removed. */
  #isNext(sequence: number): boolean {
    if (this.#tail !== undefined) return sequence === this.#tail.sequence + 1;
    return this.#first === 1 ? sequence === 1 : true;
  }

  /** Builds the error for a missing batch. The arguments locate the stray batch that was found instead. */
  #outOfPlace(sequence: number, segment: Segment, offset: number): Error {
    const { number, end, expected } = this.#tail
      ? { number: this.#tail.segment.number, end: this.#tail.end, expected: this.#tail.sequence + 1 }
      : { number: this.#first, end: 0, expected: 1 };
    const proof = sequence > expected ? ` and was written after batch ${expected} was synced` : "";
    const other = `batch ${sequence} is in ${segmentName(segment.number)} at offset ${offset}${proof}`;
    return logCorrupt(
      `${segmentName(number)} at offset ${end}`,
      `expected batch ${expected}, found ${this.#ended}; ${other}`,
    );
  }
}

function wrongFormat({ number }: Segment, format: number): TrivetError {
  const found = `${segmentName(number)} has format ${format}, but this release reads format ${LOG_FORMAT}`;
  return new TrivetError(
    "cannot-start",
    `The Raft log cannot be read: ${found}. Run the release that wrote it.`,
  );
}

/** Throws if the file is shorter than the size in its first record. That record is read on its own, because its batch may be torn. */
function assertWhole(image: Buffer, { number, bytes }: Segment): void {
  const header = readFrameHeader(image, 0, number);
  const payload = header && readFramePayload(image, 0, header);
  const head = header && payload && decodeRecord({ ...header, payload });
  const whole = Math.max(SEGMENT_BYTES_MIN, head?.kind === "segment" ? head.bytes : 0);
  if (bytes >= whole) return;
  throw logCorrupt(
    segmentName(number),
    `the file is truncated to ${bytes} bytes, expected at least ${whole}`,
  );
}

/** Returns the last run of consecutive segment numbers, and the files to delete. Segments before a gap were already being removed (W3). */
function lastRun(names: readonly string[]) {
  const numbers = names
    .map(parseSegmentName)
    .filter((number) => number !== undefined)
    .sort((one, other) => one - other);
  const gap = numbers.findLastIndex((number, at) => at > 0 && numbers[at - 1] !== number - 1);
  const leftovers = numbers.slice(0, Math.max(0, gap)).map(segmentName);
  const unfinished = names.filter((name) => name === UNFINISHED_SEGMENT_NAME);
  return { run: numbers.slice(Math.max(0, gap)), leftovers: [...leftovers, ...unfinished] };
}

async function readSegment(directory: Directory, number: number): Promise<Buffer> {
  const name = segmentName(number);
  try {
    const file = await directory.open(name);
    try {
      return await file.read(0, await file.size());
    } finally {
      await file.close();
    }
  } catch (error) {
    if (!isMediumError(error)) throw logFailed(`Reading the Raft log (${name})`, error);
    throw logCorrupt(name, `the file cannot be read (${messageOf(error)})`, error);
  }
}

/**
 * Makes the disk match the recovered state. This must finish before the node writes or sends anything based on that state.
 * Every step is safe to interrupt, because the next start repeats it.
 */
export async function repairLog(
  directory: Directory,
  logger: Logger,
  found: FoundLog,
): Promise<OpenTail | undefined> {
  for (const name of found.leftovers) {
    // mark: log: an obsolete file is removed
    logger.log("info", "Removing an obsolete Raft log file.", { name });
    await directory.remove(name);
  }
  await directory.sync();
  // mark: log: a range that an earlier start wiped is wiped again
  for (const place of found.wiped) await wipe(directory, place);
  if (found.torn !== undefined) {
    const { segment, from, to } = found.torn;
    const fields = { name: segmentName(segment.number), offset: from, bytes: to - from };
    // mark: log: the remains of an incomplete batch are wiped
    logger.log("warn", "Discarded an incomplete, unacknowledged write at the end of the Raft log.", fields);
    await wipe(directory, found.torn);
  }
  return found.tail && (await rewriteTail(directory, found.tail));
}

/** Overwrites the remains of a torn batch. Otherwise recovery would mistake them for corruption after newer batches have been written. */
async function wipe(directory: Directory, { segment, from, to }: TornBatch): Promise<void> {
  const file = await directory.open(segmentName(segment.number));
  try {
    await file.write(from, Buffer.alloc(to - from, WIPED));
    await file.sync();
  } finally {
    await file.close();
  }
}

/**
 * Rewrites and syncs the last batch, which may be readable without being durable. The previous process may have died before its sync, or
 * the sync may have failed. After a failed sync the kernel marks the pages as clean, so syncing without rewriting would not save them.
 */
async function rewriteTail(directory: Directory, tail: LogTail): Promise<OpenTail> {
  const file = await directory.open(segmentName(tail.segment.number));
  try {
    await file.write(tail.offset, tail.image.subarray(tail.offset, tail.end));
    await file.sync();
  } catch (error) {
    await file.close();
    throw error;
  }
  return { segment: { ...tail.segment, file }, offset: tail.end, sequence: tail.sequence };
}
