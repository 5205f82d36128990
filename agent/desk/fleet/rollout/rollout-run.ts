import { existsSync, readdirSync } from "node:fs";
import { setTimeout as delay } from "node:timers/promises";
import { EXIT_CODE, type Output, printNote, UsageError } from "../../../cli/command.ts";
import { readTextFile } from "../../../cli/read-text-file.ts";
import { formatClock, showStatus, showWhile } from "../../../cli/transfer.ts";
import { describeTime } from "../../../core/placement/plan/explain.ts";
import { parseJsonObject } from "../../../platform/encoding/codec.ts";
import { replaceFileAt } from "../../../platform/files/atomic-file.ts";
import { isTrivetError, messageOf, TrivetError } from "../../../platform/trivet-error.ts";
import { ruleMatches } from "../../../protocol/documents/desired-state.ts";
import { formatVersion } from "../../../protocol/documents/format-version.ts";
import { describeSites } from "../../../server/fleet/describe-sites.ts";
import { knownFleet, knownSites } from "../../../server/fleet/fleet-file.ts";
import { type Connection, withBroker, withBrokerAs } from "../../../server/fleet/with-broker.ts";
import { bytesOf, parseRollout, type Rollout, type RolloutStep } from "./rollout.ts";
import { describeProgress, type SiteProgress, sitesAt } from "./site-progress.ts";
import { fleetSubject, type SiteView, type Subject } from "./subject.ts";

/** Polls are rate-limited, because every site responds to each poll and some are on metered links. */
const POLL_MS_MIN = 2_000;
const POLLS_PER_SOAK = 60;
const POLLS_PER_DEADLINE = 10;
/** The longest that a poll waits for responses. It is generous, so that a site on a slow link does not count as silent. */
const RESPONSE_MS_MAX = 30_000;
/** A step's soak time starts once this share of its newly added sites has applied the step. Offline sites are not counted. */
const SOAK_SHARE = 0.8;
/** The rollout stops if installing software takes this long. `--deadline` does not apply, because sites wait for their update windows. */
const SOFTWARE_MS = 3 * 86_400_000;
const UNDO_WAIT_MS = 30_000;
export const SUPERSEDED =
  "Rollout stopped: another document was published after this rollout was prepared. That document was not overwritten.";

/** How long a rollout waits for the sites, and how many of them may fail. */
export interface RunLimits {
  readonly soakMs: number;
  /** A site that is silent or applying for this long counts as failed. */
  readonly deadlineMs: number;
  /** The rollout is undone if more than this percentage of the participating sites has failed. */
  readonly stopAt: number;
  /** These sites receive the steps too, but their results are ignored. */
  readonly skipped: readonly string[];
}

/** With this `stopAt`, a rollout is never undone. */
export const NEVER_STOP = 100;

interface RunOptions extends RunLimits {
  readonly rollout: Rollout;
  /** The file that records which sites are participating, and their earlier problems. A restarted run cannot learn this from the broker. */
  readonly statePath: string | null;
}

interface Outcome {
  readonly isUndone: boolean;
  /** Each site's progress with the last published document, which is either the last step or the undo. */
  readonly sites: readonly SiteProgress[];
}

/**
 * Publishes the steps of a rollout as long as the sites stay healthy. Progress is derived from the published document and the sites'
 * reports, so the command can be killed and restarted. One run may span several connections.
 *
 * `run` and `undo` reject with `conflict` if another document has been published, and with `command-failed` if the rollout stalls, for
 * example because no site is online. They also pass on the errors of `FleetBroker`.
 */
export class RolloutRun {
  readonly #options: RunOptions;
  /** The steps, followed by the undo. */
  readonly #all: readonly RolloutStep[];
  /** The sites that have responded recently. A poll that evaluates progress replaces the set, and any other poll adds to it. */
  readonly #responded: Set<string>;
  /** The problems that each site had before the rollout reached it. See `listStanding`. */
  readonly #standing: Map<string, readonly string[]>;
  /** The first step that includes each site, or undefined if none does. */
  readonly #firstSteps = new Map<string, RolloutStep | undefined>();
  /** The highest version of the document that a site reported in the last poll. Skipped sites are not counted. */
  #newestSeen = 0;
  /** For each site that is `silent` or `applying`, the time when the wait for it began. */
  readonly #waitingSinceMs = new Map<string, number>();
  /** The version of the latest step seen on the broker or at a site, or 0. It is kept here because the broker may lose its document. */
  #reached = 0;

