import { basename } from "node:path";
import type { ProblemId } from "../../../core/status/problem-kinds.ts";
import { needsAttention } from "../../../core/status/problems.ts";
import { printable } from "../../../platform/text/text.ts";
import { isAboutChange, isFailure, isGap, isWait } from "../../../protocol/reports/change-problems.ts";
import { type FleetReport, hashDocument } from "../../../protocol/reports/report-format.ts";
import type { ReportedProblem } from "../../../protocol/reports/reported-problems.ts";
import { describeSites, NAMES_MAX } from "../../../server/fleet/describe-sites.ts";
import type { PolledSite } from "../../../server/fleet/fleet-broker.ts";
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
 * Returns the site's problems that the document `version` could have caused, apart from those about its progress. A version is the Unix time
 * at which its document was written. A site reports unsent data only after ten minutes, so a backlog that first shows during a rollout may
 * well be older than the document.
 */
function findHarm(
  { problems, unsentSince = Infinity }: FleetReport,
  version: number,
): readonly ReportedProblem[] {
  const isExcused = ({ id }: ReportedProblem): boolean =>
    // Anyone on the site's network can send messages with another key, and must not be able to undo a rollout that way.
    id === "nodes-use-different-keys" ||
    // A slow update of the agent causes this, and only the rest of that update ends it.
    id === "the-replicas-may-differ" ||
    // These are the business of an app's own rollout.
    id === "a-release-has-failed" ||
    id === "a-release-is-waiting" ||
    (id === "head-office-is-behind" && unsentSince < version);
  return problems.filter(
    (problem) => needsAttention(problem) && !isAboutChange(problem) && !isExcused(problem),
  );
}

/** Names the problems that a site has before it gets the document `version`, so that `progressOf` does not blame them on that document. */
export function listStanding(report: FleetReport, version: number): readonly string[] {
  return findHarm(report, version).map(nameOf);
}

function nameOf({ id, subject }: ReportedProblem): string {
  return `${id} ${subject}`;
}

/**
 * Derives a site's progress with the document `sent` from the site's report. A site that has not responded is `offline`. A site with a
 * problem that is not among its `standing` ones still counts as `applying`, because the document may be the cause. If those are unknown,
 * only a critical problem has that effect.
 */
export function progressOf(
  site: string,
  polled: PolledSite,
  sent: SentDocument,
  standing?: readonly string[],
): SiteProgress {
  if (polled.report === null || !polled.hasAnswered) return { site, stage: "offline" };
  const { seen, state, problems, software: installed } = polled.report;
  const all = problems.filter(isAboutChange);
  const changes = all.filter(
    ({ subject }) =>
      !subject.startsWith("software/") || !sent.software || Object.hasOwn(sent.software, basename(subject)),
  );
  const find = (wanted: ProblemId) => changes.find(({ id }) => id === wanted);
  // Compare the digest, because the site may still be reporting that it refused an earlier document.
  const refusal = changes.find(
    ({ id, subject, digest = sent.digest }) =>
      id === "a-document-is-refused" && subject === sent.name && digest === sent.digest,
  );
  if (refusal) return { site, stage: "failed", reason: refusal.text };
  if (seen[sent.name] !== sent.version) return { site, stage: "applying" };
  const failure = changes.find(isFailure);
  if (failure || (state === "failed" && changes.length === all.length))
    return { site, stage: "failed", reason: failure?.text };
  const harm = findHarm(polled.report, sent.version).find(
    (problem) => problem.severity === "critical" || standing?.includes(nameOf(problem)) === false,
  );
  if (harm) return { site, stage: "applying", reason: harm.text };
  const running = find("an-update-is-running");
  const pending = changes.find(isWait);
  if (running) return { site, stage: "updating", reason: running.text };
  if (pending) return { site, stage: "waiting", reason: pending.text };
  if (state === "applying" && !all.some(({ id }) => id === "an-update-is-running"))
    return { site, stage: "applying", reason: changes[0]?.text };
  for (const [name, versions] of Object.entries(sent.software ?? {}))
    if (versions.length > 0 && !versions.some((each) => `${installed[name]}`.split(", ").includes(each)))
      return {
        site,
        stage: "excluded",
        reason: `${name} ${versions[0]} is for another architecture, or a rule overrides it`,
      };
  const gap = changes.find(isGap);
  return {
    site,
    stage: gap ? "incomplete" : "good",
    reason: (gap ?? find("a-box-overrides-the-fleet"))?.text,
  };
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
    // The result has several lines, so a reason must not begin one of its own.
    .map(({ site, reason }) => printable(`  ${site}: ${reason}`));
  return [counts.join(", "), ...reasons].join("\n");
}
