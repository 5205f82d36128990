import type { PlacementPolicy } from "../../../agent/core/placement/plan/plan-types.ts";
import type { SimRandom } from "../model/sim-random.ts";

/** How the members are chosen in one run. */
export interface PlacementMix {
  /** The planner's policy, or null if an `Operator` chooses the members. */
  readonly policy: PlacementPolicy | null;
  /** The interval at which a box measures its score. The score may change greatly each time. */
  readonly measureEveryMs: number;
  /** The probability that a measurement finds the box ineligible to vote. */
  readonly ineligibleRate: number;
}

/** The delays are far shorter than an agent's, because a run lasts only a minute or two. */
export function drawPlacementMix(random: SimRandom): PlacementMix {
  const isPlanned = random.isTrue(0.35);
  const graceMs = random.magnitude(1_000, 5_000);
  const shrinkMs = graceMs + random.magnitude(1_000, 15_000);
  const swapAfterMs = random.magnitude(2_000, 30_000);
  const voters = random.pick(["auto", "auto", 1, 3] as const);
  return {
    policy: isPlanned ? { voters, graceMs, shrinkMs, swapMarginPercent: 20, swapAfterMs } : null,
    measureEveryMs: random.magnitude(2_000, 60_000),
    ineligibleRate: random.isTrue(0.3) ? 0.1 : 0,
  };
}
