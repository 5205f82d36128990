import * as v from "valibot";
import { atDesk } from "../../../core/status/problems.ts";
import { quoteText } from "../../../core/store/sql/sql-tokens.ts";
import type { AppDocument } from "../../../protocol/apps/app-document.ts";
import { APPS_MAX } from "../../../protocol/apps/catalog.ts";
import type { FleetDocument } from "../../../protocol/documents/fleet-document.ts";
import { PROBLEMS } from "../../../protocol/reports/reported-problems.ts";
import { type AppView, viewApp } from "../../fleet/app-view.ts";
import { type Stage, viewRollout } from "../../fleet/rollout-view.ts";
import { type Cell, type Cells, storable, type Transaction } from "../database.ts";
import { problemOf, SiteStream, type TableState } from "../site-stream.ts";
import { findCauses } from "./causes.ts";
import type { Roster } from "./roster.ts";
import type { Counts, FleetView, SiteLine, SiteView, TableView } from "./views.ts";

/** The collector rewrites each site's row at this interval. */
export const REFRESH_MS = 600_000;
const SITES_MAX = 100;
const VERSIONS_MAX = 6;
const CAUSES_MAX = 12;

/** Returns `trivet_site` as it is shown. If a row has not been written for a long time, the site's collector has stopped. */
function sitesAt(now: string): string {
  const isStale = `checked_at < '${new Date(Date.parse(now) - 3 * REFRESH_MS).toISOString()}'`;
  return `(SELECT site, state, document, agent, software, apps, problems, report, roster, CASE WHEN ${isStale} THEN -1 ELSE rank END AS rank,
    CASE WHEN ${isStale} THEN 'no collector' ELSE health END AS health FROM trivet_site) AS s`;
}

const LINE = "site, health, state, document, agent, problems";

interface FleetViewOptions {
  readonly now: string;
  readonly search: string;
  /** What head office has published for the fleet, and for each app. */
  readonly document: FleetDocument | null;
  readonly apps: ReadonlyMap<string, AppDocument>;
}

/** Sorts, counts and searches here, so that the page stays small. */
export async function readFleetView(
  { query }: Transaction,
  { now, search, document, apps }: FleetViewOptions,
): Promise<Omit<FleetView, "fleet" | "fault">> {
  const from = `FROM ${sitesAt(now)}`;
  const countBy = async (column: string, where: string, order: string): Promise<Counts> => {
    const rows = await query(
      `SELECT ${column}, count(*) ${from} WHERE ${where} GROUP BY 1 ORDER BY ${order}`,
    );
    return rows.map(([value, sites]) => [`${value}`, Number(sites)]);
  };
  const mostCommon = (column: string) =>
    countBy(column, `${column} IS NOT NULL`, `2 DESC, 1 LIMIT ${VERSIONS_MAX}`);
  const text =
    "site || ' ' || health || ' ' || state || ' ' || coalesce(agent, '') || ' ' || CAST(problems AS text)";
  const pattern = quoteText(`%${storable(search).toLowerCase().replace(/[%_!]/g, "!$&")}%`);
  const sites = await query(
    `SELECT ${LINE} ${from} WHERE lower(${text}) LIKE ${pattern} ESCAPE '!' ORDER BY rank, site LIMIT ${SITES_MAX + 1}`,
  );
  const all = await readSites(query, from);
  const causes = findCauses(all);
  return {
    health: await countBy("health", "true", "health = 'ok', min(rank)"),
    states: await countBy("state", "true", "state = 'applied', min(rank) LIMIT 10"),
    troubled: all.filter(({ health, state }) => health !== "ok" || state !== "applied").length,
    causes: causes.slice(0, CAUSES_MAX),
    otherCauses: Math.max(0, causes.length - CAUSES_MAX),
    apps: viewApps(apps, all),
    rollout: document && viewDocumentRollout(document, all),
    versions: {
      document: await mostCommon("document"),
      agent: await mostCommon("agent"),
      software: await mostCommon("software"),
    },
    sites: sites.slice(0, SITES_MAX).map(toLine),
    hasMore: sites.length > SITES_MAX,
  };
}

type Releases = Readonly<Record<"running" | "failing", Readonly<Record<string, number>>>>;

