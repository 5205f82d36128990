import { createProblem } from "../../core/status/problems.ts";
import { type FleetReport, openReport } from "../../protocol/reports/report-format.ts";
import { healthOf } from "../../protocol/reports/reported-problems.ts";
import { REFRESH_MS } from "../database/reports/read-views.ts";
import { keyIdsOf } from "../fleet/fleet-file.ts";
import { Resender } from "../fleet/resender.ts";
import { type SiteStatus, summarizeSite } from "../fleet/site-status.ts";
import type { ServedSite } from "./served-site.ts";
import { BYTES_AT_ONCE, SITES_AT_ONCE, type WriterContext } from "./writer-context.ts";

/** How often the rows that are out of date are written. */
const WRITE_MS = 1_000;
/** What a site is charged for each message about its state, which makes the collector verify a report and write a row. */
const REPORT_MS = 5;

/** Verifies the sites' reports, and keeps each site's row in the database up to date. */
export class ReportWriter {
  readonly #options: WriterContext;
  /** The sites whose rows are out of date, but which are set aside. */
  readonly #deferred = new Set<ServedSite>();
  readonly #statuses = new Map<ServedSite, SiteStatus>();
  readonly #resender: Resender;
  #hasWrittenSites = false;

  constructor(options: WriterContext) {
    this.#options = options;
    this.#resender = new Resender(options.broker);
  }

  /** The newest status of each site whose row has been prepared. */
  get statuses(): readonly SiteStatus[] {
    return [...this.#statuses.values()];
  }

  /** Follows the published documents, and begins to write. `siteNames` are the served sites. Rejects with `broker-unreachable`. */
  async start(siteNames: readonly string[]): Promise<void> {
    const { sites, scope } = this.#options;
    const onPublished = (name: string): void => {
      const site = sites.byName.get(name);
      if (site === undefined) sites.markAllChanged();
      else sites.changed.add(site);
    };
    await this.#resender.follow({ ...this.#options, sites: siteNames, onPublished });
    scope.every(REFRESH_MS, () => sites.markAllChanged(), "now");
    scope.every(WRITE_MS, () => this.#storeSites(), "now");
  }

  onOnline(site: ServedSite, isOnline: boolean): void {
    site.isOnline = isOnline;
    this.#onChanged(site);
  }

  onReport(site: ServedSite, signedReport: Buffer): void {
    // Copy the payload, because it is a view that would keep a whole chunk from the socket in memory.
    site.signedReport = Buffer.from(signedReport);
    this.#onChanged(site);
  }

  #onChanged(site: ServedSite): void {
    const { sites } = this.#options;
    if (site.share.waitMs > 0) {
      this.#deferred.add(site);
      return;
    }
    this.#deferred.delete(site);
    sites.changed.add(site);
    sites.charge(site, REPORT_MS, site.signedReport?.length);
  }

  async #storeSites(): Promise<number> {
    const { broker, sink, sites, health } = this.#options;
    for (const site of this.#deferred) if (site.share.waitMs === 0) this.#onChanged(site);
    if (sites.changed.size === 0) return WRITE_MS;
    const keyIds = keyIdsOf(broker.fleet);
    const taken = new Map<ServedSite, SiteStatus>();
    let bytes = 0;
    for (const site of sites.changed) {
      if (taken.size >= SITES_AT_ONCE || bytes > BYTES_AT_ONCE) break;
      sites.changed.delete(site);
      // If the new report fails verification, keep the last valid report.
      if (site.signedReport !== null) site.report = openReport(site.signedReport, site.key) ?? site.report;
      site.signedReport = null;
      const { name, isOnline, exceeded } = site;
      const refusal =
        site.refusal ??
        (exceeded && `this site's data waits, because it has used more than its share of ${exceeded}`);
      const report = site.report && refusal ? withRefusal(site.report, refusal) : site.report;
      const status = summarizeSite(
        name,
        { isOnline, hasAnswered: isOnline, report },
        broker.published.versionsFor(name),
        keyIds,
      );
      this.#resender.onReport(name, status);
      taken.set(site, status);
      this.#statuses.set(site, status);
      bytes += JSON.stringify(status).length;
    }
    try {
      await sink.writeSites(
        [...taken.values()],
        this.#hasWrittenSites ? null : Object.keys(broker.fleet.sites),
      );
      this.#hasWrittenSites = true;
      health.onWritten();
      return sites.changed.size > 0 ? 0 : WRITE_MS;
    } catch (reason) {
      for (const site of taken.keys()) sites.changed.add(site);
      health.onFailed(reason);
      return WRITE_MS;
    }
  }
}

function withRefusal(report: FleetReport, refusal: string): FleetReport {
  const problems = [createProblem("head-office-lacks-data", "head office", refusal), ...report.problems];
  return { ...report, health: healthOf(problems), problems };
}
