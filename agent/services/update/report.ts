import { type Problem, worstFirst } from "../../core/status/problems.ts";
import type { MetricsText } from "../../platform/text/metrics-text.ts";
import { PATCHES } from "../../protocol/artifacts/artifact.ts";
import type { Installed } from "../../protocol/artifacts/artifact-policy.ts";
import { type ChangeProblemId, changeProblem, isWait } from "../../protocol/reports/change-problems.ts";
import type { SoftwareReport } from "../../protocol/reports/report-format.ts";
import type { CachedFile } from "./artifact-cache.ts";
import { type Failure, SETTINGS_RELEASE, type SiteState } from "./site-state.ts";

/** A box's update status, which it announces in its presence. */
export interface NodeUpdates {
  /** The box's name. */
  readonly node: string;
  readonly installed: readonly (Pick<Installed[string], "version" | "number"> & { readonly name: string })[];
  readonly files: readonly CachedFile[];
  /** See `Plan`. */
  readonly isQueued: boolean;
  readonly problems: readonly Problem[];
}

export const NO_UPDATES: NodeUpdates = {
  node: "",
  installed: [],
  files: [],
  isQueued: false,
  problems: [],
};

/** The site's update status as one agent sees it. It is part of `/status` and `/overview`. */
export interface UpdateReport extends SoftwareReport {
  /** The name of the box that holds the lock. */
  readonly turn: string | null;
  /** True if the installer has responded to this agent's last request. */
  readonly hasInstaller?: boolean;
}

/** Returns a problem whose reason begins with the release's version. */
export function releaseProblem(id: ChangeProblemId, { release, node, why }: Failure): Problem {
  const subject = release.name === SETTINGS_RELEASE ? "settings" : `software/${release.name}`;
  return changeProblem(id, subject, `${release.version}: ${why}`, node);
}

/** Combines what the reachable boxes announce with the site's state. */
export function buildUpdateReport(nodes: readonly NodeUpdates[], { turn }: SiteState): UpdateReport {
  const installed = nodes.flatMap((node) => node.installed).sort((one, other) => one.number - other.number);
  const releasesOf = (name: string) => installed.filter((each) => each.name === name);
  const versionsOf = (name: string): string =>
    [...new Set(releasesOf(name).map(({ version }) => version))].join(", ");
  const software = Object.fromEntries(installed.map(({ name }) => [name, versionsOf(name)]).sort());
  const dates = nodes.flatMap(({ node, installed: own }) =>
    own.filter(({ name }) => name === PATCHES).map(({ number }) => [node, number]),
  );
  const patchedAt = dates.length > 0 && { patchedAt: Object.fromEntries(dates.sort()) };
  return { turn: turn?.node ?? null, software, ...patchedAt };
}

/**
 * Lists the site's unfinished and failed updates. The stored `failures` only keep a release from being tried again. A failure is a problem
 * for as long as some box is asked to install that release, and that box announces it.
 */
export function listUpdateProblems(nodes: readonly NodeUpdates[], { turn }: SiteState): readonly Problem[] {
  // The lock comes from the stored state, because the box that has it may be restarting.
  const holding = turn
    ? [releaseProblem("an-update-is-running", { ...turn, why: `${turn.step} in its turn` })]
    : [];
  return worstFirst([...holding, ...nodes.flatMap(({ problems }) => problems)]);
}

export function addUpdateMetrics(
  text: MetricsText,
  node: string,
  own: NodeUpdates,
  report: UpdateReport,
  problems: readonly Problem[],
): void {
  const unfinished = problems.filter((problem) => isWait(problem) || problem.id === "an-update-is-running");
  const versions = own.installed.map(({ name, version }) => [{ name, version }, 1] as const);
  // Labels: name, version
  text.gauge("trivet_software_info", "The releases that updates have installed on this box.", versions);
  text.gauge(
    "trivet_update_turn",
    "1 if it is this box's turn to install an update. The boxes of a site update one at a time.",
    Number(report.turn === node),
  );
  text.gauge("trivet_updates_pending", "Number of the site's unfinished updates.", unfinished.length);
}
