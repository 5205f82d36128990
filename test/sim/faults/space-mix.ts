import type { SimRandom } from "../model/sim-random.ts";

/** How file systems fill up in one run. */
export interface SpaceMix {
  /** The mean interval at which a disk fills up. Infinite if none does. */
  readonly fillEveryMs: number;
  /** The probability that the disks of all nodes fill up at once. */
  readonly allRate: number;
  /** The probability that a query for free space fails. */
  readonly unreadableRate: number;
}

export function drawSpaceMix(random: SimRandom): SpaceMix {
  return {
    fillEveryMs: random.isTrue(0.25) ? random.magnitude(2_000, 20_000) : Number.POSITIVE_INFINITY,
    allRate: random.pick([0, 0.2, 0.5]),
    unreadableRate: random.isTrue(0.2) ? random.magnitude(0.01, 0.5) : 0,
  };
}
