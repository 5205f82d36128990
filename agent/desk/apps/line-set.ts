import { invariant } from "../../platform/invariant.ts";
import { ROWS_BYTES_MAX } from "../../protocol/apps/release.ts";
import { ROW_BYTES_MAX } from "../../protocol/apps/rows-blob.ts";

/** The largest list, and the line that is being looked up. */
const BYTES_MAX = ROWS_BYTES_MAX + ROW_BYTES_MAX;
/** The shortest line of a list is `+[1]` and its line feed. */
export const LINES_MAX = Math.ceil(ROWS_BYTES_MAX / 5);
const FNV_OFFSET = 0x811c9dc5;
const FNV_PRIME = 0x01000193;

/**
 * The lines or the keys of a list, numbered in the order of their arrival. They are UTF-8 in one buffer, with a hash table of their numbers.
 * As strings in a `Set`, they would take several times the memory, and V8 would let several times as much garbage pile up beside them.
 */
export class LineSet implements Iterable<string> {
  /** Of this and of `#starts`, only the pages that are written take memory. */
  readonly #bytes = Buffer.allocUnsafeSlow(BYTES_MAX);
  /** Where each line starts, and where the last one ends. */
  readonly #starts = new Uint32Array(LINES_MAX + 1);
  #size = 0;
  /** A line's number plus one, or 0 in a free slot. The length is a power of two, and at least half of the slots are free. */
  #slots = new Uint32Array(16);

  get size(): number {
    return this.#size;
  }

  /** Returns the number of the line, which is the former `size` if it is new. The line must have no lone surrogate. */
  add(line: string): number {
    const end = this.#stage(line);
    const slot = this.#findSlot(this.#startOf(this.size), end);
    const found = this.#numberIn(slot);
    if (found >= 0) return found;
    invariant(this.#size < LINES_MAX, "the size of a list has not been checked");
    this.#starts[++this.#size] = end;
    this.#slots[slot] = this.size;
    if (2 * this.size > this.#slots.length) this.#grow();
    return this.size - 1;
  }

  /** Returns the number of the line, or -1. */
  indexOf(line: string): number {
    return this.#numberIn(this.#findSlot(this.#startOf(this.size), this.#stage(line)));
  }

  at(nth: number): string {
    return this.#bytes.toString("utf8", this.#startOf(nth), this.#startOf(nth + 1));
  }

  /** Returns the numbers that are wanted, in the order of their lines' bytes. */
  sort(isWanted: (nth: number) => boolean = () => true): Uint32Array {
    const numbers = new Uint32Array(this.size);
    let count = 0;
    for (let nth = 0; nth < this.size; nth++) if (isWanted(nth)) numbers[count++] = nth;
    return numbers
      .subarray(0, count)
      .sort((one, other) => this.#compare(one, this.#startOf(other), this.#startOf(other + 1)));
  }

  /** Yields the lines in the order of their bytes. */
  *[Symbol.iterator](): Generator<string> {
    for (const nth of this.sort()) yield this.at(nth);
  }

  /** Writes the line after the last one, and returns where it ends. */
  #stage(line: string): number {
    const end = this.#startOf(this.size) + Buffer.byteLength(line);
    invariant(end <= BYTES_MAX, "the size of a list has not been checked");
    this.#bytes.write(line, this.#startOf(this.size));
    return end;
  }

  /** Returns the slot of the line with these bytes, or else the free slot for it. */
  #findSlot(start: number, end: number): number {
    let hash = FNV_OFFSET;
    for (let at = start; at < end; at++) hash = Math.imul(hash ^ (this.#bytes[at] ?? 0), FNV_PRIME);
    const mask = this.#slots.length - 1;
    // The upper bits of an FNV hash are the better ones.
    for (let slot = (hash ^ (hash >>> 16)) & mask; ; slot = (slot + 1) & mask) {
      const nth = this.#numberIn(slot);
      if (nth < 0 || this.#compare(nth, start, end) === 0) return slot;
    }
  }

  #grow(): void {
    this.#slots = new Uint32Array(2 * this.#slots.length);
    for (let nth = 0; nth < this.size; nth++)
      this.#slots[this.#findSlot(this.#startOf(nth), this.#startOf(nth + 1))] = nth + 1;
  }

  /** Compares a line with the bytes from `start` to `end`. For short lines, calling `Buffer.compare` costs more than this loop. */
  #compare(nth: number, start: number, end: number): number {
    const own = this.#startOf(nth);
    const ownLength = this.#startOf(nth + 1) - own;
    const common = Math.min(ownLength, end - start);
    for (let at = 0; at < common; at++) {
      const difference = (this.#bytes[own + at] ?? 0) - (this.#bytes[start + at] ?? 0);
      if (difference !== 0) return difference;
    }
    return ownLength - (end - start);
  }

  #startOf(nth: number): number {
    return this.#starts[nth] ?? 0;
  }

  #numberIn(slot: number): number {
    return (this.#slots[slot] ?? 0) - 1;
  }
}
