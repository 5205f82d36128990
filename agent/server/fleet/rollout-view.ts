import { ruleMatches } from "../../protocol/documents/desired-state.ts";
import type { RolloutPlan } from "../../protocol/documents/fleet-document.ts";

/** Where a site is in a rollout. An `unchanged` site has not been reached yet, or has been returned to what it had. */
const STAGES = ["failed", "waiting", "offline", "good", "unchanged"] as const;
export type Stage = (typeof STAGES)[number];

/** A rollout as head office's page and `trivet app status` show it. */
export interface RolloutView {
  readonly title: string;
  readonly isUndone: boolean;
  /** Each step counts only the sites that it adds. `failed` names the first few of them that have failed. */
  readonly steps: readonly {
    readonly label: string;
    readonly isCurrent: boolean;
    readonly stages: readonly (readonly [stage: Stage, sites: number])[];
    readonly failed: readonly string[];
  }[];
}

const NAMED_MAX = 5;

/**
 * Derives the picture from a signed document and the sites' reports, so it is right even if the command that ran the rollout has died.
 * `sites` has the stage that each site is in if the rollout has reached it.
 */
export function viewRollout(
  title: string,
  fleet: string,
  { steps, current }: RolloutPlan,
  sites: ReadonlyMap<string, Stage>,
): RolloutView {
  const added = steps.map((): (readonly [string, Stage])[] => []);
  for (const [site, stage] of sites) {
    const matches = (each: (typeof steps)[number]["for"][number]) =>
      ruleMatches({ for: each, set: {} }, { fleet, site, node: null }, {});
    const nth = steps.findIndex((step) => step.for.length === 0 || step.for.some(matches));
    const counts = current === null ? stage === "failed" : nth <= current;
    added[nth]?.push([site, counts ? stage : "unchanged"]);
  }
  return {
    title,
    isUndone: current === null,
    steps: steps.map(({ label }, nth) => {
      const at = (stage: Stage) => (added[nth] ?? []).flatMap(([site, own]) => (own === stage ? site : []));
      const stages = STAGES.map((stage) => [stage, at(stage).length] as const).filter(
        ([, count]) => count > 0,
      );
      return { label, isCurrent: nth === current, stages, failed: at("failed").sort().slice(0, NAMED_MAX) };
    }),
  };
}
