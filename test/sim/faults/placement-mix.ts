import type { PlacementPolicy } from "../../../agent/placement/plan/plan-types.ts";
import type { SimRandom } from "../model/sim-random.ts";

/** Who chooses the members in one run. */
export interface PlacementMix {
  /** Of the planner; null: an operator does (`Operator`). */
  readonly policy: PlacementPolicy | null;
  /** Between two looks of a box at itself; it may find itself far better or worse each time. */
  readonly measureEveryMs: number;
  /** Of the looks: it finds that it must not vote. */
  readonly ineligibleRate: number;
}

/** Far less patient than an agent is: a run takes a minute or two. */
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
