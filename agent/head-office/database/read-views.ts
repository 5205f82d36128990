import * as v from "valibot";
import { atDesk } from "../../core/status/problems.ts";
import { quoteText } from "../../core/store/sql/sql-tokens.ts";
import { PROBLEMS } from "../../services/fleet/site/reported-problems.ts";
import type { RunningStep } from "../fleet/rollout/rollout.ts";
import { type Cell, type Cells, storable, type Transaction } from "./database.ts";
import type { Roster } from "./roster.ts";
import { SiteStream, type TableState } from "./site-stream.ts";
import type { Counts, FleetView, SiteLine, SiteView, TableView } from "./views.ts";

/** The collector rewrites each site's row at this interval. */
export const REFRESH_MS = 600_000;
const SITES_MAX = 100;
const VERSIONS_MAX = 6;

/** Returns `trivet_site` as it is shown. If a row has not been written for a long time, the site's collector has stopped. */
function sitesAt(now: string): string {
  const isStale = `checked_at < '${new Date(Date.parse(now) - 3 * REFRESH_MS).toISOString()}'`;
  return `(SELECT site, state, document, agent, software, problems, report, roster, CASE WHEN ${isStale} THEN -1 ELSE rank END AS rank,
    CASE WHEN ${isStale} THEN 'no collector' ELSE health END AS health FROM trivet_site) AS s`;
}

const LINE = "site, health, state, document, agent, problems";

/** Sorts, counts and searches in the database, so that the page stays small. */
export async function readFleetView(
  { query }: Transaction,
  {
    now,
    search,
    rollout,
  }: { readonly now: string; readonly search: string; readonly rollout: RunningStep | null },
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
  const statesOf = (where: string) => countBy("state", where, "state = 'applied', min(rank) LIMIT 10");
  const text =
    "site || ' ' || health || ' ' || state || ' ' || coalesce(agent, '') || ' ' || CAST(problems AS text)";
  const pattern = quoteText(`%${storable(search).toLowerCase().replace(/[%_!]/g, "!$&")}%`);
  const sites = await query(
    `SELECT ${LINE} ${from} WHERE lower(${text}) LIKE ${pattern} ESCAPE '!' ORDER BY rank, site LIMIT ${SITES_MAX + 1}`,
  );
  const [[troubled] = []] = await query(`SELECT count(*) ${from} WHERE health <> 'ok' OR state <> 'applied'`);
  return {
    health: await countBy("health", "true", "health = 'ok', min(rank)"),
    states: await statesOf("true"),
    troubled: Number(troubled),
    rollout: rollout && {
      ...{ file: rollout.file, step: rollout.step },
      states: await statesOf(`site IN (${["", ...rollout.sites].map(quoteText)})`),
    },
    versions: {
      document: await mostCommon("document"),
      agent: await mostCommon("agent"),
      software: await mostCommon("software"),
    },
    sites: sites.slice(0, SITES_MAX).map(toLine),
    hasMore: sites.length > SITES_MAX,
  };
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
  const events = await transaction.query(`SELECT at, event FROM trivet_event ${where} ORDER BY id DESC`);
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
    events: events.map(([at = null, event]) => ({ atMs: toMs(at), event: `${event}` })),
  };
}

function toLine([site, health, state, document, agent, problems]: Cells): SiteLine {
  return {
    ...{ site: `${site}`, health: `${health}`, state: `${state}` },
    ...{ document: document ? `${document}` : null, agent: agent ? `${agent}` : null },
    problems: v.parse(PROBLEMS, JSON.parse(`${problems}`)).map((problem) => atDesk(problem, `${site}`)),
  };
}

function toTableView({ table, isStale, snapshot, check, problem, verified }: TableState): TableView {
  const idle = check === null ? "up to date" : "verifying";
  return {
    table,
    state: isStale ? "waiting for a snapshot" : snapshot ? "receiving a snapshot" : idle,
    problem,
    verified,
  };
}

function toMs(time: Cell): number {
  return Date.parse(`${time}`);
}
