import { isDeepStrictEqual } from "node:util";
import { EXIT_CODE, type Output } from "../../cli/command.ts";
import { type AppDocument, signAppDocument, type Target } from "../../protocol/apps/app-document.ts";
import { readEvidence } from "../../protocol/apps/app-report.ts";
import { hashDocument } from "../../protocol/reports/report-format.ts";
import { bytesOf, type Group, type Rollout, type RolloutStep } from "../fleet/rollout/rollout.ts";
import {
  describeOutcome,
  exitCodeOf,
  log,
  NEVER_STOP,
  RolloutRun,
  type RunLimits,
  reconnecting,
} from "../fleet/rollout/rollout-run.ts";
import type { SiteProgress } from "../fleet/rollout/site-progress.ts";
import type { SiteView, Subject } from "../fleet/rollout/subject.ts";
import type { AppAtSite, PublishedApp } from "./published-app.ts";
import { Session } from "./session.ts";

const NO_REPORT =
  "it has not reported on this app. Its boxes may lack the artifact key: see trivet fleet status";

/** A change to an app's document. */
export interface AppChange extends RunLimits {
  readonly app: string;
  readonly rollout: Rollout;
  /** The sites that the change is for, or null for all. */
  readonly sites: readonly string[] | null;
  /** The number of the release that it brings, or null if it brings none. */
  readonly release: number | null;
}

/**
 * Signs the steps that lead from the app's document to `after`. First the sites of each of the `trials` get `target`, and are watched for the
 * soak time. Only the last step, for `everyone`, ends the rollout, so an interrupted command can continue where it has stopped.
 */
export async function prepareSteps(
  app: PublishedApp,
  after: AppDocument,
  target: Target,
  trials: readonly Group[],
  everyone: Group,
): Promise<Rollout> {
  const { key } = app.session.publisher;
  // A rollout can only change a published document.
  if (app.copy.newest === null)
    await app.publish(signAppDocument({ ...app.document, version: app.nextVersion }, key));
  const { rollout: unfinished, plan: _, ...stable } = app.document;
  const isResumed = ({ for: each }: Group) => isDeepStrictEqual(unfinished, { for: each, target });
  const left = trials.slice(Math.max(0, trials.findIndex(isResumed)));
  const first = app.nextVersion;
  const before = { ...stable, latest: after.latest };
  const sign = (group: Group, nth: number, document: AppDocument): RolloutStep => {
    const version = first + nth;
    return { ...group, version, document: signAppDocument({ ...document, version }, key).toString("base64") };
  };
  const release = trials.length > 0 ? target.release?.number : undefined;
  const planAt = (current: number | null) => release && { plan: { release, steps: trials, current } };
  const { plan: _earlier, ...last } = after;
  const steps = [
    ...left.map((group, nth) =>
      sign(group, nth, { ...before, rollout: { for: group.for, target }, ...planAt(trials.indexOf(group)) }),
    ),
    { ...sign(everyone, left.length, last), soakMs: 0 },
  ];
  const undo = sign({ label: "all sites", for: [] }, steps.length, { ...before, ...planAt(null) });
  return { fleet: stable.fleet, base: stable.version, software: {}, steps, undo };
}

/** Changes the targets of these sites, or of all for null. An unfinished rollout is abandoned. */
export function withTargets(
  { rollout: _, ...document }: AppDocument,
  sites: readonly string[] | null,
  change: (site: string) => Target,
): AppDocument {
  const own = Object.fromEntries((sites ?? []).map((site) => [site, change(site)]));
  return sites === null
    ? { ...document, all: change(""), sites: {} }
    : { ...document, sites: { ...document.sites, ...own } };
}

/** Runs the change's rollout. It closes `prepared`, and makes its own connections, because a rollout must survive the loss of one. */
export async function rollOutApp(prepared: Session, change: AppChange): Promise<Output> {
  await prepared.close();
  const run = new RolloutRun({ ...change, statePath: null });
  return reconnecting(async (onConnected) => {
    await using session = await Session.connect(prepared.access);
    onConnected();
    const app = await session.open(change.app);
    await app.followDocument();
    const subject = new AppSubject(app, change);
    const { isUndone, sites: all } = await run.run(subject);
    const outcome = { isUndone, sites: all.filter(({ site }) => change.sites?.includes(site) ?? true) };
    const { cause } = subject;
    if (cause !== null)
      log(`At ${cause.site}: ${cause.reason}${cause.evidence ? `\n${cause.evidence}` : ""}`);
    const hasFailed = outcome.sites.some(({ stage }) => stage === "failed");
    return {
      result: { app: change.app, release: change.release, ...outcome, cause },
      text: describeOutcome(outcome),
      exitCode: hasFailed && change.stopAt === NEVER_STOP ? EXIT_CODE.failed : exitCodeOf(outcome),
    };
  });
}

class AppSubject implements Subject {
  /** The first failure. It is kept, because the site stops reporting it after the undo. */
  cause: { readonly site: string; readonly reason: string; readonly evidence: string | null } | null = null;
  /** A team knows the sites only from the broker, which may have just restarted without its messages. */
  mayLackSites = false;
  readonly #app: PublishedApp;
  readonly #change: AppChange;
  readonly #digests = new Map<RolloutStep, string>();

  constructor(app: PublishedApp, change: AppChange) {
    this.#app = app;
    this.#change = change;
    for (const step of [...change.rollout.steps, change.rollout.undo])
      this.#digests.set(step, hashDocument(bytesOf(step)));
  }

  get broker() {
    return this.#app.session.broker;
  }

  get copy() {
    return this.#app.copy;
  }

  publish(document: Buffer): Promise<void> {
    return this.#app.publish(document);
  }

  async poll(): Promise<ReadonlyMap<string, SiteView>> {
    const views = Array.from(await this.#app.sites(), ([site, found]): [string, SiteView] => {
      const { isOnline, report } = found;
      // After a restart of this command, the trouble may already be the new release's.
      const isOld =
        report?.state === "unhealthy" && (this.#change.release ?? report.wanted) !== report.wanted;
      const standing = isOld && report.reason ? [report.reason] : [];
      const progress: SiteView["progress"] = (step, before) => ({
        site,
        ...this.#progress(site, found, step, before),
      });
      return [site, { hasAnswered: isOnline, seen: report?.seen, standing: () => standing, progress }];
    });
    this.mayLackSites = views.length === 0 && this.#app.session.publisher.app !== null;
    return new Map(views);
  }

  #progress(
    site: string,
    { isOnline, report }: AppAtSite,
    step: RolloutStep,
    standing: readonly string[] = [],
  ): Omit<SiteProgress, "site"> {
    if (!isOnline) return { stage: "offline" };
    if (report === null) return { stage: "applying", reason: NO_REPORT };
    const { state, reason = "", refusal } = report;
    if (refusal && refusal.digest === this.#digests.get(step))
      return { stage: "failed", reason: refusal.reason };
    if (report.seen !== step.version) return { stage: "applying" };
    if (state === "ready" || state === "absent") return { stage: "good" };
    if (state === "installing") return { stage: "updating" };
    if (state === "waiting") return { stage: "waiting", reason };
    if (state === "unhealthy" && report.isExcused)
      return { stage: "incomplete", reason: `${reason}, while a box is down` };
    if (standing.includes(reason)) return { stage: "excluded", reason: `${reason}, as before this release` };
    const { fleet, key } = this.#app.session.publisher;
    if (step !== this.#change.rollout.undo)
      this.cause ??= { site, reason, evidence: readEvidence(report, fleet.fleet, key) };
    return { stage: "failed", reason };
  }
}
