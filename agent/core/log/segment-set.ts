import { invariant } from "../../platform/invariant.ts";
import { isEntry, type LogRecord } from "./log-record.ts";

export const SEGMENT_BYTES_MIN = 4096;

export interface Segment {
  readonly number: number;
  /** Size of the file. */
  readonly bytes: number;
}

interface LiveSegment extends Segment {
  /** The highest index among the segment's entries that have not been replaced or dropped, or 0 if there are none. */
  lastIndex: number;
}

/** Tracks the segments in use, oldest first. The last one is being written. */
export class SegmentSet {
  readonly #segments: LiveSegment[] = [];

  /** Makes this segment the one that receives new records. */
  add({ number, bytes }: Segment): void {
    this.#segments.push({ number, bytes, lastIndex: 0 });
  }

  /** Updates the segments' `lastIndex` for a record that was added to the newest segment. */
  note(record: LogRecord): void {
    if (record.kind === "reset") this.#dropFrom(record.base.index + 1);
    if (!isEntry(record)) return;
    const newest = this.#segments.at(-1);
    invariant(newest !== undefined, "An entry outside of every segment");
    this.#dropFrom(record.index);
    newest.lastIndex = record.index;
  }

  /** Removes and returns the leading segments that have no entry after `baseIndex`. Always keeps the newest segment. */
  takeUnneeded(baseIndex: number): readonly Segment[] {
    const needed = this.#segments.findIndex((segment) => segment.lastIndex > baseIndex);
    return this.#segments.splice(0, needed === -1 ? this.#segments.length - 1 : needed);
  }

  /** Forgets the entries from `index` on. Once a segment ends before `index`, all older ones do too, so the backward scan stops there. */
  #dropFrom(index: number): void {
    for (let at = this.#segments.length - 1; at >= 0; at -= 1) {
      const segment = this.#segments[at];
      if (segment === undefined) return;
      if (segment.lastIndex >= index) segment.lastIndex = index - 1;
      else if (segment.lastIndex > 0) return;
    }
  }
}
