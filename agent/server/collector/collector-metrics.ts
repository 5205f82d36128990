import type { MetricsText, Sample } from "../../platform/text/metrics-text.ts";
import type { FleetReport } from "../../protocol/reports/report-format.ts";
import type { SiteStatus } from "../fleet/site-status.ts";
import type { BatchWriter } from "./batch-writer.ts";

interface CollectorFigures {
  readonly sites: readonly SiteStatus[];
  readonly isDatabaseUp: boolean;
  readonly counts: Readonly<BatchWriter["counts"]>;
}

export function addCollectorMetrics(
  text: MetricsText,
  { sites, isDatabaseUp, counts }: CollectorFigures,
): void {
  const bySite = (field: keyof FleetReport): readonly Sample[] =>
    sites.map(({ site, report }) => {
      const value = report?.[field];
      return [{ site }, typeof value === "number" ? value : null];
    });
  // Labels: site, health, state
  text.gauge(
    "trivet_site_info",
    "Always 1. The labels are as in `trivet fleet status`.",
    sites.map(({ site, health, state }) => [{ site, health, state }, 1]),
  );
  // Labels: site, agent, document
  text.gauge(
    "trivet_site_version_info",
    "Always 1. The labels are the versions of the site's agent and of its fleet document.",
    sites.flatMap(({ site, report }) =>
      report ? [[{ site, agent: report.agent, document: `${report.seen.fleet}` }, 1] as const] : [],
    ),
  );
  // Labels: site
  text.gauge(
    "trivet_site_failures_tolerated",
    "Number of additional voter failures the site can tolerate.",
    bySite("tolerates"),
  );
  // Labels: site
  text.gauge(
    "trivet_site_backup_timestamp_seconds",
    "Unix time of the newest scheduled backup.",
    bySite("backupAt"),
  );
  // Labels: site
  text.gauge(
    "trivet_site_unsent_timestamp_seconds",
    "Unix time of the oldest unconfirmed message, once that is ten minutes old.",
    bySite("unsentSince"),
  );
  // Labels: site
  text.gauge("trivet_site_lost_messages", "Messages that never reached head office.", bySite("lost"));
  text.gauge(
    "trivet_collector_database_up",
    "1 if the collector can use its database, else 0.",
    Number(isDatabaseUp),
  );
  text.counter(
    "trivet_collector_messages_total",
    "Messages from sites that the collector has confirmed, including repeated ones.",
    counts.messages,
  );
  text.counter(
    "trivet_collector_rejected_total",
    "Packets that were forged, or meant for another key.",
    counts.rejected,
  );
}
