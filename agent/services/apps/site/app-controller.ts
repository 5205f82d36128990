import type { RecordStore } from "../../../core/datastore/json-record.ts";
import { findRestoreMark, type RestoreMark } from "../../../core/datastore/restore-mark.ts";
import type { Context } from "../../../platform/async/context.ts";
import { randomHex } from "../../../platform/random.ts";
import { isTrivetError, messageOf } from "../../../platform/trivet-error.ts";
import { nameUpgradeHooks } from "../../../protocol/apps/hooks.ts";
import type { Manifest } from "../../../protocol/apps/manifest.ts";
import { type RenderOptions, render } from "../../../protocol/apps/placeholders.ts";
import { type Release, type ReleaseId, releaseFailed } from "../../../protocol/apps/release.ts";
import type { KubeClient } from "../../kubernetes/node/kube-client.ts";
import { Reconciler } from "../../kubernetes/node/reconciler.ts";
import { AppObjects, pathsWithout, withHashes } from "./app-objects.ts";
import type { Diagnosis, Revision } from "./app-record.ts";
import { changeState, isSameRevision, needsInstalling, type SiteApp } from "./app-state.ts";
import { type AppAccess, isDenied } from "./app-tokens.ts";
import { diagnose, findCondition } from "./conditions.ts";
import { ErrorRecorder } from "./error-recorder.ts";
import { Installation } from "./installation.ts";
import { pruneRestored } from "./inventory.ts";
import { Watchdog } from "./watchdog.ts";

const CHECK_MS = 10_000;
const INVENTORY_MS = 30_000;
const SALT_BYTES = 16;

export interface AppControllerOptions extends Context {
  readonly objects: RecordStore;
  readonly access: AppAccess;
  /** Returns this box's client while it runs Kubernetes' controllers, and otherwise null. */
  readonly client: () => KubeClient | null;
  /** See `Downloads.releaseOf`. */
  readonly releaseOf: (id: ReleaseId) => Release | undefined;
  /** True once a box is ready, and all that are have the release's images. */
  readonly isImported: (id: ReleaseId) => boolean;
  /** Returns the names of the boxes that run Kubernetes but are not ready. */
  readonly boxesDown: () => readonly string[];
  readonly renderOptions: (app: string) => Omit<RenderOptions, "labels">;
}

/**
 * Installs, watches and removes the site's apps, on the box that runs Kubernetes' controllers. Apps do not wait for each other. The site
 * rolls back by itself only while it installs a revision. After that it reports, and the rollout or a person decides.
 */
export class AppController {
  readonly #options: AppControllerOptions;
  readonly #reconciler: Reconciler;
  #apps: readonly SiteApp[] = [];
  /** Each app's watchdog, and what it was made for. */
  readonly #watchdogs = new Map<string, { readonly input: string; readonly watchdog: Watchdog }>();
  readonly #errorRecorder: ErrorRecorder;
  #disturbance = { boxes: "", atMs: 0 };

  constructor(options: AppControllerOptions) {
    this.#options = options;
    this.#reconciler = new Reconciler(options, () => undefined);
    this.#errorRecorder = new ErrorRecorder(options, () => "a request to Kubernetes keeps failing");
  }

