import { basename } from "node:path";
import { printable } from "../../platform/text.ts";
import { describeNote } from "../../services/fleet/site/fleet-note.ts";
import { type FleetReport, hashDocument, isGap } from "../../services/fleet/site/fleet-report.ts";
import type { PolledSite } from "./fleet-broker.ts";
import type { Rollout } from "./rollout.ts";

/** The stages of a site's progress with a document, in display order. */
const STAGES = [
  "good",
  "failed",
  "applying",
  "updating",
  "waiting",
  "silent",
  "incomplete",
  "excluded",
  "offline",
  "skipped",
] as const;
const NAMES_MAX = 10;

export interface SiteProgress {
  readonly site: string;
  /**
   * A site is `updating` while it downloads or installs software, and `waiting` while an update waits for its time window or its turn. A
   * `silent` site took part in the rollout and then stopped responding, whereas an `offline` site never took part. An `excluded` site has
   * the document, but the new software does not apply to that site.
   */
  readonly stage: (typeof STAGES)[number];
  /** Why the site is not `good`, according to its report. For a `good` site, this may name a setting that one of its boxes overrides. */
  readonly reason?: string | undefined;
}

type SentDocument = ReturnType<typeof sentDocument>;

/** Identifies a published document for `progressOf`. If `software` is given, a site's progress with any other software is ignored. */
export function sentDocument(
  name: "fleet" | "site",
  version: number,
  bytes: Uint8Array,
  software?: Rollout["software"],
) {
  return { name, version, digest: hashDocument(bytes), software } as const;
}

/**
 * True if the site has no problem that the document `version` could have caused. A version is the Unix time at which its document was written.
 * A site reports unsent data only after ten minutes, so a backlog that first shows during a rollout may well be older than the document.
 */
export function isHealthy(
  { health, problems, unsentSince = Infinity }: FleetReport,
  version: number,
): boolean {
  return health === "ok" || (health === "degraded" && problems.length === 1 && unsentSince < version);
}

/**
 * Derives a site's progress with the document `sent` from the site's report. A site that has not responded is `offline`. A site that was
 * healthy and is now degraded still counts as `applying`, because the document may be the cause.
 */
export function progressOf(
  site: string,
  polled: PolledSite,
  sent: SentDocument,
  wasHealthy = false,
): SiteProgress {
  if (polled.report === null || !polled.hasAnswered) return { site, stage: "offline" };
  const { seen, state, notes: all, health, problems, software: installed } = polled.report;
  const notes = all.filter(
    ({ what }) =>
      !what.startsWith("software/") || !sent.software || Object.hasOwn(sent.software, basename(what)),
  );
  // Compare the digest, because the site may still be reporting that it refused an earlier document.
  const refusal = notes.find(
    ({ is, what, digest = sent.digest }) => is === "refused" && what === sent.name && digest === sent.digest,
  );
  if (refusal) return { site, stage: "failed", reason: refusal.why };
  if (seen[sent.name] !== sent.version) return { site, stage: "applying" };
  const failure = notes.find(({ is }) => is === "failed");
  if (failure || (state === "failed" && notes.length === all.length))
    return { site, stage: "failed", reason: failure && describeNote(failure) };
  const hasDegraded = wasHealthy && !isHealthy(polled.report, sent.version);
  if (health === "no quorum" || health === "no writes" || hasDegraded)
    return { site, stage: "applying", reason: problems[0] };
  const busy = notes.find(({ is }) => is === "updating") ?? notes.find(({ is }) => is === "pending");
  if (busy)
    return { site, stage: busy.is === "updating" ? "updating" : "waiting", reason: describeNote(busy) };
  if (state === "applying" && !all.some(({ is }) => is === "updating"))
    return { site, stage: "applying", reason: notes.map(describeNote)[0] };
  for (const [name, versions] of Object.entries(sent.software ?? {}))
    if (versions.length > 0 && !versions.some((each) => `${installed[name]}`.split(", ").includes(each)))
      return {
        site,
        stage: "excluded",
        reason: `${name} ${versions[0]} is for another architecture, or a rule overrides it`,
      };
  const note = notes.find(isGap) ?? notes.find(({ is }) => is === "overridden");
  return { site, stage: note && isGap(note) ? "incomplete" : "good", reason: note && describeNote(note) };
}

export function sitesAt(all: readonly SiteProgress[], ...stages: readonly SiteProgress["stage"][]): string[] {
  return all.filter(({ stage }) => stages.includes(stage)).map(({ site }) => site);
}

/** Returns a summary such as `3 good, 1 failed (0421)`, followed by the reasons of at most `NAMES_MAX` sites. */
export function describeProgress(all: readonly SiteProgress[]): string {
  const counts = STAGES.flatMap((stage) => {
    const sites = sitesAt(all, stage);
    if (stage === "good") return [`${sites.length} good`];
    return sites.length === 0 ? [] : [`${sites.length} ${stage} (${describeSites(sites)})`];
  });
  const reasons = [...STAGES.slice(1), "good"]
    .flatMap((each) => all.filter(({ stage, reason }) => stage === each && reason !== undefined))
    .slice(0, NAMES_MAX)
    .map(({ site, reason }) => printable(`  ${site}: ${reason}`));
  return [counts.join(", "), ...reasons].join("\n");
}

export function describeSites(sites: readonly string[]): string {
  return `${sites.slice(0, NAMES_MAX).join(", ")}${sites.length > NAMES_MAX ? ", …" : ""}`;
}
