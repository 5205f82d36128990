import { EXIT_CODE, type ParsedArguments, printResult, UsageError } from "../../cli/command.ts";
import { count } from "../../platform/text/count.ts";
import { drawTable } from "../../platform/text/text-table.ts";
import { APP_STATES, readEvidence } from "../../services/apps/format/app-report.ts";
import type { PublishedApp } from "./published-app.ts";
import { withApp, withSession } from "./session.ts";

/** A site's state, worst first. A site is `behind` until it has the published document. */
const STATES = [...APP_STATES.slice(0, 2), "behind", "unknown", ...APP_STATES.slice(2)] as const;
const [ROWS_MAX, HISTORY_MAX] = [20, 100];

/** Lists the apps. Resolves with exit code 3 if one is in trouble anywhere. */
export async function list(args: ParsedArguments): Promise<number> {
  const names = await withSession(args, async ({ names }) => names);
  const apps = [];
  // The broker limits the wildcards of one connection.
  for (const name of names)
    apps.push(
      await withSession(args, async (session) => {
        const app = await session.open(name);
        const { namespace, team } = app.entry;
        const keys =
          team?.keys.map(({ name, expiresS }) => `${name} until ${formatTime(expiresS).slice(0, 10)}`) ?? [];
        return { name, namespace, release: describeRelease(app), keys, sites: await rateSites(app) };
      }),
    );
  const rows = apps.map(({ name, namespace, release, keys, sites }) => [
    name,
    namespace,
    release,
    tally(sites),
    keys.join(", ") || "-",
  ]);
  const table = drawTable(["APP", "NAMESPACE", "RELEASE", "SITES", "KEYS"], rows);
  const result = apps.map(({ sites, ...app }) => ({ ...app, sites: tally(sites) }));
  printResult(
    args,
    result,
    rows.length > 0 ? table : "The fleet has no apps. To add one, run trivet app deploy.",
  );
  return exitCodeOf(apps.flatMap(({ sites }) => sites));
}

/** Shows an app at its sites, worst first, with the events and log lines of the first. Resolves with exit code 3 if it is in trouble anywhere. */
export function status(args: ParsedArguments): Promise<number> {
  return withApp(args, async (app) => {
    const [, only] = args.operands;
    const sites = (await rateSites(app)).filter(({ site }) => site === (only ?? site));
    if (only !== undefined && sites.length === 0) throw new UsageError(`The fleet has no site ${only}`);
    const rows = sites
      .slice(0, ROWS_MAX)
      .map(({ site, state, isOnline, wanted, running, reason }) => [
        site,
        isOnline ? state : `${state} (offline)`,
        running === wanted ? `${running ?? "-"}` : `${running ?? "-"} -> ${wanted ?? "-"}`,
        reason ?? "",
      ]);
    const worst = sites.find(({ evidence }) => evidence !== null);
    printResult(args, { app: app.name, release: describeRelease(app), sites }, [
      ...drawTable(["SITE", "STATE", "RELEASE", "PROBLEM"], rows),
      ...(sites.length > rows.length ? [`and ${sites.length - rows.length} more: see --json`] : []),
      ...(worst ? ["", `At ${worst.site}:`, ...(worst.evidence ?? "").split("\n")] : []),
      "",
      `${app.name}, release ${describeRelease(app)}, at ${count(sites.length, "site")}: ${tally(sites)}.`,
    ]);
    return exitCodeOf(sites);
  });
}

export function history(args: ParsedArguments): Promise<void> {
  return withApp(args, async (app) => {
    const { all, sites, rollout } = app.document;
    const replaced = new Set<number | null>();
    const stateOf = (number: number): string => {
      const pinned = Object.values(sites).filter(({ release }) => release?.number === number).length;
      if (rollout?.target.release?.number === number) return "rolling out";
      if (all.release?.number === number) return "deployed";
      if (pinned > 0) return `deployed at ${count(pinned, "site")}`;
      return replaced.has(number) ? "superseded" : "withdrawn";
    };
    const releases = [];
    for await (const { id, release } of app.history()) {
      const { at, by, description, replaces } = release;
      replaced.add(replaces);
      if (
        releases.unshift({
          release: id.number,
          at: formatTime(at),
          by,
          state: stateOf(id.number),
          description,
        }) === HISTORY_MAX
      )
        break;
    }
    const rows = releases.map((release) => Object.values(release).map(String));
    printResult(args, releases, drawTable(["RELEASE", "MADE", "BY", "STATE", "DESCRIPTION"], rows));
  });
}

async function rateSites(app: PublishedApp) {
  const { fleet, key } = app.session.shipper;
  const rated = Array.from(await app.sites(), ([site, { isOnline, report }]) => {
    const { wanted = null, running = null, refusal } = report ?? {};
    const isBehind = report !== null && (report.seen ?? 0) < app.document.version;
    const isTroubled = report?.state === "failed" || report?.state === "unhealthy";
    const state: (typeof STATES)[number] = isBehind && !isTroubled ? "behind" : (report?.state ?? "unknown");
    const reason = report?.reason ?? (isBehind ? refusal?.reason : undefined);
    return {
      site,
      state,
      isOnline,
      wanted,
      running,
      reason,
      evidence: report?.evidence ? readEvidence(report, fleet.fleet, key) : null,
    };
  });
  return rated.sort(
    (one, other) =>
      STATES.indexOf(one.state) - STATES.indexOf(other.state) || one.site.localeCompare(other.site),
  );
}

type Rated = Awaited<ReturnType<typeof rateSites>>;

function tally(sites: Rated): string {
  const counts = STATES.map((state) => `${sites.filter((site) => site.state === state).length} ${state}`);
  return counts.filter((text) => !text.startsWith("0 ")).join(", ") || "none";
}

function exitCodeOf(sites: Rated): number {
  return sites.some(({ state }) => ["failed", "unhealthy", "waiting"].includes(state))
    ? EXIT_CODE.degraded
    : EXIT_CODE.done;
}

function describeRelease({ document: { all, rollout } }: PublishedApp): string {
  return `${all.release?.number ?? "none"}${rollout ? ` (rolling out ${rollout.target.release?.number})` : ""}`;
}

function formatTime(unixS: number): string {
  return new Date(1_000 * unixS).toJSON()?.replace(".000", "") ?? "-";
}
