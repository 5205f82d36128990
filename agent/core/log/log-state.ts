import { invariant } from "../../platform/invariant.ts";
import type { HardState, LogPosition } from "../raft/types.ts";
import { isEntry, LOG_FORMAT, type LogRecord, type SegmentRecord } from "./log-record.ts";
import type { Segment } from "./segment-set.ts";

/** A run of entries with the same term, from index `from` up to the next run or the last entry. */
interface TermRun {
  readonly from: number;
  readonly term: number;
}

/**
 * The state of the log after the records seen so far, without the contents of the entries. The writer and the replay both use this class,
 * so the replay treats any record that the writer could not have written as corruption.
 * Invariants: base.index <= commit <= last.index, and terms never decrease along the log.
 */
export class LogState {
  #base: LogPosition;
  #last: LogPosition;
  #hardState: HardState;
  /** The index at which each term starts, in log order. If the replay began in the middle of the log, earlier terms may be missing. */
  #runs: TermRun[];

  constructor(from: Pick<SegmentRecord, "base" | "last" | "hardState">) {
    this.#base = from.base;
    this.#last = from.last;
    this.#hardState = from.hardState;
    this.#runs = from.last.index > from.base.index ? [{ from: from.last.index, term: from.last.term }] : [];
  }

  get base(): LogPosition {
    return this.#base;
  }

  /** The last entry, or the base if there are no entries. */
  get last(): LogPosition {
    return this.#last;
  }

  get hardState(): HardState {
    return this.#hardState;
  }

  /** Returns the term of a retained entry or of the base, and undefined for any other index. */
  termAt(index: number): number | undefined {
    if (index === this.#base.index) return this.#base.term;
    if (index < this.#base.index || index > this.#last.index) return undefined;
    return this.#runs.findLast((run) => run.from <= index)?.term;
  }

  /** Returns the record that starts a new segment at this point. */
  segmentRecord({ number, bytes }: Segment): SegmentRecord {
    const { base, last, hardState } = this;
    return { kind: "segment", format: LOG_FORMAT, number, bytes, base, last, hardState };
  }

  /** Returns the reason why `record` cannot come next, or undefined if it can. */
  violation(record: LogRecord): string | undefined {
    if (isEntry(record)) return this.#entryViolation(record);
    switch (record.kind) {
      case "hard-state":
        return hardStateViolation(this.#hardState, record.hardState, this.#last.index);
      case "base":
        return this.#baseViolation(record.base);
      case "reset":
        if (record.base.index > this.#base.index && record.base.index >= this.#hardState.commit)
          return undefined;
        return `invalid log reset to ${describe(record.base)} (base: ${describe(this.#base)}, commit index: ${this.#hardState.commit})`;
      case "segment":
        if (isSameState(this, record)) return undefined;
        return `the segment starts after ${describe(record.last)}, but the previous one ends at ${describe(this.#last)}`;
      case "closed":
        return undefined;
    }
  }

  /** Updates the state with `record`, which must be valid (see `violation`). */
  apply(record: LogRecord): void {
    const violation = this.violation(record);
    invariant(violation === undefined, `A record cannot go into the log: ${violation}`);
    if (isEntry(record)) {
      const { index, term } = record;
      while ((this.#runs.at(-1)?.from ?? 0) >= index) this.#runs.pop();
      if (this.#runs.at(-1)?.term !== term) this.#runs.push({ from: index, term });
      this.#last = { index, term };
    } else if (record.kind === "hard-state") {
      this.#hardState = record.hardState;
    } else if (record.kind === "base") {
      this.#setBase(record.base);
    } else if (record.kind === "reset") {
      this.#last = record.base;
      this.#runs = [];
      this.#setBase(record.base);
    }
  }

  #setBase(base: LogPosition): void {
    this.#base = base;
    // The state machine has applied everything up to the base, so the commit index is at least the base index.
    this.#hardState = { ...this.#hardState, commit: Math.max(this.#hardState.commit, base.index) };
    const kept = this.#runs.findLastIndex((run) => run.from <= base.index + 1);
    if (kept > 0) this.#runs = this.#runs.slice(kept);
  }

  #entryViolation({ index, term }: LogPosition): string | undefined {
    const last = this.#last.index;
    if (index > last + 1) return `entries are missing between ${last} and ${index}`;
    if (index <= this.#base.index) return `entry ${index} is not after the base index ${this.#base.index}`;
    if (index <= this.#hardState.commit) return `entry ${index} overwrites a committed entry`;
    const before = this.termAt(index - 1);
    if (before !== undefined && term < before)
      return `entry ${index} has term ${term}, but the previous entry has term ${before}`;
    return undefined;
  }

  #baseViolation(base: LogPosition): string | undefined {
    const term = this.termAt(base.index);
    const isKept = base.index > this.#base.index && base.index <= this.#last.index;
    if (isKept && (term === undefined || term === base.term)) return undefined;
    return `invalid new log base ${describe(base)} (base: ${describe(this.#base)}, last entry: ${describe(this.#last)})`;
  }
}

/** Returns the reason why `next` cannot follow `now` in a log that ends at `lastIndex` (Raft figure 2, persistent state). */
export function hardStateViolation(now: HardState, next: HardState, lastIndex: number): string | undefined {
  if (next.term < now.term) return `the term decreases from ${now.term} to ${next.term}`;
  if (next.term === now.term && now.vote !== null && next.vote !== now.vote) {
    return `the vote in term ${now.term} changes from ${now.vote} to ${next.vote}`;
  }
  if (next.commit < now.commit) return `the commit index decreases from ${now.commit} to ${next.commit}`;
  if (next.commit > lastIndex) return `the commit index ${next.commit} is beyond the last entry ${lastIndex}`;
  return undefined;
}

export function isSameHardState(one: HardState, other: HardState): boolean {
  return one.term === other.term && one.vote === other.vote && one.commit === other.commit;
}

function isSamePosition(one: LogPosition, other: LogPosition): boolean {
  return one.index === other.index && one.term === other.term;
}

function isSameState(state: LogState, record: SegmentRecord): boolean {
  return (
    isSamePosition(state.last, record.last) &&
    isSamePosition(state.base, record.base) &&
    isSameHardState(state.hardState, record.hardState)
  );
}

function describe({ index, term }: LogPosition): string {
  return `index ${index} of term ${term}`;
}
