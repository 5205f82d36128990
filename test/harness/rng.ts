/** A seeded random number generator. */
export interface Rng {
  /** Returns a number in [0, 1). */
  float(): number;
  /** Returns an integer in [0, bound). */
  below(bound: number): number;
  pick<Item>(items: readonly Item[]): Item;
}

/** Mulberry32: small, fast, and good enough for random walks. */
export function seededRng(seed: number): Rng {
  let state = Math.imul(seed + 1, 0x9e3779b1) >>> 0;
  const float = () => {
    state = (state + 0x6d2b79f5) >>> 0;
    let mixed = Math.imul(state ^ (state >>> 15), state | 1);
    mixed ^= mixed + Math.imul(mixed ^ (mixed >>> 7), mixed | 61);
    return ((mixed ^ (mixed >>> 14)) >>> 0) / 2 ** 32;
  };
  const below = (bound: number) => Math.floor(float() * bound);
  return {
    float,
    below,
    pick(items) {
      const item = items[below(items.length)];
      if (item === undefined) throw new Error("nothing to pick from");
      return item;
    },
  };
}
