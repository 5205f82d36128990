const BITS = 16;

/** A set of small integers with a compact string form. The search caches hundreds of thousands of these strings. */
export class BitSet {
  readonly #words: Uint16Array;

  /** Holds the values from 0 to `size - 1`. */
  constructor(size: number) {
    this.#words = new Uint16Array(Math.ceil(size / BITS));
  }

  has(value: number): boolean {
    return ((this.#words[Math.floor(value / BITS)] ?? 0) & (1 << (value % BITS))) !== 0;
  }

  add(value: number): void {
    const at = Math.floor(value / BITS);
    this.#words[at] = (this.#words[at] ?? 0) | (1 << (value % BITS));
  }

  delete(value: number): void {
    const at = Math.floor(value / BITS);
    this.#words[at] = (this.#words[at] ?? 0) & ~(1 << (value % BITS));
  }

  /** Encodes the members from `first` (rounded down to a whole word) up to `end`. Two strings are equal if and only if the members are. */
  textOf(first: number, end: number): string {
    return String.fromCharCode(...this.#words.subarray(Math.floor(first / BITS), Math.ceil(end / BITS)));
  }
}
