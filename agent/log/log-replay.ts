import { messageOf, TrivetError } from "../platform/trivet-error.ts";
import type { Entry } from "../raft/types.ts";
import { LOG_FORMAT, type LogRecord, recordOfFrame, type SegmentRecord } from "./log-record.ts";
import { LogState } from "./log-state.ts";
import { logCorrupt, segmentName } from "./log-types.ts";
import type { ValidBatch, ValidFrame } from "./record-frame.ts";
import type { Segment, SegmentSet } from "./segment-set.ts";

/**
 * Replays batches to rebuild the state and the entries after the base. Replay may start at any segment, and `finish()` verifies that no
 * earlier segment was needed.
 */
export class LogReplay {
  readonly #segments: SegmentSet;
  #state: LogState | undefined;
  #isClosed = false;
  /** Consecutive entries. Until `finish()`, they may start at or before the base. */
  #entries: Entry[] = [];

  /** Records in `segments` which entries each segment holds. */
  constructor(segments: SegmentSet) {
    this.#segments = segments;
  }

  get state(): LogState | undefined {
    return this.#state;
  }

  /** True if the last record marks a clean close. */
  get isClosed(): boolean {
    return this.#isClosed;
  }

  /** Replays the next batch. `isFirst` is true for the first batch of a segment. */
  take(batch: ValidBatch, segment: Segment, isFirst: boolean): void {
    for (const frame of batch.frames) {
      const place: Place = { segment: segment.number, offset: frame.offset };
      const record = decode(frame, place);
      const isHead = isFirst && frame === batch.frames[0];
      if (isHead !== (record.kind === "segment")) {
        const expected = isHead ? "a segment header" : "a non-header record";
        throw corruptAt(place, `expected ${expected}, found ${record.kind}`);
      }
      if (record.kind === "segment") this.#takeHead(record, segment, place);
      this.#takeRecord(record, place);
    }
  }

  /** Returns all entries after the base. Throws `log-corrupt` if some are missing. */
  finish(firstSegment: number): readonly Entry[] {
    const state = this.#state;
    if (state === undefined) return [];
    const { base, last } = state;
    const kept = this.#entries.filter((entry) => entry.index > base.index);
    const firstIndex = kept[0]?.index ?? last.index + 1;
    if (firstIndex !== base.index + 1) {
      const missing = `entries ${base.index + 1} to ${firstIndex - 1} were not found`;
      throw logCorrupt(segmentName(firstSegment), `an earlier segment is missing (${missing})`);
    }
    return kept;
  }

  #takeHead(head: SegmentRecord, segment: Segment, place: Place): void {
    if (head.format !== LOG_FORMAT) {
      const found = `${nameOf(place)} has format ${head.format}, but this release reads format ${LOG_FORMAT}`;
      throw new TrivetError(
        "log-version",
        `The Raft log cannot be read: ${found}. Run the release that wrote it.`,
      );
    }
    if (head.number !== segment.number) {
      throw corruptAt(place, `expected segment ${segment.number}, found segment ${head.number}`);
    }
    this.#segments.add(segment);
    this.#state ??= new LogState(head);
  }

  #takeRecord(record: LogRecord, place: Place): void {
    const state = this.#state;
    const violation = state === undefined ? "a record precedes the segment header" : state.violation(record);
    if (state === undefined || violation !== undefined) throw corruptAt(place, `${violation}`);
    state.apply(record);
    this.#segments.note(record);
    this.#isClosed = record.kind === "closed";
    if (record.kind === "reset") this.#entries = [];
    else if (isEntry(record)) this.#takeEntry(record);
  }

  #takeEntry(entry: Entry): void {
    const first = this.#entries[0]?.index ?? entry.index;
    const kept = Math.max(0, entry.index - first);
    if (kept < this.#entries.length) this.#entries.length = kept;
    this.#entries.push(entry);
  }
}

interface Place {
  readonly segment: number;
  readonly offset: number;
}

function nameOf({ segment, offset }: Place): string {
  return `${segmentName(segment)} at offset ${offset}`;
}

function corruptAt(place: Place, what: string, cause?: unknown): Error {
  return logCorrupt(nameOf(place), what, cause);
}

function decode(frame: ValidFrame, place: Place): LogRecord {
  const { header, payload } = frame;
  let cause: unknown;
  try {
    const record = recordOfFrame({ type: header.type, index: header.index, term: header.term, payload });
    if (record !== undefined) return record;
  } catch (error) {
    cause = error;
  }
  const why = cause === undefined ? "" : ` (${messageOf(cause)})`;
  throw corruptAt(
    place,
    `a record of type ${header.type} has a valid checksum but invalid content${why}`,
    cause,
  );
}

function isEntry(record: LogRecord): record is Entry {
  return record.kind === "noop" || record.kind === "configuration" || record.kind === "command";
}
