import { invariant } from "../../platform/invariant.ts";
import type { Entry, LogPosition } from "./types.ts";

/** The approximate size of an entry without its payload. Counting it ensures that byte limits also bound the number of small entries. */
const ENTRY_OVERHEAD_BYTES = 32;

/** The approximate size of one member in a configuration. */
const MEMBER_BYTES = 48;

/** Returns the approximate size of an entry. All byte limits use this size. */
export function entryBytes(entry: Entry): number {
  switch (entry.kind) {
    case "noop":
      return ENTRY_OVERHEAD_BYTES;
    case "command":
      return ENTRY_OVERHEAD_BYTES + entry.command.byteLength;
    case "configuration": {
      const { voters, outgoing, learners } = entry.configuration;
      return ENTRY_OVERHEAD_BYTES + MEMBER_BYTES * (voters.length + outgoing.length + learners.length);
    }
  }
}

/**
 * The retained log in memory.
 *
 *     base          first ............ last
 *     (index,term)  [ entry, entry, entry ]
 *
 * Indexes are contiguous and terms never decrease. `base` is the position before the first entry. It is (0, 0) initially, and
 * later the position of the last compacted entry.
 */
export class EntryLog {
  #base: LogPosition;
  #entries: Entry[] = [];
  #bytes = 0;

  constructor(base: LogPosition, entries: readonly Entry[]) {
    this.#base = base;
    this.append(entries);
  }

  get base(): LogPosition {
    return this.#base;
  }

  get firstIndex(): number {
    return this.#base.index + 1;
  }

  get lastIndex(): number {
    return this.#base.index + this.#entries.length;
  }

  get lastTerm(): number {
    return this.#entries.at(-1)?.term ?? this.#base.term;
  }

  /** The total size of the retained entries. */
  get bytes(): number {
    return this.#bytes;
  }

  /** Returns the term at `index`, or undefined if the index is outside the log. */
  term(index: number): number | undefined {
    if (index === this.#base.index) return this.#base.term;
    return this.#entries[index - this.#base.index - 1]?.term;
  }

  append(entries: readonly Entry[]): void {
    for (const entry of entries) {
      invariant(
        entry.index === this.lastIndex + 1,
        `entry ${entry.index} leaves a gap after ${this.lastIndex}`,
      );
      invariant(entry.term >= this.lastTerm, `entry ${entry.index} has a term below its predecessor's`);
      this.#entries.push(entry);
      this.#bytes += entryBytes(entry);
    }
  }

  /** Drops the entries from index `from` onwards. */
  truncate(from: number): void {
    invariant(from >= this.firstIndex, `cannot truncate at ${from}, the log begins at ${this.firstIndex}`);
    this.#bytes -= weigh(this.#entries.splice(from - this.firstIndex));
  }

  /**
   * Drops the entries up to `base`. If the log does not contain that position, drops all entries: `base` then comes from a
   * snapshot, and later entries may belong to a different history (Raft figure 13, steps 6 and 7).
   */
  rebase(base: LogPosition): void {
    const isHeld = this.term(base.index) === base.term;
    invariant(base.index >= this.#base.index, `cannot go back to ${base.index}, before the log begins`);
    this.#bytes -= weigh(
      this.#entries.splice(0, isHeld ? base.index - this.#base.index : this.#entries.length),
    );
    this.#base = base;
  }

  /** Returns the entries `from` to `to` inclusive, up to `bytesMax`. The first entry is returned even if it exceeds the limit. */
  slice(from: number, to: number, bytesMax = Number.POSITIVE_INFINITY): readonly Entry[] {
    invariant(from >= this.firstIndex, `entry ${from} is gone, the log begins at ${this.firstIndex}`);
    const start = from - this.firstIndex;
    const end = Math.min(to, this.lastIndex) - this.#base.index;
    let bytes = 0;
    let stop = start;
    while (stop < end) {
      const entry = this.#entries[stop];
      if (entry === undefined) break;
      bytes += entryBytes(entry);
      if (bytes > bytesMax && stop > start) break;
      stop++;
    }
    return this.#entries.slice(start, stop);
  }

  /** Whether a log that ends at (`lastTerm`, `lastIndex`) is at least as up-to-date as this log (Raft 5.4.1). */
  isCoveredBy(lastTerm: number, lastIndex: number): boolean {
    return lastTerm > this.lastTerm || (lastTerm === this.lastTerm && lastIndex >= this.lastIndex);
  }

  /**
   * Returns the highest index at or below `index` whose term is at most `term`. If another log has `term` at `index`, the two logs cannot
   * match beyond the result. The result is below the base if no retained entry can match.
   */
  lastIndexWithin(index: number, term: number): number {
    let candidate = Math.min(index, this.lastIndex);
    while ((this.term(candidate) ?? 0) > term) candidate--;
    return candidate;
  }
}

function weigh(entries: readonly Entry[]): number {
  return entries.reduce((sum, entry) => sum + entryBytes(entry), 0);
}
