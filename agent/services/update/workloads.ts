import { Readable } from "node:stream";
import type { Context } from "../../platform/async/context.ts";
import { AGAIN, retry } from "../../platform/async/retry.ts";
import { Semaphore } from "../../platform/async/semaphore.ts";
import type { JsonObject } from "../../platform/encoding/codec.ts";
import { isTrivetError, messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { OBJECTS_FILE } from "../fleet/artifact.ts";
import { asRemoved, releaseAfter } from "../fleet/artifact-policy.ts";
import { openSealedValues } from "../fleet/document/fleet-document.ts";
import type { SiteFleet } from "../fleet/site/fleet-site.ts";
import { callHost } from "../kubernetes/host-client.ts";
import type { KubeClient, Manifest } from "../kubernetes/node/kube-client.ts";
import type { KubernetesBox } from "../kubernetes/node/kubernetes-box.ts";
import { Reconciler } from "../kubernetes/node/reconciler.ts";
import { changeState, readState, type StateStore, type Workload, withFailure } from "./site-state.ts";
import type { Staged } from "./staging.ts";
import * as objects from "./workload-objects.ts";
import {
  accessSecrets,
  listWorkloadTokens,
  revokeToken,
  type WorkloadAccess,
  withToken,
} from "./workload-tokens.ts";

export interface WorkloadTarget {
  readonly name: string;
  /** `update` tries a new release. `roll back` returns to the last good release. `keep` applies that release again to correct drift. */
  readonly goal: "update" | "roll back" | "keep" | "remove";
  /** Undefined for `remove`, and while the artifact is being fetched. */
  readonly staged: Staged | undefined;
}

interface WorkloadsOptions extends Context {
  readonly nodeId: string;
  readonly objects: StateStore;
  readonly access: WorkloadAccess;
  readonly box: KubernetesBox;
  readonly peers: () => ReadonlyMap<string, Pick<Workloads, "imported">>;
}

/** An update fails if a step takes longer than this. Unpacking large images can take most of an hour on an SD card. */
const STEP_MS = { images: 3_600_000, kinds: 30_000, apply: 600_000 };
const POLL_MS = 1_000;

/** Every box imports the workloads' images. The box that runs Kubernetes' controllers applies their objects, and reapplies them hourly. */
export class Workloads {
  /** The hashes of the artifacts whose images this box has. */
  imported: readonly string[] = [];
  readonly #options: WorkloadsOptions;
  readonly #reconciler: Reconciler;
  /** Workloads may share a Secret, so only one at a time may record, apply or delete an object. */
  readonly #exclusive = new Semaphore(1);
  #artifacts: readonly Staged[] = [];

  constructor(options: WorkloadsOptions) {
    this.#options = options;
    this.#reconciler = new Reconciler(options, () => undefined);
  }

  get problems(): readonly string[] {
    return this.#reconciler.problems;
  }

  /** Starts the work needed to reach `targets`. `apps` is the site's app configuration, which is decrypted with `fleet.enrolment`. */
  reconcile(targets: readonly WorkloadTarget[], apps: JsonObject, fleet: SiteFleet | null): void {
    const [reconciler, client] = [this.#reconciler, this.#options.box.controlling];
    const known = targets.filter(({ goal, staged }) => staged || goal === "remove");
    this.#artifacts = known.flatMap(({ staged }) => staged ?? []);
    const images = this.#artifacts.flatMap(imagesOf).map(({ sha256 }) => sha256);
    if (known.length === targets.length)
      reconciler.ensure("delete old image archives", images, () => callHost("keep-image-archives", images));
    const isImported = (staged: Staged): boolean =>
      reconciler.ensure(`import the images of ${staged.release.name}`, staged.path, () =>
        importImages(staged),
      ) === "done";
    this.imported = this.#artifacts.filter(isImported).map(({ release }) => release.sha256);
    for (const { name, goal, staged } of known) {
      if (client === null) break;
      // Apply a workload again if its token has been revoked, so that it gets a new one.
      const tokens = goal === "keep" && listWorkloadTokens(this.#options.access);
      reconciler.ensure(`apply ${name}`, [goal, staged?.release, fleet?.etag, tokens], async () => {
        if (staged === undefined) return this.#prune(client, name, [], () => null);
        const own = await objects.readObjects(staged.path);
        const all = [
          ...objects.appSecrets(own, fleet ? Object(openSealedValues(apps, fleet.enrolment)) : {}),
          ...own,
        ];
        if (goal === "update") return this.#update(client, staged, all);
        const placed = await this.#apply(client, staged, all, false);
        if (goal === "roll back")
          await this.#within(STEP_MS.apply, staged, () => objects.checkReady(client, placed));
        await this.#prune(client, name, placed, (good) => good);
      });
    }
    reconciler.sweep();
  }

  /** Rolls out a new release. If that fails with `workload-failed`, records the failure, so the last good release becomes the target. */
  async #update(client: KubeClient, staged: Staged, all: readonly Manifest[]): Promise<void> {
    const { nodeId, box, peers, logger } = this.#options;
    const { release, manifest } = staged;
    try {
      await this.#within(STEP_MS.images, staged, async () => {
        const has = (id: string) =>
          (id === nodeId ? this : peers().get(id))?.imported.includes(release.sha256);
        const lacking = box.status().boxes.find((each) => each.isReady && !has(each.nodeId));
        if (lacking) throw new Error(`${lacking.name} has not imported the images`);
      });
      const placed = await this.#apply(client, staged, all, true);
      await this.#within(STEP_MS.apply, staged, () => objects.checkReady(client, placed));
      const { removed } = (await readState(this.#options.objects)).state;
      await this.#prune(client, release.name, placed, (good) => ({
        ...release,
        ...releaseAfter(good ?? removed[release.name], manifest, release.sha256),
      }));
      logger.log("info", "Updated a workload.", { name: release.name, version: release.version });
    } catch (reason) {
      if (!isTrivetError(reason, "workload-failed")) throw reason;
      logger.log("warn", "A workload has failed.", { name: release.name, reason });
      await changeState(this.#options.objects, (state) =>
        withFailure(state, { release, why: reason.message }),
      );
    }
  }

  /**
   * Applies the objects, starting with namespaces and custom resource definitions. An update checks the other objects with a Kubernetes
   * dry run, and applies them only if the API server accepts them all.
   */
  async #apply(client: KubeClient, staged: Staged, own: readonly Manifest[], isUpdate: boolean) {
    const { name } = staged.release;
    const all = [...accessSecrets(own), ...own];
    const place = (some: readonly Manifest[]) =>
      this.#within(STEP_MS.kinds, staged, () => objects.place(client, name, some));
    const apply = (some: readonly objects.Placed[], isDryRun = false) =>
      this.#within(isUpdate ? STEP_MS.apply : 0, staged, async () => {
        for (const each of some) await this.#exclusive.run(() => this.#applyObject(client, each, isDryRun));
      });
    await apply(await place(all.filter(objects.isFoundation)));
    const placed = await place(all.filter((object) => !objects.isFoundation(object)));
    if (isUpdate) await apply(placed, true);
    // Record the objects first, so that they can be pruned even if this box dies now.
    await this.#exclusive.run(() =>
      this.#change(name, (before) => {
        const paths = new Set([...before.objects, ...objects.prunablePaths(placed)]);
        return { ...before, isMixed: before.isMixed || isUpdate, objects: [...paths] };
      }),
    );
    await apply(placed);
    return placed;
  }

  async #applyObject(client: KubeClient, placed: objects.Placed, isDryRun: boolean): Promise<void> {
    const [{ access }, { object, collection }] = [this.#options, placed];
    const complete = isDryRun ? object : await withToken({ client, access }, objects.pathOf(placed), object);
    await client.apply(complete, { collection, isDryRun });
  }

  /** Deletes the recorded objects that are neither in `placed` nor in another workload. Then records the release that `goodOf` returns. */
  #prune(
    client: KubeClient,
    name: string,
    placed: readonly objects.Placed[],
    goodOf: (good: Workload["good"]) => Workload["good"],
  ): Promise<void> {
    return this.#exclusive.run(async () => {
      const { [name]: own, ...others } = (await readState(this.#options.objects)).state.workloads;
      const kept = objects.prunablePaths(placed);
      const used = [...kept, ...Object.values(others).flatMap((workload) => workload.objects)];
      for (const path of objects.pathsWithout(own?.objects ?? [], used)) {
        await revokeToken(this.#options.access, path);
        await objects.deleteIfOwn(client, path);
      }
      await this.#change(name, (before) => {
        const good = goodOf(before.good);
        return good && { good, isMixed: false, objects: kept };
      });
    });
  }

  /** Replaces the workload's record, or deletes it if `change` returns null. */
  #change(name: string, change: (before: Workload) => Workload | null): Promise<void> {
    return changeState(this.#options.objects, (state) => {
      const { [name]: before = { good: null, isMixed: false, objects: [] }, ...others } = state.workloads;
      const after = change(before);
      if (after) return { ...state, workloads: { ...others, [name]: after } };
      const last = before.good && { [name]: asRemoved(before.good) };
      return { ...state, workloads: others, removed: { ...state.removed, ...last } };
    });
  }

  /**
   * Repeats `attempt` until it succeeds. Rejects with `workload-failed` after `timeoutMs`, or at once if Kubernetes rejects an object.
   * Rejects with `failed` if the release is no longer the target, or if the controllers have moved to another box.
   */
  #within<T>(timeoutMs: number, { path }: Staged, attempt: () => Promise<T>): Promise<T> {
    const { scope, clock, box } = this.#options;
    const endMs = clock.nowMs() + timeoutMs;
    return retry(scope, POLL_MS, async () => {
      const isTarget = box.controlling !== null && this.#artifacts.some((each) => each.path === path);
      if (!isTarget) throw new TrivetError("failed", "the target has changed");
      return attempt().catch((error: unknown) => {
        const isFinal = isTrivetError(error, "invalid-object", "workload-failed") || clock.nowMs() >= endMs;
        if (isFinal) throw new TrivetError("workload-failed", messageOf(error));
        return AGAIN;
      });
    });
  }
}

function imagesOf({ manifest }: Staged) {
  return manifest.files.filter(({ name }) => name !== OBJECTS_FILE);
}

async function importImages(staged: Staged): Promise<void> {
  const present = await callHost("keep-image-archives", null);
  for (const { name, sha256 } of imagesOf(staged))
    if (!present.includes(sha256))
      await objects.readFile(staged.path, name, (body) =>
        callHost("store-image-archive", Readable.from(body, { objectMode: false })),
      );
}
