import type { Value } from "../../linearizability/register.ts";
import { check } from "./violation.ts";

/** The effect of a write: the key has this value from then on. */
export interface Written {
  readonly key: string;
  readonly value: string;
}

interface Placed {
  readonly index: number;
  readonly value: Value;
}

const NEVER_WRITTEN: readonly Placed[] = [{ index: 0, value: null }];

/** Every value that each key has had, according to the log. Even a stale read must not return a value that never existed. */
export class ValueWatch {
  /** In log order. */
  readonly #values = new Map<string, Placed[]>();

  /** Records the writes of one entry, which another member may have applied already. */
  happened(index: number, written: readonly Written[]): void {
    // An entry is applied as a whole, so a reader can see only the last value that it gives to a key.
    for (const [key, value] of new Map(written.map(({ key, value }) => [key, value]))) {
      const values = this.#values.get(key) ?? [...NEVER_WRITTEN];
      this.#values.set(key, values);
      if ((values.at(-1)?.index ?? 0) < index) values.push({ index, value });
    }
  }

  /** Checks that a read returned a value that the key had at some index between `from` and `to`. */
  read(
    reader: string,
    key: string,
    value: Value,
    range: { readonly from: number; readonly to: number },
  ): void {
    const { from, to } = range;
    const values = this.#values.get(key) ?? NEVER_WRITTEN;
    const isSeen = values.some((placed, nth) => {
      const endIndex = values[nth + 1]?.index ?? Number.POSITIVE_INFINITY;
      return placed.value === value && placed.index <= to && endIndex > from;
    });
    check(isSeen, () => `${reader} was ${value} for ${key}, which it was not between ${from} and ${to}`);
  }
}
