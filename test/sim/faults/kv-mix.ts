import type { SimRandom } from "../model/sim-random.ts";

/** The clients of the key space in one run. The limits of the change feeds come from `ObjectMix`. */
export interface KvMix {
  readonly clients: number;
  readonly watchers: number;
  readonly thinkMs: number;
  readonly timeoutMs: number;
  /** Seconds. */
  readonly ttlMax: number;
  /** The share of requests and watches that a node forwards like a spare, even if it has a replica. */
  readonly spareRate: number;
  /** The longest that a watcher stays with one node. */
  readonly stayMs: number;
  /** The longest pause of a watcher between two pages. */
  readonly pageDelayMs: number;
}

export function drawKvMix(random: SimRandom): KvMix {
  const isUsed = random.isTrue(0.25);
  return {
    clients: isUsed ? 2 + random.below(2) : 0,
    watchers: isUsed ? 2 + random.below(2) : 0,
    thinkMs: random.magnitude(40, 800),
    timeoutMs: random.magnitude(200, 8_000),
    ttlMax: random.pick([1, 3, 8]),
    spareRate: random.pick([0, 0.2, 0.6]),
    stayMs: random.magnitude(1_000, 30_000),
    pageDelayMs: random.isTrue(0.6) ? random.magnitude(10, 5_000) : 0,
  };
}
