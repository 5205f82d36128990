import { createReadStream } from "node:fs";
import { json } from "node:stream/consumers";
import { isJsonObject, type JsonObject } from "../../platform/encoding/codec.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { OBJECTS_FILE, openArtifact } from "../fleet/artifact.ts";
import { ignore, type KubeClient, type KubeObject, type Manifest } from "../kubernetes/node/kube-client.ts";
import type { Pod } from "../kubernetes/node/move-pods.ts";

/** Marks the objects that workloads may delete. Its value is the name of the workload that has applied the object last. */
const WORKLOAD_LABEL = "trivet.local/workload";
const WITH_PODS = /^\/apis\/apps\/.*\/(?:deployment|statefulset|daemonset)s$/;

/** True for the kinds that other objects depend on. They are applied first, and never deleted. */
export function isFoundation({ kind }: Manifest): boolean {
  return kind === "Namespace" || kind === "CustomResourceDefinition";
}

/** Validates and returns a workload's Kubernetes objects. Throws `workload-failed` if one is malformed or is a Helm hook. */
export function checkObjects(found: readonly unknown[]): readonly Manifest[] {
  return found.map((each, nth) => {
    const { apiVersion, kind, metadata } = Object(each);
    if (![apiVersion, kind, metadata?.name].every((field) => typeof field === "string"))
      throw workloadFailed(`object ${nth + 1} lacks \`apiVersion\`, \`kind\` or \`metadata.name\``);
    if (metadata.annotations?.["helm.sh/hook"])
      throw workloadFailed(`${kind} ${metadata.name} is a Helm hook. Render the chart with --no-hooks`);
    return each as Manifest;
  });
}

/** Passes the content of the file `name` in the artifact at `path` to `use`, and resolves with the result. */
export async function readFile<T>(
  path: string,
  name: string,
  use: (body: AsyncIterable<Uint8Array>) => Promise<T>,
): Promise<T> {
  const source = createReadStream(path);
  try {
    for await (const { file, body } of (await openArtifact(source)).files()) {
      if (file.name === name) return await use(body);
      for await (const _ of body);
    }
    throw workloadFailed(`the artifact has no ${name}`);
  } finally {
    source.destroy();
  }
}

export async function readObjects(path: string): Promise<readonly Manifest[]> {
  return checkObjects((await readFile(path, OBJECTS_FILE, json)) as unknown[]);
}

/** An object with the API path of its collection. */
export interface Placed {
  readonly object: Manifest;
  readonly collection: string;
}

interface ApiResource {
  readonly name: string;
  readonly kind: string;
  readonly namespaced: boolean;
}

/** Looks up each object's collection in the API server, and labels the object. Rejects with `not-found` for an unknown kind. */
export async function place(
  client: KubeClient,
  workload: string,
  objects: readonly Manifest[],
): Promise<readonly Placed[]> {
  const groups = new Map<string, readonly ApiResource[]>();
  const placed: Placed[] = [];
  for (const object of objects) {
    const { apiVersion, kind } = object;
    const { namespace = "default", ...metadata } = object.metadata;
    const base = `/${apiVersion.includes("/") ? "apis" : "api"}/${apiVersion}`;
    const resources =
      groups.get(base) ?? (await client.get<{ resources: ApiResource[] }>(base))?.resources ?? [];
    groups.set(base, resources);
    const resource = resources.find((each) => each.kind === kind && !each.name.includes("/"));
    if (resource === undefined)
      throw new TrivetError("not-found", `Kubernetes has no kind ${kind} in ${apiVersion}`);
    const collection = `${base}/${resource.namespaced ? `namespaces/${namespace}/` : ""}${resource.name}`;
    const present = await client.get<KubeObject>(pathOf({ object, collection }));
    // Do not label an existing object that no workload created, so that a rollback cannot delete it.
    const isOwn = present === null || present.metadata.labels?.[WORKLOAD_LABEL] !== undefined;
    const labels = { ...Object(metadata["labels"]), ...(isOwn && { [WORKLOAD_LABEL]: workload }) };
    const labelled = { ...metadata, ...(resource.namespaced && { namespace }), labels };
    placed.push({ object: { ...object, metadata: labelled }, collection });
  }
  return placed;
}

/**
 * Returns a Secret `trivet-app-NAME` for each fleet app that an object refers to, in that object's namespace. The Secret holds the app's
 * JSON as `config.json`. It also has a key for each top-level string, number and boolean, for use as an environment variable.
 */
