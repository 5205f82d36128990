import { atDesk, createProblem, type Problem, worstFirst } from "../../core/status/problems.ts";
import { healthOf } from "../../protocol/reports/reported-problems.ts";
import type { PolledSite } from "./fleet-broker.ts";

/** The problems that only head office can see. */
const HIJACKED = createProblem(
  "a-site-trusts-an-unknown-key",
  "site",
  "The site trusts a signing key that is not in fleet.json.",
);
const BEHIND = createProblem(
  "a-site-lacks-a-document",
  "site",
  "The site does not have the published documents.",
);
const HALF_UPGRADED = createProblem(
  "the-replicas-are-not-compared",
  "cluster",
  "The boxes run different versions of SQLite, so their rows may differ.",
);
/** If a box with this release writes the report, it does not know that the others have a newer SQLite. */
const UNAWARE_AGENT = "0.1.0";
const SILENT = createProblem("a-site-does-not-report", "site", "The site is not responding.");
const NO_REPORT = { ...SILENT, text: "The broker has no report from this site." };
const UNREADABLE = {
  ...SILENT,
  text: "The site's report is unreadable, or is not signed with the site's key in fleet.json.",
};

/** A site's health, worst first. An unresponsive site is shown as `no uplink`, unless its last report had a critical problem. */
export const HEALTHS = ["no quorum", "no writes", "no uplink", "never seen", "degraded", "ok"] as const;
/** A site's document state, worst first. A site is `behind` if its documents differ from the published ones or are signed with a revoked key. */
export const STATES = [
  "hijacked",
  "failed",
  "refused",
  "behind",
  "applying",
  "waiting",
  "incomplete",
  "unknown",
  "applied",
] as const;

export interface SiteStatus extends PolledSite {
  readonly site: string;
  readonly health: (typeof HEALTHS)[number];
  readonly state: (typeof STATES)[number];
  /** The site's own problems and those that head office sees, worst first. Their remedies work from the desk. */
  readonly problems: readonly Problem[];
}

/** Rates one site. `published` has the versions of its two documents, and `keys` has the IDs of the keys in fleet.json. */
export function summarizeSite(
  site: string,
  polled: PolledSite,
  published: Record<"fleet" | "site", number | undefined>,
  keys: readonly string[],
): SiteStatus {
  const { report, hasAnswered } = polled;
  if (report === null) {
    const problems = [atDesk(hasAnswered ? UNREADABLE : NO_REPORT, site)];
    return { site, health: "never seen", state: "unknown", problems, ...polled };
  }
  const { seen } = report;
  const lacksDocument =
    (published.fleet ?? seen.fleet) !== seen.fleet || (published.site ?? seen.site) !== seen.site;
  const isBehind = lacksDocument || report.problems.some(({ id }) => id === "a-signing-key-is-revoked");
  const hasRefused = report.problems.some(({ id }) => id === "a-document-is-refused");
  const isHijacked = report.trusts.some((key) => !keys.includes(key));
  const progress = isBehind && ["applied", "incomplete"].includes(report.state) ? "behind" : report.state;
  const state = isHijacked ? "hijacked" : progress;
  const isHalfUpgraded =
    report.agent === UNAWARE_AGENT &&
    report.boxes.some(({ agent }) => agent !== null && agent !== UNAWARE_AGENT);
  const problems = worstFirst([
    ...(isHalfUpgraded ? [HALF_UPGRADED] : []),
    ...(isHijacked ? [HIJACKED] : []),
    ...(hasAnswered ? [] : [SILENT]),
    ...report.problems,
    ...(lacksDocument && !hasRefused ? [BEHIND] : []),
  ]).map((problem) => atDesk(problem, site));
  const worst = healthOf(problems);
  const health = !hasAnswered && worst === "degraded" ? "no uplink" : worst;
  return { site, health, state, problems, ...polled };
}

/** Returns a sort key, worst first. A site with a failed document ranks after `no quorum` and `no writes`, but before all other sites. */
export function rankOf({ health, state }: SiteStatus): number {
  const rank = HEALTHS.indexOf(health);
  const worst = hasFailed(state) ? Math.min(rank, HEALTHS.indexOf("no uplink") - 0.5) : rank;
  return 2 * STATES.length * worst + STATES.indexOf(state);
}

function hasFailed(state: SiteStatus["state"]): boolean {
  return state === "hijacked" || state === "failed" || state === "refused";
}
