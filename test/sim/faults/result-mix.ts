import type { SimRandom } from "../model/sim-random.ts";

/** The wrong results in one run. */
export interface ResultMix {
  /** The probability that a member computes a wrong result for a write. */
  readonly wrongRate: number;
  /** One more result is wrong at the end, in the healthy cluster: see `drillDivergence`. */
  readonly hasDrill: boolean;
}

export function drawResultMix(random: SimRandom): ResultMix {
  return {
    wrongRate: random.isTrue(0.2) ? random.magnitude(0.0005, 0.02) : 0,
    hasDrill: random.isTrue(0.15),
  };
}
