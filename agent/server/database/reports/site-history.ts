import { appOf, needsAttention } from "../../../core/status/problems.ts";
import { quoteText } from "../../../core/store/sql/sql-tokens.ts";
import { describeSoftware } from "../../../protocol/reports/describe-software.ts";
import type { FleetReport } from "../../../protocol/reports/report-format.ts";
import type { ReportedProblem } from "../../../protocol/reports/reported-problems.ts";
import { storable, type Transaction } from "../database.ts";
import type { SiteEvent } from "../schema.ts";

/**
 * A site's history has what a person would tell a colleague: a new release, and a problem. A problem is one event, which gets an end.
 * Every restart and update causes warnings for a moment, so an event about one that was soon over is deleted again.
 */

const BRIEF_MS = 300_000;
const TEXT_LENGTH_MAX = 600;

/** Describes what a site runs now that it did not run before. */
export function describeNews(
  before: FleetReport | null,
  { agent, apps = {}, software }: FleetReport,
): string[] {
  if (before === null) return ["The site has reported for the first time."];
  const had = new Map(Object.entries(before.apps ?? {}));
  // While an update goes from box to box, the report lists both versions.
  const installed = Object.entries(software).filter(
    ([name, version]) => version !== before.software[name] && !version.includes(","),
  );
  return [
    ...Object.entries(apps).flatMap(([app, release]) =>
      had.get(app) === release ? [] : `Release ${release} of ${app} is running.`,
    ),
    ...[...had.keys()].flatMap((app) => (Object.hasOwn(apps, app) ? [] : `${app} was removed.`)),
    ...(installed.length > 0 ? [`Installed ${describeSoftware(Object.fromEntries(installed))}.`] : []),
    ...(agent === before.agent ? [] : [`The agent is now ${agent}.`]),
  ].map(toText);
}

/** Ends the events of problems that are gone. Resolves with the events to add for new ones. `sites` has each site's present problems. */
export async function followProblems(
  { query, queryEach }: Transaction,
  sites: ReadonlyMap<string, readonly ReportedProblem[]>,
  now: string,
): Promise<readonly SiteEvent[]> {
  const present = new Map<string, SiteEvent>();
  for (const [site, problems] of sites)
    for (const problem of problems.filter(isNews)) {
      const cause = causeOf(problem);
      present.set(`${site} ${cause}`, [site, toText(problem.text), cause]);
    }
  const open = await query(`SELECT id, site, cause, at FROM trivet_event
    WHERE site IN (${["", ...sites.keys()].map(quoteText)}) AND cause IS NOT NULL AND ended_at IS NULL`);
  const ended = open.filter(([, site, cause]) => !present.delete(`${site} ${cause}`));
  const isBrief = ([, , cause, at]: (typeof open)[number]): boolean =>
    `${cause}`.startsWith(PASSING) && Date.parse(now) - Date.parse(`${at}`) < BRIEF_MS;
  const idsOf = (rows: typeof open) => rows.map((row) => row.slice(0, 1));
  const among = (v: string): string => `WHERE id IN (SELECT * FROM ${v})`;
  await queryEach((v) => `DELETE FROM trivet_event ${among(v)}`, ["integer"], idsOf(ended.filter(isBrief)));
  await queryEach(
    (v) => `UPDATE trivet_event SET ended_at = '${now}' ${among(v)}`,
    ["integer"],
    idsOf(ended),
  );
  return [...present.values()];
}

/** Each publication leaves every site without a document for a moment, which would add and delete an event for each. */
function isNews(problem: ReportedProblem): boolean {
  return needsAttention(problem) && problem.id !== "a-site-lacks-a-document";
}

/** The start of a cause that is not worth telling if it was brief. */
const PASSING = "warning ";

/** Identifies a problem for as long as it lasts. A failure of an app, or of writes, is worth telling however brief it was. */
function causeOf(problem: ReportedProblem): string {
  const { id, severity, subject, text } = problem;
  const isAppFailure = appOf(problem) !== null && id !== "a-release-is-waiting";
  return toText(isAppFailure ? text : `${severity} ${id} ${subject}`);
}

function toText(text: string): string {
  return storable(text.slice(0, TEXT_LENGTH_MAX));
}