async function readSites(query: Transaction["query"], from: string) {
  const rows = await query(`SELECT site, health, state, problems, apps ${from} ORDER BY site`);
  return rows.map(([site, health, state, problems, apps]) => ({
    site: `${site}`,
    health: `${health}`,
    state: `${state}`,
    isOnline: !["no uplink", "never seen", "no collector"].includes(`${health}`),
    problems: problems === "[]" ? [] : v.parse(PROBLEMS, JSON.parse(`${problems}`)),
    apps: JSON.parse(`${apps}`) as Releases | null,
  }));
}

type Sites = Awaited<ReturnType<typeof readSites>>;

/** A site could invent apps, so the reports say which exist only while the broker has no documents. */
function viewApps(documents: FleetViewOptions["apps"], sites: Sites): readonly AppView[] {
  const names =
    documents.size > 0
      ? documents.keys()
      : new Set(sites.flatMap(({ apps }) => Object.keys(apps?.running ?? {})));
  const views = [...names].slice(0, APPS_MAX).map((app) => {
    const of = (releases: Releases["running"] = {}) =>
      (Object.hasOwn(releases, app) && releases[app]) || null;
    const standings = sites.map(({ site, isOnline, apps }) => ({
      site,
      isOnline,
      running: of(apps?.running),
      failing: of(apps?.failing),
    }));
    return viewApp(app, documents.get(app), standings);
  });
  return views
    .filter(({ releases, rollout }) => releases.length > 0 || rollout !== null)
    .sort((one, other) => one.app.localeCompare(other.app));
}

function viewDocumentRollout({ fleet, rollout }: FleetDocument, sites: Sites): FleetView["rollout"] {
  if (rollout === undefined) return null;
  const stageOf = ({ state, isOnline }: Sites[number]): Stage => {
    if (["hijacked", "failed", "refused"].includes(state)) return "failed";
    return state === "applied" ? "good" : isOnline ? "waiting" : "offline";
  };
  return viewRollout(
    rollout.file,
    fleet,
    rollout.plan,
    new Map(sites.map((each) => [each.site, stageOf(each)])),
  );
}

/** Resolves with null if head office knows nothing about the site. */
export async function readSiteView(
  transaction: Transaction,
  name: string,
  now: string,
): Promise<SiteView | null> {
  const site = storable(name);
  const where = `WHERE site = ${quoteText(site)}`;
  const [[report, roster, ...line] = []] = await transaction.query(
    `SELECT report, roster, ${LINE} FROM ${sitesAt(now)} ${where}`,
  );
  if (report === undefined) return null;
  const stream = (await SiteStream.read(transaction, [site])).get(site);
  const events = await transaction.query(
    `SELECT at, event, cause, ended_at FROM trivet_event ${where} ORDER BY id DESC`,
  );
  const boxes: Roster["boxes"] = JSON.parse(`${roster}`)?.boxes ?? [];
  return {
    ...toLine(line),
    report: JSON.parse(`${report}`),
    joinedMs: Object.fromEntries(
      boxes.flatMap(({ id, joinedAt }) => (joinedAt ? [[id, toMs(joinedAt)]] : [])),
    ),
    receivedMs: stream?.receivedAt ? toMs(stream.receivedAt) : null,
    backlog: stream?.backlog ?? 0,
    tables: stream?.tables.map(toTableView) ?? [],
    events: events.map(([at = null, event, cause, endedAt]) => ({
      atMs: toMs(at),
      event: `${event}`,
      ...(cause !== null && { endedMs: endedAt ? toMs(endedAt) : null }),
    })),
  };
}

function toLine([site, health, state, document, agent, problems]: Cells): SiteLine {
  return {
    site: `${site}`,
    health: `${health}`,
    state: `${state}`,
    document: document ? `${document}` : null,
    agent: agent ? `${agent}` : null,
    problems: v.parse(PROBLEMS, JSON.parse(`${problems}`)).map((problem) => atDesk(problem, `${site}`)),
  };
}

function toTableView(state: TableState): TableView {
  const { table, isStale, snapshot, check, verified } = state;
  const unchecked = state.values === "wanted" ? "receiving large values" : "up to date";
  const idle = check === null ? unchecked : "verifying";
  return {
    table,
    state: isStale ? "waiting for a snapshot" : snapshot ? "receiving a snapshot" : idle,
    problem: problemOf(state),
    verified,
  };
}

function toMs(time: Cell): number {
  return Date.parse(`${time}`);
}
