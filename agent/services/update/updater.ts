import { mkdir, rename, rm, stat } from "node:fs/promises";
import { join } from "node:path";
import type { Bus } from "../../core/bus/bus.ts";
import type { Settings } from "../../core/config/settings.ts";
import type { ObjectsService } from "../../core/datastore/objects-service.ts";
import type { DatabaseService } from "../../core/datastore/sql-service.ts";
import { ClusterNodes } from "../../core/membership/controller/cluster-nodes.ts";
import { peersIn } from "../../core/membership/presence.ts";
import type { ScoreCard } from "../../core/placement/score-note.ts";
import type { AgentStatus } from "../../core/status/agent-status.ts";
import { PROBLEM_LIST } from "../../core/status/node-problems.ts";
import { type Problem, worstFirst } from "../../core/status/problems.ts";
import { AGAIN, Backoff, retry } from "../../platform/async/retry.ts";
import type { Task } from "../../platform/async/scope.ts";
import { fieldsOf } from "../../platform/encoding/codec.ts";
import type { ServiceManager } from "../../platform/process/service-manager.ts";
import type { MetricsText } from "../../platform/text/metrics-text.ts";
import { isTrivetError, messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { listPresent } from "../../protocol/artifacts/artifact-policy.ts";
import { changeProblem } from "../../protocol/reports/change-problems.ts";
import type { SiteFleet } from "../fleet/fleet-documents.ts";
import type { KubernetesBox } from "../kubernetes/node/kubernetes-box.ts";
import { ArtifactCache } from "./artifact-cache.ts";
import { pollChannel } from "./channel.ts";
import type { DownloadLimits } from "./download-limits.ts";
import { installerAt } from "./installer-client.ts";
import { findGoal, type Goal, type Plan, planRestart, planUpdates, type RestartPlan } from "./plan.ts";
import { mustMoveVote, planMinorUpgrade, whyNeeded, whyOutsideWindow } from "./readiness.ts";
import {
  addUpdateMetrics,
  buildUpdateReport,
  listUpdateProblems,
  NO_UPDATES,
  type UpdateReport,
} from "./report.ts";
import { Restarts, type RestartsOptions } from "./restarts.ts";
import { parseState, SETTINGS_RELEASE, type UpdateLock } from "./site-state.ts";
import { Staging } from "./staging.ts";
import { UpdateLocker } from "./update-locker.ts";

export interface UpdaterOptions extends RestartsOptions {
  readonly settings: Settings;
  readonly dataPath: string;
  readonly downloadLimits: DownloadLimits;
  readonly clusterId: () => string | null;
  /** Null if nothing would start the agent again. A person must then restart it for new settings. */
  readonly manager: ServiceManager | null;
  readonly objects: ObjectsService;
  readonly database: Pick<DatabaseService, "backUp">;
  readonly bus: Pick<Bus, "peers" | "request" | "handle">;
  readonly scoreCard: Pick<ScoreCard, "isUpdating">;
  /** Returns null if this box does not run Kubernetes. */
  readonly kubernetes: () => KubernetesBox | null;
}

const TICK_MS = 2_000;
const DAY_MS = 86_400_000;
/** A box takes the lock only after it has had no obstacle for this long, so that the cluster can settle after the previous update. */
const CALM_MS = 10_000;
/** How long to wait for the vote to move to a standby. The placement planner needs a minute, or longer if the standby just restarted. */
const VOTE_MS = 300_000;
/** The initial delay before a failed poll of the installer or the channel is retried. */
const RETRY_MS = 10_000;
/** A box announces only this many problems, because its presence message has a maximum size. */
const PROBLEMS_MAX = 6;
/** dpkg rewrites this file whenever a package changes. */
const DPKG_STATUS = "/var/lib/dpkg/status";
const DPKG_POLL_MS = 10_000;
const BACKUP = { format: "database", level: "linearizable", timeoutMs: 30_000 } as const;
const BACKUP_FILE = "before-kubernetes-upgrade.db";

/**
 * Updates this box to the software that the site's documents and channel specify. `planUpdates` makes a new plan on each status update.
 * `Staging` fetches and verifies each artifact. Then `UpdateLocker` passes it to the installer. Settings
 * that need a restart take the same lock as software, with `Restarts` as their installer.
 */
export class Updater {
  presence = NO_UPDATES;
  report: UpdateReport = { turn: null, software: {} };
  /** The problems of updates anywhere in the site. */
  problems: readonly Problem[] = [];
  readonly #options: UpdaterOptions;
  readonly #cache: ArtifactCache;
  readonly #staging: Staging;
  readonly #locker: UpdateLocker;
  readonly #restartLocker: UpdateLocker;
  readonly #channelPolls: Task;
  readonly #installerPolls: Task;
  #fleet: SiteFleet | null = null;
  /** These are null until the documents and the site's state are known. */
  #goal: Goal | null = null;
  #plan: Plan | null = null;
  #restartPlan: RestartPlan | null = null;
  #channelUrl: string | null = null;
  /** The error of the last poll of the installer and of the channel. Null after a success, and undefined until the first poll has ended. */
  readonly #faults: Partial<Record<"installer" | "channel", unknown>> = {};
  /** The time since which this box has been able to take the lock without interruption. Infinity while it cannot. */
  #readySinceMs = Number.POSITIVE_INFINITY;
  /** The modification time of `DPKG_STATUS` that the installer's last response reflects. Null if an installation was in progress. */
  #packagesMs: number | null = null;

  constructor(options: UpdaterOptions) {
    this.#options = options;
    const { settings, dataPath, status, objects, scope } = options;
    const context = { ...options, access: () => this.#fleet?.enrolment ?? null };
    const successions = () => this.#successions;
    const directory = join(dataPath, "artifacts");
    this.#cache = new ArtifactCache({
      ...options,
      directory,
      method: "update/artifact",
      peers: () => this.#peers,
    });
    this.#staging = new Staging({ ...context, cache: this.#cache, successions });
    const lockerOptions = {
      ...options,
      nodeName: settings.name,
      isNext: () => this.#isNext(),
      isMember: async (id: string) =>
        status().members.some(({ nodeId }) => nodeId === id) ||
        (await new ClusterNodes(objects).get(id)) !== null,
    };
    this.#locker = new UpdateLocker({
      ...lockerOptions,
      installer: installerAt(settings.installerSocket, {
        wanted: () => this.#goal?.wanted.map(({ name }) => name),
        successions,
      }),
      isOwn: ({ name }) => name !== SETTINGS_RELEASE,
      candidates: () => this.#plan?.candidates ?? [],
      obstacle: () => this.#obstacle(status()),
      prepare: (lock) => this.#prepare(lock),
    });
    this.#restartLocker = new UpdateLocker({
      ...lockerOptions,
      installer: new Restarts(options),
      isOwn: ({ name }) => name === SETTINGS_RELEASE,
      candidates: () => this.#restartPlan?.candidates ?? [],
      obstacle: () => this.#restartObstacle(status()),
      prepare: () => this.#prepareRestart(),
    });
    this.#channelPolls = this.#daily("channel", () => pollChannel(context));
    this.#installerPolls = this.#daily("installer", () => this.#pollInstaller());
    this.#installerPolls.wake();
    // An administrator may install packages by hand. Watch for that here, because each poll starts the installer's process.
    scope.every(DPKG_POLL_MS, async () => {
      if (this.#faults.installer === null && this.#packagesMs !== (await packagesChangedMs()))
        this.#installerPolls.wake();
    });
    scope.every(TICK_MS, () => this.#reconcileLock());
  }

  /** Null until the site's state is known. */
  get holdsLock(): boolean | null {
    const lock = this.#goal?.state.turn;
    return lock === undefined ? null : lock?.nodeId === this.#options.nodeId;
  }

  /** True while this box holds a lock that requires its Kubernetes node to be cordoned. Null until that is known. */
  get isCordoned(): boolean | null {
    const lock = this.#goal?.state.turn;
    return lock === undefined ? null : lock?.nodeId === this.#options.nodeId && lock.drain;
  }

  /** Call this whenever the fleet's documents or the stored `SiteState` change. */
  follow(fleet: SiteFleet | null, state: Uint8Array | undefined): void {
    const { settings, status } = this.#options;
    if (this.#channelUrl !== settings.updateChannel) this.#channelPolls.wake();
    const before = this.#successions.join();
    this.#fleet = fleet;
    this.#channelUrl = settings.updateChannel;
    // The installer must stop trusting a replaced key now, and not only at the next update.
    if (before !== this.#successions.join()) this.#installerPolls.wake();
    this.#goal = null;
    this.#guarded(() => {
      this.#goal = findGoal(parseState(state), fleet, status());
      this.#replan(this.#goal, status());
    });
  }

  onStatus(status: AgentStatus): void {
    this.#guarded(() => this.#goal && this.#replan(this.#goal, status));
  }

  addMetrics(text: MetricsText): void {
    addUpdateMetrics(text, this.#options.settings.name, this.presence, this.report, this.problems);
  }

  /** Catches errors from `act`, because a broken release on another box may send bad data. That must stop updates, but not the agent. */
  #guarded(act: () => unknown): void {
    try {
      act();
    } catch (error) {
      this.problems = [changeProblem("an-update-is-stuck", "software", messageOf(error))];
      this.#plan = null;
      this.#restartPlan = null;
      this.presence = { ...NO_UPDATES, problems: this.problems };
    }
  }

  #replan(goal: Goal, status: AgentStatus): void {
    const { nodeId, settings, live, manager, kubernetes, scoreCard, bus, clock } = this.#options;
    const lock = goal.state.turn;
    const { installer } = this.#faults;
    const plan = planUpdates({
      ...goal,
      node: status.node,
      packages: this.#locker.installed,
      jobOf: (wanted) => this.#staging.jobOf(wanted),
      files: this.#cache.files,
      boxes: kubernetes()?.status().boxes ?? [],
      obstacle: installer ? messageOf(installer) : (this.#locker.postponement ?? this.#obstacle(status)),
    });
    const restart = planRestart({
      state: goal.state,
      node: status.node,
      pending: manager && live.pending,
      attempt: settings.restartAttempt,
      obstacle: this.#restartLocker.postponement ?? this.#restartObstacle(status),
    });
    this.#plan = plan;
    this.#restartPlan = restart;
    // Stage nothing until the first poll of the installer has ended, because until then it is unknown what is already installed.
    if (installer !== undefined) this.#staging.want(plan.needed, plan.kept);
    // `isUpdating` keeps the vote off the box that holds the lock. This applies to a sole voter, and also to the standby in a two-box site.
    scoreCard.isUpdating =
      lock?.nodeId === nodeId && (status.members.length === 2 || mustMoveVote(status, bus.peers()));
    const canLock = lock === null && [plan, restart].some(isReady);
    this.#readySinceMs = canLock ? Math.min(this.#readySinceMs, clock.nowMs()) : Number.POSITIVE_INFINITY;
    const problems = worstFirst([...plan.problems, ...restart.problems, ...this.#otherProblems(goal)]);
    const digest = this.#fleet && { digest: this.#fleet.etag };
    this.presence = {
      node: status.node.name,
      installed: listPresent(plan.installed),
      files: this.#cache.files,
      isQueued: plan.isQueued || restart.isQueued,
      problems: problems
        .slice(0, PROBLEMS_MAX)
        .map((problem) => ({ ...problem, ...(problem.id === "a-change-has-failed" && digest) })),
    };
    const nodes = [this.presence, ...this.#peers.values()];
    this.report = { ...buildUpdateReport(nodes, goal.state), hasInstaller: installer === null };
    this.problems = listUpdateProblems(nodes, goal.state);
  }

  *#otherProblems({ state, channelExpiresMs }: Goal): Iterable<Problem> {
    const { nodeId, settings, clock } = this.#options;
    const node = settings.name;
    const { channel, installer } = this.#faults;
    if (installer && state.turn?.nodeId === nodeId && state.turn.release.name !== SETTINGS_RELEASE)
      yield changeProblem("an-update-is-stuck", "turn", messageOf(installer), node);
    if (installer && this.#successions.length > 0 && !isTrivetError(installer, "installer-unreachable"))
      yield changeProblem("an-update-is-stuck", "artifact key", messageOf(installer), node);
    const isRefused = isTrivetError(channel, "document-refused", "untrusted");
    const id = isRefused ? "a-document-is-refused" : "head-office-is-unreachable";
    if (channel) yield changeProblem(id, "channel", messageOf(channel), node);
    if (channelExpiresMs === null || clock.wallMs() < channelExpiresMs) return;
    const why = `its newest file was valid until ${new Date(channelExpiresMs).toISOString()}, so updates may be missing`;
    yield changeProblem("the-update-channel-has-expired", "channel", why);
  }

  get #successions(): readonly string[] {
    return this.#fleet?.documents.fleet?.successions?.artifact ?? [];
  }

  /** What the other reachable boxes announce, by node id. */
  get #peers() {
    const { bus, clusterId } = this.#options;
    const peers = peersIn(bus.peers(), clusterId() ?? "");
    return new Map<string, typeof NO_UPDATES>(
      peers.map(({ nodeId, presence }) => {
        const announced = { ...NO_UPDATES, ...fieldsOf(presence.extra?.["update"]) };
        return [nodeId, { ...announced, problems: PROBLEM_LIST.read(announced.problems) }];
      }),
    );
  }

  #obstacle(status: AgentStatus): string | null {
    const { settings, bus, clock } = this.#options;
    return whyOutsideWindow(settings, clock.wallMs()) ?? whyNeeded(status, bus.peers());
  }

  /** A new box ignores the update window, or a site that opens in the morning would have no address until the night. */
  #restartObstacle(status: AgentStatus): string | null {
    const { live, bus } = this.#options;
    return live.isSetUp ? this.#obstacle(status) : whyNeeded(status, bus.peers());
  }

  /** True if this box may take the lock now. The leader goes last, so that leadership has to move only once. */
  #isNext(): boolean {
    const { clock, status } = this.#options;
    if (clock.nowMs() < this.#readySinceMs + CALM_MS) return false;
    return status().raft.role !== "leader" || ![...this.#peers.values()].some(({ isQueued }) => isQueued);
  }

  /** Runs `attempt` once a day, and sooner after a failure. */
  #daily(name: "installer" | "channel", attempt: () => Promise<unknown>): Task {
    const backoff = new Backoff(RETRY_MS, DAY_MS / 24, this.#options.random);
    return this.#options.scope.every(DAY_MS, async () => {
      this.#faults[name] = await attempt().then(
        () => null,
        (error: unknown) => error,
      );
      if (this.#faults[name] !== null) return backoff.nextMs();
      backoff.reset();
      return DAY_MS;
    });
  }

  async #pollInstaller(): Promise<void> {
    const changedMs = await packagesChangedMs();
    const transaction = await this.#locker.askInstaller();
    this.#packagesMs = transaction === null || transaction.step === "end" ? changedMs : null;
  }

  /** Advances the lock protocol if this box holds it, may take it, or cannot reach its holder. An idle box queries neither store nor installer. */
  async #reconcileLock(): Promise<void> {
    const { nodeId, bus, logger } = this.#options;
    const lock = this.#goal?.state.turn;
    if (!(lock ? lock.nodeId === nodeId || !bus.peers().get(lock.nodeId)?.up : this.#isNext())) return;
    // Settings go first, because they take less time.
    const isRestart = lock ? lock.release.name === SETTINGS_RELEASE : isReady(this.#restartPlan);
    await (isRestart ? this.#restartLocker : this.#locker).advance().catch((reason: unknown) => {
      if (isTrivetError(reason, "installer-unreachable")) this.#installerPolls.wake();
      logger.log("debug", "Cannot continue with the update turn yet.", { reason });
    });
  }

  /** Resolves once the cluster can spare this box. Rejects with `timeout`. */
  async #untilSpare(): Promise<void> {
    const { status, bus, scope, clock } = this.#options;
    const endMs = clock.nowMs() + VOTE_MS;
    await retry(scope, TICK_MS, async () => {
      const why = mustMoveVote(status(), bus.peers())
        ? "the standby has not taken over the vote"
        : whyNeeded(status(), bus.peers());
      if (why !== null && clock.nowMs() >= endMs) throw new TrivetError("timeout", why);
      return why === null ? null : AGAIN;
    });
  }

  /** See `UpdateLockerOptions`. The installer would take a restart of the agent for a fault of what root is installing. */
  async #prepareRestart(): Promise<void> {
    await this.#untilSpare();
    const transaction = await this.#locker.askInstaller().catch(() => null);
    if (transaction && transaction.step !== "end")
      throw new Error(`${transaction.manifest.name} is being installed by hand`);
  }

  /** See `UpdateLockerOptions`. Also makes the backup before a new minor version of Kubernetes. */
  async #prepare({ release, drain }: UpdateLock): Promise<void> {
    const { nodeId, kubernetes, database, dataPath } = this.#options;
    const staged = (await this.#staging.isIntact(release)) && this.#staging.jobOf(release)?.staged;
    if (!staged) throw new Error("the file was damaged or deleted");
    await this.#untilSpare();
    if (planMinorUpgrade(staged.manifest, kubernetes()?.status().boxes ?? [], nodeId).needsBackup) {
      // Work in a directory, so that the next attempt can delete whatever a crash has left.
      const path = join(dataPath, BACKUP_FILE);
      const unfinished = join(dataPath, `${BACKUP_FILE}.part`);
      await rm(unfinished, { recursive: true, force: true });
      await mkdir(unfinished);
      await database.backUp(join(unfinished, BACKUP_FILE), BACKUP);
      await rename(join(unfinished, BACKUP_FILE), path);
      await rm(unfinished, { recursive: true });
    }
    if (drain) await kubernetes()?.drain();
  }
}

/** True if only the lock is missing. */
function isReady(plan: RestartPlan | null): boolean {
  return plan?.isQueued === true && plan.candidates.length > 0;
}

/** Resolves with 0 on a system without dpkg. */
async function packagesChangedMs(): Promise<number> {
  return (await stat(DPKG_STATUS).catch(() => null))?.mtimeMs ?? 0;
}