  /** Starts whatever is due. Call it about once a second. */
  reconcile(apps: readonly SiteApp[]): void {
    const { client, boxesDown, isImported, objects, access, clock } = this.#options;
    this.#apps = apps;
    const boxes = boxesDown().join();
    if (boxes !== this.#disturbance.boxes) this.#disturbance = { boxes, atMs: clock.wallMs() };
    if (client() === null) this.#watchdogs.clear();
    for (const app of client() === null ? [] : apps) {
      const { name, entry, wanted, state } = app;
      if (wanted === null && state.objects.length === 0 && state.good === null) continue;
      const stalled = findCondition(state, "Stalled");
      const input = [entry, wanted, wanted && isImported(wanted.release), stalled?.revision];
      this.#reconciler.ensure(
        `look after ${name}`,
        input,
        () => this.#errorRecorder.watch(app, () => this.#reconcileApp(name)),
        CHECK_MS,
      );
    }
    const admin = client();
    if (admin !== null && apps.length > 0)
      this.#reconciler.ensure(
        "delete the restored objects of earlier releases",
        apps.map(({ state }) => state.objects),
        () => pruneRestored({ admin, objects, access }, apps),
        INVENTORY_MS,
      );
    this.#reconciler.sweep();
  }

  async #reconcileApp(name: string): Promise<void> {
    const { objects, access, client, random } = this.#options;
    const known = this.#apps.find((each) => each.name === name);
    const admin = client();
    if (known === undefined || admin === null) return;
    const mark = await findRestoreMark(objects, known.entry.namespace);
    // The mirrored state may be stale, as after another box has run the controllers.
    let state = await changeState(objects, name, ({ salt, good }) => ({
      salt: salt || randomHex(random, SALT_BYTES),
      // A restore from before the app was installed does not concern it.
      ...(good === null && { restored: mark.revision, unmigrated: null }),
    }));
    const cluster = new AppObjects({ app: name, entry: known.entry, admin, access });
    // The operator may have lowered the app's role.
    for (const path of state.objects.filter((each) => isDenied(each, known.entry))) {
      await cluster.prune(path);
      state = await changeState(objects, name, (now) => ({ objects: pathsWithout(now.objects, [path]) }));
    }
    const app = { ...known, state };
    const { wanted } = app;
    const isNew = wanted !== null && needsInstalling(state, wanted);
    if (isNew && (await this.#install(app, cluster, wanted))) return;
    // A box that has just taken over may still be loading the revision that the previous one has begun to install.
    if (isNew && isSameRevision(state.begun?.revision, wanted)) return;
    if (wanted === null || state.good === null) await this.#remove(app, cluster);
    else if (state.begun !== null) await this.#installation(app, cluster, state.good)?.restore(state);
    else if (mark.revision > state.restored) await this.#migrate(app, cluster, state.good, mark);
    else await this.#watch(app, cluster, admin, state.good);
  }

  /** A hook that fails makes the app unhealthy. There is nothing to roll back to. */
  async #migrate(app: SiteApp, cluster: AppObjects, good: Revision, mark: RestoreMark): Promise<void> {
    const installation = this.#installation(app, cluster, good);
    if (installation === null) return;
    let unmigrated: Diagnosis | null = null;
    try {
      if (mark.runsHooks) await installation.migrate(app.state, mark.revision);
    } catch (error) {
      if (!isTrivetError(error, "release-failed")) throw error;
      unmigrated = diagnose(error, "its upgrade hooks have failed after a restore: ");
    }
    await changeState(this.#options.objects, app.name, () => ({ restored: mark.revision, unmigrated }));
  }

  /** Resolves with true if the revision has become ready or has failed, and with false if it has to wait. */
  #install(app: SiteApp, cluster: AppObjects, revision: Revision): Promise<boolean> {
    const { objects, isImported } = this.#options;
    return this.#errorRecorder.install(app.name, revision, async () => {
      const installation = this.#installation(app, cluster, revision);
      await changeState(objects, app.name, () => ({ clear: ["Waiting"] }));
      if (installation === null || !isImported(revision.release)) return false;
      await installation.install(app.state);
      return true;
    });
  }

  /** Deletes the app's objects. Its namespace and its volumes stay. */
  async #remove({ name, state, wanted }: SiteApp, cluster: AppObjects): Promise<void> {
    for (const path of state.objects) await cluster.prune(path);
    await changeState(this.#options.objects, name, () => ({
      good: null,
      begun: null,
      objects: [],
      volumes: [],
      clear: wanted === null ? ["Unhealthy", "Stalled", "Waiting", "LastFailure"] : ["Unhealthy"],
    }));
  }

  async #watch(app: SiteApp, cluster: AppObjects, admin: KubeClient, good: Revision): Promise<void> {
    const { name, entry, state } = app;
    const { clock, boxesDown } = this.#options;
    const input = JSON.stringify([entry, good, state.readyMs]);
    if (this.#watchdogs.get(name)?.input !== input) {
      const { objects } = this.#render(app, good) ?? {};
      if (objects === undefined) return;
      await changeState(this.#options.objects, name, () => ({ hooks: nameUpgradeHooks(objects) }));
      const disturbedMs = () => this.#disturbance.atMs;
      const watchdog = new Watchdog({ clock, entry, cluster, objects, boxesDown, disturbedMs });
      this.#watchdogs.set(name, { input, watchdog });
      admin.signal.addEventListener("abort", () => this.#watchdogs.delete(name), { once: true });
    }
    const changes = (await this.#watchdogs.get(name)?.watchdog.check(state)) ?? {};
    await changeState(this.#options.objects, name, (now) => (isSameRevision(now.good, good) ? changes : {}));
  }

  /** Returns null until the release has arrived. Throws like `#render`. */
  #installation(app: SiteApp, cluster: AppObjects, revision: Revision): Installation | null {
    const { scope, clock, objects, client, boxesDown } = this.#options;
    const { name, entry, wanted } = app;
    const rendered = this.#render(app, revision);
    return (
      rendered &&
      new Installation({
        scope,
        clock,
        entry,
        cluster,
        revision,
        ...rendered,
        change: (change) => changeState(objects, name, change),
        isWanted: () =>
          client() !== null &&
          this.#apps.some(
            (now) =>
              now.name === name &&
              isSameRevision(now.wanted, wanted) &&
              now.entry.team?.role === entry.team?.role,
          ),
        isBoxDown: () => boxesDown().length > 0,
        isOtherPending: () =>
          this.#apps.some(
            (other) => other.name !== name && other.wanted && needsInstalling(other.state, other.wanted),
          ),
      })
    );
  }

  /** Returns null until the release has arrived. Throws `value-missing` or `release-failed`. */
  #render({ name, state }: SiteApp, { release: id, labels, restart }: Revision) {
    const { releaseOf, renderOptions } = this.#options;
    const release = releaseOf(id);
    if (release === undefined) return null;
    try {
      const objects: readonly Manifest[] = withHashes(
        render(release, { ...renderOptions(name), labels }),
        restart,
        state.salt,
      );
      return { objects, timeoutMs: 1_000 * release.timeoutS };
    } catch (error) {
      // A team may sign objects of any shape and depth.
      throw isTrivetError(error) ? error : releaseFailed("its objects are malformed", messageOf(error));
    }
  }
}
