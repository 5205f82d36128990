import { hashDocument, isGap } from "../../fleet/site/fleet-report.ts";
import { describeNote } from "../format-status.ts";
import { printable } from "../text-table.ts";
import type { PolledSite } from "./fleet-broker.ts";

/** The stages of a site's progress with a document, in display order. */
const STAGES = ["good", "failed", "applying", "silent", "incomplete", "offline", "skipped"] as const;
const NAMES_MAX = 10;

export interface SiteProgress {
  readonly site: string;
  /** A `silent` site was participating and has stopped responding. An `offline` site never participated. */
  readonly stage: (typeof STAGES)[number];
  /** Why the site is not `good`, according to its report. For a `good` site, this may name a setting that one of its boxes overrides. */
  readonly reason?: string | undefined;
}

type SentDocument = ReturnType<typeof sentDocument>;

/** Identifies a document that is on the broker. */
export function sentDocument(name: "fleet" | "site", version: number, bytes: Uint8Array) {
  return { name, version, digest: hashDocument(bytes) } as const;
}

/**
 * Works out from a site's report how far the site has got with the document `sent`. A site that has not responded is `offline`. A degraded
 * site counts as `applying` if it was healthy before, because the document may be the cause.
 */
export function progressOf(
  site: string,
  polled: PolledSite,
  sent: SentDocument,
  wasHealthy = false,
): SiteProgress {
  if (polled.report === null || !polled.hasAnswered) return { site, stage: "offline" };
  const { seen, state, notes, health, problems } = polled.report;
  // Compare the digest, because the site may still be reporting that it refused an earlier document.
  const refusal = notes.find(
    ({ is, what, digest = sent.digest }) => is === "refused" && what === sent.name && digest === sent.digest,
  );
  if (refusal) return { site, stage: "failed", reason: refusal.why };
  if (seen[sent.name] !== sent.version) return { site, stage: "applying" };
  const failure = notes.find(({ is }) => is === "failed");
  if (failure || state === "failed")
    return { site, stage: "failed", reason: failure && describeNote(failure) };
  if (health === "no quorum" || health === "no writes" || (wasHealthy && health !== "ok"))
    return { site, stage: "applying", reason: problems[0] };
  if (state === "applying") return { site, stage: "applying", reason: notes.map(describeNote)[0] };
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
