import { isOverlapping } from "../../../core/config/address-range.ts";
import { SETTINGS, type Settings } from "../../../core/config/settings.ts";
import type { ServedNetwork } from "../../../core/discovery/served-networks.ts";
import { createProblem, type Problem } from "../../../core/status/problems.ts";
import type { Ranges } from "../box-layout.ts";
import { unhealthy } from "../report.ts";
import { hasStarted, type Roster, withRanges } from "./roster.ts";

/**
 * The first box that registers for Kubernetes gives the cluster its ranges, for good. So a box does not go first while it has an address in
 * the ranges that it wants: its owner can then still choose others.
 */

const SETTING_OF = { pods: SETTINGS.kubernetesClusterCidr, services: SETTINGS.kubernetesServiceCidr };
const KINDS = ["pods", "services"] as const;

/** Returns the ranges that a box's settings ask for. */
export function wantedRanges(settings: Settings): Ranges {
  return { pods: settings.kubernetesClusterCidr, services: settings.kubernetesServiceCidr };
}

/** Returns one problem for each of `links` that has an address in the cluster's ranges, or in `wanted` if Kubernetes has not started. */
export function findOverlaps(
  roster: Roster,
  wanted: Ranges,
  links: readonly Pick<ServedNetwork, "name" | "via">[],
): readonly Problem[] {
  const { ranges } = withRanges(roster, wanted);
  return KINDS.flatMap((kind) => {
    const advice = hasStarted(roster)
      ? "Use a different range for that network."
      : `Set ${SETTING_OF[kind].name} to a free range, and restart the agent.`;
    return links
      .filter(({ via }) => isOverlapping(via, ranges[kind]))
      .map(({ name }) =>
        unhealthy(
          `Interface ${name} has an address in ${ranges[kind]}, which is reserved for Kubernetes. ${advice}`,
        ),
      );
  });
}

/** Returns one problem for each of the `wanted` ranges that has no effect, because the cluster has another. */
export function findIgnoredRanges(roster: Roster, wanted: Ranges): readonly Problem[] {
  const { ranges } = withRanges(roster, wanted);
  return KINDS.filter((kind) => ranges[kind] !== wanted[kind]).map((kind) =>
    createProblem(
      "a-box-ignores-its-address-range",
      "kubernetes",
      `This box ignores its range ${wanted[kind]}, because the cluster's cannot change.`,
      `Set \`${SETTING_OF[kind].name}: ${ranges[kind]}\` on this box.`,
    ),
  );
}
