import type { Problem } from "../../../core/status/problems.ts";
import { quoteText } from "../../../core/store/sql/sql-tokens.ts";
import { describeSoftware } from "../../../protocol/reports/describe-software.ts";
import { type FleetReport, shortId } from "../../../protocol/reports/report-format.ts";
import { rankOf, type SiteStatus } from "../../fleet/site-status.ts";
import { type Cell, type Cells, storable, storableJson, type Transaction } from "../database.ts";
import { addHistory, type OldVersion } from "../history.ts";
import { addEvents, type SiteEvent } from "../schema.ts";
import { nextRoster, type Roster } from "./roster.ts";
import { describeNews, followProblems } from "./site-history.ts";

const TEXT_LENGTH_MAX = 600;

/** Writes the sites' rows of `trivet_site`, and adds what has changed to their history. */
export async function writeReports(
  transaction: Transaction,
  sites: readonly SiteStatus[],
  now: string,
): Promise<void> {
  const found = await transaction.query(`SELECT site, report, roster FROM trivet_site
    WHERE site IN (${sites.map(({ site }) => quoteText(site))})`);
  const before = new Map(found.map(([site, ...rest]) => [site, rest]));
  const events: SiteEvent[] = [];
  const versions: OldVersion[] = [];
  const followRoster = ({ site, report }: SiteStatus, stored: Cell): Cell => {
    if (report === null) return stored;
    const old: Roster | null = JSON.parse(`${stored}`);
    const roster = nextRoster(old, report, now);
    for (const { id, name } of roster.boxes)
      if (old?.boxes.every((box) => box.id !== id))
        events.push([site, `A new box has joined: ${toText(name)} (${shortId(id)}).`]);
    const text = JSON.stringify(roster);
    if (text !== stored) versions.push({ site, name: "trivet_site.roster", content: `${stored}` });
    return text;
  };
  const toCells = (status: SiteStatus): Cells => {
    const { site, problems } = status;
    const [stored = null, roster = null] = before.get(site) ?? [];
    const old: FleetReport | null = JSON.parse(`${stored}`);
    // The row keeps the previous report if the broker has lost it, and the previous apps while a restarted agent does not know them.
    const report = status.report ? { ...(old?.apps && { apps: old.apps }), ...status.report } : old;
    const health = status.report === null && old !== null ? "no uplink" : status.health;
    if (report !== null) for (const news of describeNews(old, report)) events.push([site, news]);
    return [
      site,
      `${rankOf({ ...status, health })}`,
      toJson(problems.map(toStored)),
      now,
      health,
      status.state,
      ...[report?.seen.fleet, report?.agent, describeSoftware(report?.software ?? {}) || null].map(toText),
      report?.apps ? toJson({ running: report.apps, failing: report.failing ?? {} }) : null,
      report && toJson(report),
      followRoster(status, roster),
    ];
  };
  const names = [
    "rank",
    "problems",
    "checked_at",
    "health",
    "state",
    "document",
    "agent",
    "software",
    "apps",
    "report",
    "roster",
  ];
  await transaction.queryEach(
    (v) => `INSERT INTO trivet_site (site, ${names}) SELECT * FROM ${v} WHERE true
      ON CONFLICT (site) DO UPDATE SET ${names.map((name) => `${name} = excluded.${name}`)}`,
    ["text", "real", "json", "time", "text", "text", "text", "text", "text", "json", "json", "text"],
    sites.toSorted((one, other) => one.site.localeCompare(other.site)).map(toCells),
  );
  await addHistory(transaction, versions, now);
  // Without a report, nobody knows whether a problem has ended.
  const known = sites.flatMap(({ site, report, problems }) => (report ? [[site, problems] as const] : []));
  events.push(...(await followProblems(transaction, new Map(known), now)));
  await addEvents(transaction, events, now);
}

/** Removes the reports of the sites that are no longer among `sites`. Their data stays. */
export async function forgetOtherSites(
  { query, queryEach }: Transaction,
  sites: readonly string[],
): Promise<void> {
  const known = new Set<unknown>(sites);
  const closed = (await query("SELECT site FROM trivet_site")).filter(([site]) => !known.has(site));
  await queryEach((v) => `DELETE FROM trivet_site WHERE site IN (SELECT * FROM ${v})`, ["text"], closed);
}

/** Leaves out the remedy, so that a search finds only what is wrong. */
function toStored({ id, severity, subject, text }: Problem): object {
  return { id, severity, subject: toText(subject), text: toText(text) };
}

function toText(value: unknown): Cell {
  return value === null || value === undefined ? null : storable(String(value).slice(0, TEXT_LENGTH_MAX));
}

function toJson(value: unknown): string {
  return storableJson(JSON.stringify(value));
}