export function appSecrets(objects: readonly Manifest[], apps: JsonObject): readonly Manifest[] {
  return Object.entries(apps).flatMap(([app, config]) => {
    const name = `trivet-app-${app}`;
    const users = objects.filter((object) => JSON.stringify(object).includes(`"${name}"`));
    const scalars = Object.entries(isJsonObject(config) ? config : {}).filter(
      ([key, value]) => /^\w[\w.-]*$/.test(key) && typeof value !== "object",
    );
    const texts = [...scalars, ["config.json", JSON.stringify(config)]];
    const data = Object.fromEntries(
      texts.map(([key, value]) => [key, Buffer.from(`${value}`).toString("base64")]),
    );
    const namespaces = new Set(users.map(({ metadata }) => metadata.namespace ?? "default"));
    const secret = { apiVersion: "v1", kind: "Secret", data };
    return [...namespaces].map((namespace) => ({ ...secret, metadata: { name, namespace } }));
  });
}

export function pathOf({ collection, object }: Placed): string {
  return `${collection}/${encodeURIComponent(object.metadata.name)}`;
}

/** Returns the API paths of the objects that may be deleted. Volumes and claims are left out, because deleting them would destroy data. */
export function prunablePaths(placed: readonly Placed[]): readonly string[] {
  return placed.filter(({ object }) => !object.kind.startsWith("PersistentVolume")).map(pathOf);
}

/** Returns the API paths in `paths` whose objects are not in `others`. */
export function pathsWithout(paths: readonly string[], others: readonly string[]): readonly string[] {
  // An object has one path for each version of its API, so compare the paths without the version.
  const identify = (path: string): string => path.replace(/\/v\d\w*\//, "/");
  const excluded = new Set(others.map(identify));
  return paths.filter((path) => !excluded.has(identify(path)));
}

/** Deletes the object at `path`, if a workload has created it. */
export async function deleteIfOwn(client: KubeClient, path: string): Promise<void> {
  if ((await client.get<KubeObject>(path))?.metadata.labels?.[WORKLOAD_LABEL] !== undefined)
    await client.request("DELETE", path, { propagationPolicy: "Background" }).catch(ignore("not-found"));
}

/** Rejects while the pods of a Deployment, StatefulSet or DaemonSet are not ready, and with `workload-failed` if Kubernetes has given up. */
export async function checkReady(client: KubeClient, placed: readonly Placed[]): Promise<void> {
  for (const each of placed.filter(({ collection }) => WITH_PODS.test(collection))) {
    const text = await client.request("GET", pathOf(each));
    const state = rolloutState(text);
    if (state === "running" && each.object.kind === "StatefulSet") await deleteStuckPods(client, text);
    const why = `${each.object.kind} ${each.object.metadata.name}: its new pods are not ready`;
    if (state !== "complete") throw state === "failed" ? workloadFailed(why) : new Error(why);
  }
}

/** Deletes a StatefulSet's outdated pods that are not ready, because its rollout would wait for them forever (kubernetes#67250). */
async function deleteStuckPods(client: KubeClient, statefulSet: string): Promise<void> {
  const { metadata, status: own } = JSON.parse(statefulSet);
  if (own?.observedGeneration !== metadata.generation) return;
  const pods = `/api/v1/namespaces/${metadata.namespace}/pods`;
  const outdated = encodeURIComponent(`controller-revision-hash!=${own.updateRevision}`);
  for (const { metadata: pod, status } of await client.list<Pod>(`${pods}?labelSelector=${outdated}`)) {
    const isReady = status.conditions?.some(({ type, status }) => type === "Ready" && status === "True");
    if (!isReady && pod.ownerReferences?.some(({ uid }) => uid === metadata.uid))
      await client.delete(`${pods}/${pod.name}`);
  }
}

/** Evaluates the JSON of a Deployment, StatefulSet or DaemonSet by the rules of `kubectl rollout status`. */
export function rolloutState(text: string): "complete" | "running" | "failed" {
  const { metadata, spec, status = {} } = JSON.parse(text);
  if (status.observedGeneration !== metadata.generation) return "running";
  const wanted = spec.replicas ?? status.desiredNumberScheduled ?? 0;
  const available = status.availableReplicas ?? status.numberAvailable ?? 0;
  const isManual = spec.updateStrategy?.type === "OnDelete" || spec.updateStrategy?.rollingUpdate?.partition;
  const updated = isManual ? wanted : (status.updatedReplicas ?? status.updatedNumberScheduled ?? 0);
  if (updated >= wanted && available >= wanted && (status.replicas ?? 0) <= wanted) return "complete";
  const reasons = status.conditions?.map(({ reason }: JsonObject) => reason);
  return reasons?.includes("ProgressDeadlineExceeded") ? "failed" : "running";
}

function workloadFailed(why: string): TrivetError {
  return new TrivetError("workload-failed", why);
}
