import { type Output, printNote } from "../../cli/command.ts";
import { showStatus } from "../../cli/transfer.ts";
import { checkCodeOf, formatProblems, withEntry } from "../../cli/troubleshooting.ts";
import { needsAttention } from "../../core/status/problems.ts";
import { count } from "../../platform/text/count.ts";
import { drawTable } from "../../platform/text/text-table.ts";
import { messageOf } from "../../platform/trivet-error.ts";
import { formatVersion } from "../../protocol/documents/format-version.ts";
import { describePatches, describeSoftware } from "../../protocol/reports/describe-software.ts";
import type { BoxReport } from "../../protocol/reports/report-format.ts";
import { describeSites } from "../../server/fleet/describe-sites.ts";
import type { FleetBroker } from "../../server/fleet/fleet-broker.ts";
import { keyIdsOf, knownSite } from "../../server/fleet/fleet-file.ts";
import { Resender } from "../../server/fleet/resender.ts";
import { HEALTHS, rankOf, type SiteStatus, STATES, summarizeSite } from "../../server/fleet/site-status.ts";
import { withBroker } from "../../server/fleet/with-broker.ts";
import { warnOfExpiry } from "./grants.ts";
import type { SiteRequest } from "./publish.ts";

export interface FleetStatusRequest extends SiteRequest {
  /** True to list only the sites that have a problem or lack the latest documents. */
  readonly showsOnlyBehind: boolean;
}

/**
 * Shows all sites, or the details of one, and then resends the documents that sites lack. It calls `print` in between, so that nobody waits
 * for that. Resolves with the exit code for the worst problem of any site.
 */
export async function showSites(
  request: FleetStatusRequest,
  print: (output: Output) => void,
): Promise<number> {
  const only = request.site || undefined;
  return withBroker(request.connection, async (broker, fleet) => {
    const names = only === undefined ? Object.keys(fleet.sites) : [knownSite(fleet, only)];
    const documents = await broker.documents(["", ...names]);
    const onProgress = process.stderr.isTTY ? showProgress : undefined;
    const reports = [...(await broker.reports({ only, onProgress }))];
    // If neither the broker nor this directory has the document, the other sites still show that one is missing.
    const reported = reports.reduce((most, [, { report }]) => Math.max(most, report?.seen.fleet ?? 0), 0);
    const newest = documents.get("")?.version ?? (reported || undefined);
    const keys = keyIdsOf(fleet);
    const sites = reports
      .map(([site, polled]) =>
        summarizeSite(site, polled, { fleet: newest, site: documents.get(site)?.version }, keys),
      )
      .sort((one, other) => rankOf(one) - rankOf(other));
    const unhealthy = sites.filter(({ health, state }) => health !== "ok" || state !== "applied");
    const shown = request.showsOnlyBehind ? unhealthy : sites;
    if (only === undefined)
      print({ result: shown.map(withEntries), text: [...formatTable(shown), formatSummary(sites, newest)] });
    else print({ result: sites.map(withEntries)[0], text: sites.flatMap(formatDetails) });
    printNote(warnOfExpiry(fleet.grants));
    await resendTo(broker, sites);
    return checkCodeOf(sites.flatMap(({ problems }) => problems));
  });
}

function withEntries(site: SiteStatus): SiteStatus {
  return { ...site, problems: site.problems.map(withEntry) };
}

/** Sends the missing documents to the sites that are behind. A failure does not change the outcome of the command. */
async function resendTo(broker: FleetBroker, sites: readonly SiteStatus[]): Promise<void> {
  const resender = new Resender(broker, { graceMs: 0 });
  for (const status of sites) resender.onReport(status.site, status);
  const note = await resender.resend().then(
    (served) => served.length > 0 && `Sent the missing documents again to ${describeSites(served)}.`,
    (error: unknown) => `Cannot send the missing documents again. ${messageOf(error)}`,
  );
  if (note) printNote(note);
}

const COLUMNS = ["SITE", "HEALTH", "STATE", "VERSION", "SITE DOC", "BOXES", "AGENT", "SOFTWARE", "LAST SEEN"];

/** Returns one cell per entry of `COLUMNS`. The last-seen time comes from the site's own clock. */
function formatCells({ site, health, state, hasAnswered, report }: SiteStatus): readonly string[] {
  const lastSeen = report && (hasAnswered ? "now" : formatTime(report.at));
  const { seen, nodes, agent, software = {}, apps = {} } = report ?? {};
  const cells = [
    site,
    health,
    state,
    formatVersion(seen?.fleet ?? "-"),
    formatVersion(seen?.site ?? "-"),
    nodes,
    agent,
    [...Object.entries(apps).map((app) => app.join(" ")), describeSoftware(software)]
      .filter(Boolean)
      .join(", ") || "-",
    lastSeen,
  ];
  return cells.map((cell) => String(cell ?? "-"));
}

function formatTable(sites: readonly SiteStatus[]): readonly string[] {
  const rows = sites.map((site) => {
    const [first = "", ...rest] = site.problems.filter(needsAttention).map(({ text }) => text);
    return [...formatCells(site), rest.length > 0 ? `${first} (and ${rest.length} more)` : first];
  });
  return rows.length > 0 ? [...drawTable([...COLUMNS, "PROBLEM"], rows), ""] : [];
}

function formatTime(unixS: number): string {
  return new Date(1_000 * unixS).toJSON()?.replace(".000", "") ?? "-";
}

function formatDetails(site: SiteStatus): readonly string[] {
  const { patchedAt, backupAt, unsentSince, lost, boxes = [] } = site.report ?? {};
  const line = (title: string, text: string): string => `${title.toLowerCase().padEnd(10)} ${text}`;
  return [
    ...formatCells(site).map((cell, nth) => line(COLUMNS[nth] ?? "", cell)),
    ...(boxes.length > 0 ? [line("node.js", boxes.map(formatNodeVersion).join(", "))] : []),
    ...(patchedAt ? [line("patched", formatPatches(patchedAt, boxes))] : []),
    ...(backupAt ? [line("backup", formatTime(backupAt))] : []),
    ...(unsentSince ? [line("unsent", `since ${formatTime(unsentSince)}`)] : []),
    ...(lost ? [line("lost", `${lost} messages never reached head office`)] : []),
    ...formatProblems(site.problems, ({ severity }) => line(severity, "")),
  ];
}

function formatNodeVersion({ name, agent, nodeVersion = "unknown" }: BoxReport): string {
  return `${name} ${agent === null ? "unreachable" : nodeVersion}`;
}

/** Also names the boxes that have no date, since those need attention most. */
function formatPatches(patchedAt: Readonly<Record<string, number>>, boxes: readonly BoxReport[]): string {
  const others = boxes
    .filter(({ name }) => !Object.hasOwn(patchedAt, name))
    .map(({ name, agent }) => `${name} ${agent === null ? "unreachable" : "never"}`);
  return [describePatches(patchedAt), ...others].join(", ");
}

function formatSummary(sites: readonly SiteStatus[], newest: number | undefined): string {
  const tally = (member: "health" | "state", values: readonly string[]): string =>
    values
      .map((value) => `${sites.filter((site) => site[member] === value).length} ${value}`)
      .filter((text) => !text.startsWith("0 "))
      .join(", ");
  const total = count(sites.length, "site");
  const subject = newest === undefined ? "State" : `Version ${formatVersion(newest)}`;
  return `${total}: ${tally("health", HEALTHS)}. ${subject}: ${tally("state", STATES)}.`;
}

function showProgress(responded: number, online: number): void {
  showStatus(responded === online ? "" : `${responded} of ${online} sites have responded`);
}
