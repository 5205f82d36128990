import { digestOf } from "../../fleet/site/fleet-report.ts";
import { describeNote } from "../format-status.ts";
import { printable } from "../text-table.ts";
import type { SiteTold } from "./fleet-broker.ts";

/** How far a site is with a document, in the order in which they are listed. */
const STAGES = ["good", "failed", "applying", "silent", "offline", "skipped"] as const;
const NAMES_MAX = 10;

export interface SiteProgress {
  readonly site: string;
  /** A `silent` site was taking part and has stopped answering. An `offline` site never took part. */
  readonly stage: (typeof STAGES)[number];
  /** Why the site is not `good`, if it says so. */
  readonly reason?: string | undefined;
}

/** A document that is on the broker. */
export interface SentDocument {
  readonly name: "fleet" | "site";
  readonly version: number;
  readonly digest: string;
}

export function sentDocument(name: SentDocument["name"], version: number, bytes: Uint8Array): SentDocument {
  return { name, version, digest: digestOf(bytes) };
}

/** What a site has made of a document, by its answer. A site that has not answered is `offline`. */
export function progressOf(
  site: string,
  { report, hasAnswered }: SiteTold,
  sent: SentDocument,
): SiteProgress {
  if (report === null || !hasAnswered) return { site, stage: "offline" };
  const { seen, state, notes, health, problems } = report;
  if (seen[sent.name] !== sent.version) {
    // A refusal of an earlier document says nothing about this one.
    const refusal = notes.find(({ is, digest = sent.digest }) => is === "refused" && digest === sent.digest);
    return { site, stage: refusal ? "failed" : "applying", reason: refusal?.why };
  }
  const failure = notes.find(({ is }) => is === "failed");
  if (failure || state === "failed")
    return { site, stage: "failed", reason: failure && describeNote(failure) };
  if (health === "no quorum" || health === "no writes")
    return { site, stage: "applying", reason: problems[0] };
  if (state === "applied") return { site, stage: "good" };
  return { site, stage: "applying", reason: notes.map(describeNote)[0] };
}

export function sitesAt(all: readonly SiteProgress[], ...stages: readonly SiteProgress["stage"][]): string[] {
  return all.filter(({ stage }) => stages.includes(stage)).map(({ site }) => site);
}

/** `3 good, 1 failed (0421)`, followed by one line for each of the first sites that give a reason. */
export function describeProgress(all: readonly SiteProgress[]): string {
  const counts = STAGES.flatMap((stage) => {
    const sites = sitesAt(all, stage);
    if (stage === "good") return [`${sites.length} good`];
    return sites.length === 0 ? [] : [`${sites.length} ${stage} (${describeSites(sites)})`];
  });
  const reasons = all
    .filter(({ reason }) => reason !== undefined)
    .sort((one, other) => STAGES.indexOf(one.stage) - STAGES.indexOf(other.stage))
    .slice(0, NAMES_MAX)
    .map(({ site, reason }) => printable(`  ${site}: ${reason}`));
  return [counts.join(", "), ...reasons].join("\n");
}

export function describeSites(sites: readonly string[]): string {
  return `${sites.slice(0, NAMES_MAX).join(", ")}${sites.length > NAMES_MAX ? ", …" : ""}`;
}