  constructor(options: RunOptions) {
    this.#options = options;
    const { statePath } = options;
    const saved = statePath && existsSync(statePath) ? parseJsonObject(readTextFile(statePath)) : null;
    // The file may be left over from an earlier rollout with the same name, so use it only if the version matches.
    const isOwn = saved?.["version"] === options.rollout.undo.version;
    const load = (name: string) => (isOwn && Array.isArray(saved[name]) ? saved[name] : []);
    this.#responded = new Set(load("participants"));
    this.#standing = new Map(load("standing"));
    this.#all = [...options.rollout.steps, options.rollout.undo];
  }

  get rollout(): Rollout {
    return this.#options.rollout;
  }

  async run(subject: Subject): Promise<Outcome> {
    const { rollout, soakMs } = this.#options;
    // After a broker outage the sites need time to reconnect, so restart their deadlines.
    for (const site of this.#waitingSinceMs.keys()) this.#waitingSinceMs.set(site, performance.now());
    // Poll before publishing, so that a site counts as a participant even if the first step takes it offline before it can report.
    await this.#poll(subject);
    await this.#current(subject);
    let sites: readonly SiteProgress[] | null = [];
    for (const step of rollout.steps) {
      if (sites === null || step.version < this.#reached) continue;
      log(
        `${step.label}: version ${formatVersion(step.version)}, soak time ${describeTime(step.soakMs ?? soakMs)}`,
      );
      await this.#save();
      if (step.version > this.#reached) await subject.publish(bytesOf(step));
      this.#reached = step.version;
      const shown: Shown = { line: step.label, soakEndMs: Number.POSITIVE_INFINITY };
      const place = `step ${rollout.steps.indexOf(step) + 1} of ${rollout.steps.length}`;
      sites = await showWhile(() => `${place}, ${formatShown(shown)}`, this.#watch(subject, step, shown));
    }
    return sites && this.#reached < rollout.undo.version ? { isUndone: false, sites } : this.undo(subject);
  }

  /** Republishes the content from before the rollout, and waits briefly for the online sites to apply it. */
  async undo(subject: Subject): Promise<Outcome> {
    const { rollout, deadlineMs } = this.#options;
    // Polling is slow, so poll only if the broker has none of the steps. The broker may have lost a step that a site already received.
    if ((await this.#current(subject)) === null) await this.#poll(subject);
    const current = await this.#current(subject);
    if (!current) throw new TrivetError("conflict", "Nothing to undo: this rollout has not started.");
    if (current !== rollout.undo) await subject.publish(bytesOf(rollout.undo));
    log(`undo: version ${formatVersion(rollout.undo.version)}`);
    if (subject.undoNote) log(subject.undoNote);
    const endMs = performance.now() + Math.min(deadlineMs, UNDO_WAIT_MS);
    for (let isFirst = true; ; isFirst = false) {
      const sites = await this.#poll(subject, (_, view) => [view.progress(rollout.undo, undefined)]);
      // A site's first report may still be about the undone update, because not all of its boxes have the undo yet.
      const unsettled = sitesAt(sites, "applying", ...(isFirst ? (["updating", "waiting"] as const) : []));
      if (unsettled.length === 0 || performance.now() >= endMs) return { isUndone: true, sites };
      await delay(POLL_MS_MIN);
    }
  }

  /** Waits until the step's soak time is over and no site is pending, or a later step is published. Returns null if too many sites fail. */
  async #watch(subject: Subject, step: RolloutStep, shown: Shown): Promise<readonly SiteProgress[] | null> {
    const { rollout, deadlineMs, stopAt } = this.#options;
    const soakMs = step.soakMs ?? this.#options.soakMs;
    const beganMs = performance.now();
    let soakEndMs = Number.POSITIVE_INFINITY;
    for (let logged = ""; ;) {
      const sites = await this.#poll(subject, (site, view) => {
        const first = this.#firstStepOf(site);
        if (first && first.version <= step.version) return [this.#evaluate(site, view, step, first)];
        this.#noteProblems(site, view);
        return [];
      });
      if ((await this.#current(subject, step)) !== step) return sites;
      await this.#save();
      await subject.resend?.();
      const line = `${step.label}: ${sites.length === 0 ? "no site is in this step" : describeProgress(sites)}`;
      if (!process.stderr.isTTY && line !== logged) log(line);
      logged = line;

      const nowMs = performance.now();
      const online = sites.length - sitesAt(sites, "offline", "skipped").length;
      if (sitesAt(sites, "failed").length > (stopAt / 100) * online) {
        // Keep the reasons on the screen, since the sites stop reporting them as failures after the undo.
        if (process.stderr.isTTY) log(line);
        return null;
      }
      // A single step that is never undone has nothing to learn from the sites that are offline.
      const isTrial = stopAt < NEVER_STOP || rollout.steps.length > 1;
      const isUntried = isTrial && online === 0 && sitesAt(sites, "offline").length > 0;
      if (isUntried && nowMs - beganMs >= deadlineMs)
        throw stalled(`No site in the step "${step.label}" is online`);
      if (online > 0 && sitesAt(sites, "excluded").length === online)
        throw stalled(`No site in the step "${step.label}" can show whether the change works`);
      const added = sites.filter(({ site }) => this.#firstStepOf(site) === step);
      const done = sitesAt(added, "good", "incomplete");
      const pending = sitesAt(added, "applying", "updating", "waiting", "silent");
      const hasSpread = done.length >= SOAK_SHARE * (done.length + pending.length);
      const addsNone = sitesAt(added, "skipped").length === added.length && !subject.mayLackSites;
      const stepSoakMs = addsNone ? 0 : soakMs;
      if (hasSpread && !isUntried) soakEndMs = Math.min(soakEndMs, nowMs + stepSoakMs);
      Object.assign(shown, { line, soakEndMs });
      const isHeld = isUntried || !hasSpread || sitesAt(sites, "applying", "updating", "silent").length > 0;
      if (!isHeld && nowMs >= soakEndMs) {
        if (stepSoakMs < soakMs) log(`${step.label}: adds no site, so it needs no soak time`);
        return sites;
      }
      const slow = sitesAt(sites, "updating", "waiting");
      if (isHeld && slow.length > 0 && nowMs - beganMs >= SOFTWARE_MS + soakMs)
        throw stalled(`${describeSites(slow)} did not finish updating within ${describeTime(SOFTWARE_MS)}`);
      const pollMs = Math.min(soakMs / POLLS_PER_SOAK, isHeld ? deadlineMs / POLLS_PER_DEADLINE : soakMs);
      const leftMs = isHeld ? Number.POSITIVE_INFINITY : soakEndMs - nowMs;
      await delay(Math.min(Math.max(POLL_MS_MIN, pollMs), leftMs));
    }
  }

  /** Returns a site's progress with `step`. An overdue site counts as `failed`. `first` is the first step that included the site. */
  #evaluate(site: string, view: SiteView, step: RolloutStep, first: RolloutStep): SiteProgress {
    const { skipped, deadlineMs } = this.#options;
    if (skipped.includes(site)) return { site, stage: "skipped" };
    const hasApplied = this.#all.some(({ version }) => version >= first.version && version === view.seen);
    const isParticipant = hasApplied || this.#responded.has(site) || this.#waitingSinceMs.has(site);
    const found = view.progress(step, this.#standing.get(site));
    const progress: SiteProgress =
      found.stage === "offline" && isParticipant ? { site, stage: "silent" } : found;
    if (progress.stage !== "applying" && progress.stage !== "silent") {
      this.#waitingSinceMs.delete(site);
      return progress;
    }
    const sinceMs = this.#waitingSinceMs.get(site) ?? performance.now();
    this.#waitingSinceMs.set(site, sinceMs);
    if (performance.now() - sinceMs < deadlineMs) return progress;
    const overdue = `still ${progress.stage} after ${describeTime(deadlineMs)}`;
    return { site, stage: "failed", reason: progress.reason ? `${overdue}: ${progress.reason}` : overdue };
  }

  async #poll(subject: Subject, evaluate?: (site: string, view: SiteView) => readonly SiteProgress[]) {
    const { rollout, deadlineMs, skipped } = this.#options;
    const timeoutMs = Math.min(RESPONSE_MS_MAX, deadlineMs / POLLS_PER_DEADLINE);
    const views = [...(await subject.poll(timeoutMs))];
    const sites = views.flatMap(([site, view]) => evaluate?.(site, view) ?? []);
    const responses = views.filter(([, { hasAnswered }]) => hasAnswered);
    if (evaluate) this.#responded.clear();
    for (const [site, view] of responses) {
      this.#responded.add(site);
      if (Number(view.seen) <= rollout.base) this.#noteProblems(site, view);
    }
    const seen = responses.map(([site, view]) => (skipped.includes(site) ? 0 : view.seen || 0));
    this.#newestSeen = Math.max(0, ...seen);
    return sites;
  }

  /** Records a site's problems before the rollout reaches it. Do not call this for a site that already has the change. */
  #noteProblems(site: string, view: SiteView): void {
    if (view.seen !== undefined) this.#standing.set(site, view.standing());
  }

  /** Saves the participants. Otherwise, if a step took a site offline, a restarted run would assume that the site was never online. */
  async #save(): Promise<void> {
    const { statePath, rollout } = this.#options;
    const participants = [...new Set([...this.#responded, ...this.#waitingSinceMs.keys()])];
    const state = { version: rollout.undo.version, participants, standing: [...this.#standing] };
    if (statePath !== null) await replaceFileAt(statePath, JSON.stringify(state));
  }

  #firstStepOf(site: string): RolloutStep | undefined {
    const { fleet, steps } = this.#options.rollout;
    const matches = (each: RolloutStep["for"][number]) =>
      ruleMatches({ for: each, set: {} }, { fleet, site, node: null }, {});
    if (!this.#firstSteps.has(site))
      this.#firstSteps.set(
        site,
        steps.find((step) => step.for.length === 0 || step.for.some(matches)),
      );
    return this.#firstSteps.get(site);
  }

  /** Returns the latest step that was published, or null if none was. Republishes it if the broker has lost it or has an older step. */
  async #current(subject: Subject, known?: RolloutStep): Promise<RolloutStep | null> {
    const { broker, copy } = subject;
    const retained = await broker.retainedOn(copy.topic);
    // Another desk may have published with a new key.
    if (retained !== null && copy.open(retained) === null) throw new TrivetError("conflict", SUPERSEDED);
    const newest = copy.update(retained);
    // Without the broker's document, only the sites can show that this directory's copy is out of date.
    const reported = retained || known ? 0 : newest ? this.#newestSeen : await this.#awaitNewestSeen(subject);
    const version = Math.max(newest?.content.version ?? 0, reported);
    // Compare the bytes, because an unrelated document may have the same version as a step.
    const bytes = version === newest?.content.version ? newest.bytes : null;
    const found = this.#all.find((step) => bytes?.equals(bytesOf(step)) ?? step.version === version);
    if (!found && version !== this.#options.rollout.base) throw new TrivetError("conflict", SUPERSEDED);
    const versions = [version, this.#newestSeen, this.#reached];
    const furthest = this.#all.findLast((step) => versions.includes(step.version));
    if (furthest === undefined) return null;
    this.#reached = furthest.version;
    if (!retained?.equals(bytesOf(furthest))) await subject.publish(bytesOf(furthest));
    return furthest;
  }

  async #awaitNewestSeen(subject: Subject): Promise<number> {
    const { deadlineMs } = this.#options;
    log(
      "The broker no longer has the document. Waiting for a site to report which version was published last.",
    );
    for (const endMs = performance.now() + deadlineMs; performance.now() < endMs; await delay(POLL_MS_MIN)) {
      await this.#poll(subject);
      if (this.#newestSeen > 0) return this.#newestSeen;
    }
    throw stalled("No site has reported its document version");
  }
}

/** What a terminal shows of the running step. `soakEndMs` is on the clock of `performance.now`. */
interface Shown {
  line: string;
  soakEndMs: number;
}

function formatShown({ line, soakEndMs }: Shown): string {
  const leftMs = soakEndMs - performance.now();
  const soak = leftMs > 0 && Number.isFinite(leftMs) ? `${formatClock(leftMs)} left to soak, ` : "";
  return `${soak}${line.replaceAll("\n  ", "; ")}`;
}

export function log(line: string): void {
  showStatus("");
  printNote(line);
}

function stalled(why: string): TrivetError {
  return new TrivetError(
    "command-failed",
    `${why}, so the rollout has stopped.\nRun it again when the sites are ready, exclude them with --skip, or undo it.`,
  );
}

/** A rollout takes hours, so it must survive a broker restart. These values allow an outage of about an hour. */
const RETRY_MS = 10_000;
const RETRIES_MAX = 360;
/** A run ends when the broker has failed this often to confirm a step. Once is not enough, since one of its nodes may have died just then. */
const PUBLISH_ATTEMPTS = 3;

export interface RunRequest {
  readonly connection: Connection;
  /** The rollout's file. */
  readonly path: string;
  readonly limits: RunLimits;
}

/**
 * Runs the rollout in `path`. The exit code is 0 for success, or 1 if the rollout was undone. The code is 3 if a site is
 * incomplete, waiting or excluded, or if some sites have failed but no more than `--stop-at` allows.
 */
export async function rollOut({ connection, path, limits }: RunRequest): Promise<Output> {
  const run = loadRun(path, limits);
  return reconnecting((onConnected) =>
    withBrokerAs("rollout", connection, async (broker) => {
      onConnected();
      const outcome = await run.run(fleetSubject(broker, run.rollout));
      return { result: outcome, text: describeOutcome(outcome), exitCode: exitCodeOf(outcome) };
    }),
  );
}

export function exitCodeOf({ isUndone, sites }: Outcome): number {
  if (isUndone) return EXIT_CODE.failed;
  return sitesAt(sites, "failed", "incomplete", "waiting", "excluded").length > 0
    ? EXIT_CODE.degraded
    : EXIT_CODE.done;
}

/** Repeats `attempt` if it loses the broker, but only once it has called `onConnected`. An address that never worked is more likely a typo. */
export async function reconnecting<T>(attempt: (onConnected: () => void) => Promise<T>): Promise<T> {
  let unconfirmed = 0;
  for (let retries = 0; ; retries--) {
    try {
      return await attempt(() => {
        retries = RETRIES_MAX;
      });
    } catch (error) {
      showStatus("");
      const isUnconfirmed = isTrivetError(error, "publish-unconfirmed") && ++unconfirmed < PUBLISH_ATTEMPTS;
      if (retries === 0 || !(isUnconfirmed || isTrivetError(error, "broker-unreachable"))) throw error;
      log(`${messageOf(error)} Retrying.`);
      await delay(RETRY_MS);
    }
  }
}

export function describeOutcome({ isUndone, sites }: Outcome): string {
  const progress = describeProgress(sites);
  if (isUndone) return `The rollout failed and is being rolled back. State of the undo: ${progress}`;
  if (sites.some(({ stage }) => stage !== "good"))
    return `The rollout finished, but not all sites are updated: ${progress}`;
  const overriding = describeSites(sites.filter(({ reason }) => reason).map(({ site }) => site));
  return `All sites are updated${overriding && `, but local settings override the document at ${overriding}`}.`;
}

/** Reverts a running or finished rollout. If `path` is empty, uses the only rollout file in the working directory. */
export async function undo({ connection, path, limits }: RunRequest): Promise<Output> {
  const [only, ...others] = path ? [path] : readdirSync(".").filter((name) => name.endsWith(".rollout"));
  if (only === undefined || others.length > 0)
    throw new UsageError(
      "Specify the rollout: trivet rollout undo FILE.rollout. To revert trivet fleet publish, publish the previous file with --replace",
    );
  const run = loadRun(only, limits);
  return withBroker(connection, async (broker) => {
    const { isUndone, sites } = await run.undo(fleetSubject(broker, run.rollout));
    const text = `Restored the previous document on the broker: ${describeProgress(sites)}`;
    return { result: { isUndone, sites }, text, exitCode: exitCodeOfUndo(sites) };
  });
}

function exitCodeOfUndo(sites: readonly SiteProgress[]): number {
  if (sitesAt(sites, "failed", "applying").length > 0) return EXIT_CODE.failed;
  return sitesAt(sites, "incomplete", "updating", "waiting").length > 0 ? EXIT_CODE.degraded : EXIT_CODE.done;
}

function loadRun(path: string, limits: RunLimits): RolloutRun {
  const rollout = parseRollout(readTextFile(path));
  if (rollout === null)
    throw new UsageError(`${path} is not a rollout file. Create one with trivet rollout create`);
  const fleet = knownFleet();
  if (rollout.fleet !== fleet.fleet)
    throw new UsageError(`${path} is for the fleet ${rollout.fleet}, but fleet.json is for ${fleet.fleet}`);
  return new RolloutRun({
    ...limits,
    skipped: knownSites(fleet, limits.skipped),
    rollout,
    statePath: `${path}.sites`,
  });
}
