import { SEVERITIES } from "../../../core/status/problem-kinds.ts";
import { appOf, atDesk, needsAttention } from "../../../core/status/problems.ts";
import type { ReportedProblem } from "../../../protocol/reports/reported-problems.ts";
import type { Cause } from "./views.ts";

const NAMED_MAX = 5;

/** Groups the problems that need attention by their cause, the worst and most widespread first. */
export function findCauses(
  sites: readonly { readonly site: string; readonly problems: readonly ReportedProblem[] }[],
): readonly Cause[] {
  const groups = new Map<string, { problem: ReportedProblem; sites: Set<string>; isUniform: boolean }>();
  for (const { site, problems } of sites)
    for (const problem of problems.filter(needsAttention)) {
      const group = groups.get(searchFor(problem)) ?? { problem, sites: new Set(), isUniform: true };
      groups.set(searchFor(problem), group);
      group.sites.add(site);
      group.isUniform &&= problem.text === group.problem.text;
    }
  const causes = Array.from(groups, ([search, { problem, sites, isUniform }]): Cause => {
    const named = [...sites].slice(0, NAMED_MAX);
    const { id, severity, text, remedy } = atDesk(problem, named[0] ?? "SITE");
    const title = isUniform ? text : id.replaceAll("-", " ").replace(/^./, (first) => first.toUpperCase());
    return {
      id,
      severity,
      title,
      example: isUniform ? null : text,
      remedy,
      count: sites.size,
      sites: named,
      search,
    };
  });
  const rankOf = ({ severity }: Cause): number => SEVERITIES.indexOf(severity);
  return causes.sort((one, other) => rankOf(one) - rankOf(other) || other.count - one.count);
}

/** An app's problem has the same text wherever it has the same cause. Other texts name boxes, so their kind stands for their cause. */
function searchFor(problem: ReportedProblem): string {
  // A search looks at the problems' JSON.
  return appOf(problem) === null ? problem.id : JSON.stringify(problem.text).slice(1, -1);
}
