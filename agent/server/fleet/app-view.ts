import type { AppDocument } from "../../protocol/apps/app-document.ts";
import { type RolloutView, type Stage, viewRollout } from "./rollout-view.ts";

/** What both kinds of report say about an app at one site. See `AppReport`. */
export interface AppStanding {
  readonly site: string;
  readonly isOnline: boolean;
  readonly running: number | null;
  readonly failing: number | null;
}

/** One app across the fleet, as head office's page and `trivet app status` show it. */
export interface AppView {
  readonly app: string;
  /** The sites by the release that they run, the newest first. */
  readonly releases: readonly (readonly [release: number, sites: number])[];
  /** The number of sites at which the running release is unhealthy. */
  readonly unhealthy: number;
  /** The rollout that is running, or has been undone. */
  readonly rollout: RolloutView | null;
}

/** `document` is undefined if head office has no valid one. */
export function viewApp(
  app: string,
  document: AppDocument | undefined,
  sites: readonly AppStanding[],
): AppView {
  const counts = new Map<number, number>();
  for (const { running } of sites) if (running !== null) counts.set(running, (counts.get(running) ?? 0) + 1);
  return {
    app,
    releases: [...counts].sort(([one], [other]) => other - one),
    unhealthy: sites.filter(({ running, failing }) => running !== null && failing === running).length,
    rollout: document ? viewPlan(document, sites) : null,
  };
}

function viewPlan({ fleet, app, plan }: AppDocument, sites: readonly AppStanding[]): RolloutView | null {
  if (plan === undefined) return null;
  const stageOf = ({ isOnline, running, failing }: AppStanding): Stage => {
    if (failing === plan.release) return "failed";
    return running === plan.release ? "good" : isOnline ? "waiting" : "offline";
  };
  const stages = new Map(sites.map((each) => [each.site, stageOf(each)]));
  return viewRollout(`Release ${plan.release} of ${app}`, fleet, plan, stages);
}
