import { retryConflict } from "../../../core/datastore/objects-service.ts";
import type { Context } from "../../../platform/async/context.ts";
import { AGAIN, retry } from "../../../platform/async/retry.ts";
import { type Clock, pause } from "../../../platform/clock.ts";
import { ignore, messageOf, TrivetError } from "../../../platform/trivet-error.ts";
import type { Takeovers } from "../../failover/lease.ts";
import type { Mark, PodId } from "../../failover/records.ts";
import { PAUSE_IMAGE } from "../box-layout.ts";
import { type KubeClient, type KubeObject, warningEvent } from "./kube-client.ts";

/**
 * Informs Kubernetes that failover has marked a box as out of service. Kubernetes would take minutes to notice by itself.
 *
 * 1. The Node is tainted. Otherwise the scheduler would put the replacements on the same box.
 * 2. The Node is set to not ready. Movable pods that are not exclusive are deleted, so that they get replaced. All other pods are removed
 *    from their Services.
 * 3. Once the box's fence has had time to kill the exclusive pods, they are deleted too, and attached volumes are released.
 *
 * Any of these writes may need an admission webhook whose only pod was on the box, and then fails until that pod has moved. So the writes
 * of steps 2 and 3 do not wait for each other, and `blockNode` can stand in for step 1.
 *
 * Every step is idempotent. The box removes the taints itself once its kubelet is ready again.
 */

export interface Pod extends KubeObject {
  readonly spec: {
    readonly containers: readonly Container[];
    readonly initContainers?: readonly Container[];
    readonly nodeName?: string;
    readonly volumes?: readonly { readonly persistentVolumeClaim?: { readonly claimName: string } }[];
    readonly restartPolicy?: string;
    readonly hostNetwork?: boolean;
    readonly tolerations?: readonly (Partial<Taint> & { readonly tolerationSeconds?: number })[];
  };
  readonly status: {
    readonly phase: string;
    readonly reason?: string;
    readonly podIP?: string;
    readonly conditions?: readonly {
      readonly type: string;
      readonly status: string;
      readonly message?: string;
    }[];
    readonly containerStatuses?: readonly {
      readonly name: string;
      readonly image: string;
      readonly imageID: string;
      readonly restartCount?: number;
      readonly lastState?: { readonly terminated?: { readonly finishedAt: string } };
    }[];
  };
}

interface Container {
  readonly image: string;
  readonly ports?: readonly {
    readonly name?: string;
    readonly protocol: string;
    readonly containerPort: number;
  }[];
}

export interface TaintedNode extends KubeObject {
  readonly spec: { readonly taints?: readonly Taint[]; readonly unschedulable?: boolean };
  readonly status: { readonly volumesAttached?: readonly unknown[] };
}

interface Taint {
  readonly key: string;
  readonly value: string;
  readonly effect: string;
}

export const OUT: Taint = { key: "trivet/out", value: "true", effect: "NoSchedule" };
const OUT_OF_SERVICE: Taint = {
  key: "node.kubernetes.io/out-of-service",
  value: "nodeshutdown",
  effect: "NoExecute",
};
/** See `PodEncryption`. */
export const UNENCRYPTED: Taint = { key: "trivet/unencrypted", value: "true", effect: "NoExecute" };
const EXCLUSIVE = "trivet/exclusive";
/**
 * These controllers replace a pod without waiting for it to end, so their pods are not exclusive by default. Other controllers, such as
 * database operators, may rely on the old pod being gone.
 */
const REPLACING = ["ReplicaSet", "ReplicationController", "Job"];
/** Pods with these owners are tied to one box. A static pod is owned by its Node. */
const PER_NODE = ["DaemonSet", "Node"];
/** A taint that takes longer than this is probably waiting for a webhook. */
const TAINT_MS = 2_000;
const STRATEGIC = "application/strategic-merge-patch+json";

function controllerOf({ metadata }: Pod): string | undefined {
  return metadata.ownerReferences?.find(({ controller }) => controller)?.kind;
}

/** Returns the claims that the pod mounts, each as `namespace/name`. */
export function claimsOf({ metadata, spec }: Pod): readonly string[] {
  return (spec.volumes ?? []).flatMap(({ persistentVolumeClaim: claim }) =>
    claim ? `${metadata.namespace}/${claim.claimName}` : [],
  );
}

/**
 * True if the pod must never run on two boxes at once. The fence kills such a pod when its box has no lease. A pod is also exclusive if one
 * of its volumes may move; see `LocalPath.mayMove`.
 */
export function isExclusive(pod: Pod): boolean {
  const annotation = pod.metadata.annotations?.[EXCLUSIVE];
  const controller = controllerOf(pod);
  if (annotation !== undefined) return annotation !== "false";
  return controller !== undefined && ![...REPLACING, ...PER_NODE].includes(controller);
}

/** True if the pod's controller would recreate it on another box, and the pod does not tolerate the out-of-service taint forever. */
export function isMovable(pod: Pod): boolean {
  const controller = controllerOf(pod);
  // A toleration without a key or effect matches all keys or effects.
  const stays = pod.spec.tolerations?.some(
    ({ key = OUT_OF_SERVICE.key, effect = OUT_OF_SERVICE.effect, tolerationSeconds }) =>
      key === OUT_OF_SERVICE.key && effect === OUT_OF_SERVICE.effect && tolerationSeconds === undefined,
  );
  return controller !== undefined && !PER_NODE.includes(controller) && !stays;
}

/**
 * True if the pod's controller would create a replacement that can wait for the scheduler. If the template sets `nodeName`, the scheduler
 * is bypassed, and the controller creates pods as fast as the kubelet rejects them. The scheduler's own binding leaves no managed field.
 */
export function isReplaceable(pod: Pod): boolean {
  const controller = controllerOf(pod);
  const isPinned = pod.metadata.managedFields?.some(
    ({ fieldsV1 }) => "f:nodeName" in (fieldsV1?.["f:spec"] ?? {}),
  );
  return controller !== undefined && controller !== "Node" && !isPinned;
}

/** True if the Node has Trivet's own taint, which means that its box was marked as out. */
export function isTaintedOut(node: TaintedNode): boolean {
  return hasTaint(node, OUT);
}

export function hasTaint({ spec }: TaintedNode, taint: Taint): boolean {
  return spec.taints?.some(({ key }) => key === taint.key) === true;
}

/** Replaces Trivet's taints with `ours`. Rejects with `conflict` if the Node has changed since it was read. */
export function setTaints(
  client: KubeClient,
  { metadata, spec }: TaintedNode,
  ours: readonly Taint[],
): Promise<void> {
  const ourKeys = [OUT.key, OUT_OF_SERVICE.key, UNENCRYPTED.key];
  const others = (spec.taints ?? []).filter(({ key }) => !ourKeys.includes(key));
  return client.patch(`/api/v1/nodes/${metadata.name}`, {
    metadata: { resourceVersion: metadata.resourceVersion },
    spec: { taints: [...others, ...ours] },
  });
}

/** The context for moving the pods off one box. Functions that take it pass on the errors of `KubeClient` and `Takeovers`. */
interface Move extends Context {
  readonly nodeId: string;
  /** The name of the box's Node. */
  readonly name: string;
  readonly mark: Mark;
  readonly takeovers: Takeovers;
  readonly client: KubeClient;
  /** See `LocalPath.mayMove`. */
  readonly mayMove: (claim: string) => boolean;
}

/**
 * Resolves with the box's Node, or with null if there is nothing to move. It confirms that the box is still out, since this agent may be cut
 * off and have a stale view. With an external etcd, the API server would still accept this agent's writes.
 */
async function findNodeIfOut({ nodeId, name, mark, takeovers, client }: Move): Promise<TaintedNode | null> {
  return (await takeovers.isOut(nodeId, mark.id)) ? client.get(`/api/v1/nodes/${name}`) : null;
}

/** Performs step 1. */
export function taintNode(move: Move): Promise<void> {
  return retryConflict(async () => {
    const node = await findNodeIfOut(move);
    if (node && !isTaintedOut(node)) await setTaints(move.client, node, [OUT]);
  });
}

/**
 * Keeps the scheduler off a Node that cannot be tainted, without writing to that Node. It puts a pod there that tolerates no other pod
 * beside it. That pod is deleted at once, so it stays `Terminating` until the box returns, and the kubelet then removes it without a start.
 */
export async function blockNode(move: Move): Promise<void> {
  const { name, mark, client, clock } = move;
  await pause(clock, TAINT_MS, client.signal);
  const node = await findNodeIfOut(move);
  if (node === null || isTaintedOut(node)) return;
  const metadata = { namespace: "kube-system", name: `trivet-out-${name}-${mark.id}` };
  const anyPod = { topologyKey: "kubernetes.io/hostname", labelSelector: {}, namespaceSelector: {} };
  const spec = {
    nodeName: name,
    containers: [{ name: "pause", image: PAUSE_IMAGE }],
    affinity: { podAntiAffinity: { requiredDuringSchedulingIgnoredDuringExecution: [anyPod] } },
  };
  try {
    await client.create({ apiVersion: "v1", kind: "Pod", metadata, spec });
    await client.delete(pathOf(metadata));
  } catch (error) {
    // The webhook covers this pod too, so only its own replacement can help. A pod that is deleted gracefully keeps its room on the Node,
    // so that each attempt makes the Node less attractive to the scheduler.
    const pods = (await listPods(client, name)).filter((pod) => goesAtOnce(pod, move) && isReplaceable(pod));
    const running = pods.filter(({ metadata }) => !metadata.deletionTimestamp);
    await deletePods(client, running.map(idOf), { isGraceful: true });
    throw error;
  }
}

function goesAtOnce(pod: Pod, { mayMove }: Move): boolean {
  return isMovable(pod) && !isExclusive(pod) && !claimsOf(pod).some(mayMove);
}

/** Performs step 2, which does not wait for the fence. If a write fails, the others are still made and reported. */
export async function beginMove(move: Move): Promise<void> {
  const { nodeId, name, mark, takeovers, client } = move;
  const node = await findNodeIfOut(move);
  if (node === null) return;
  const pods = await listPods(client, name);
  const staying = pods.filter((pod) => !goesAtOnce(pod, move));
  const moved: PodId[] = [];
  const results = await Promise.allSettled([
    setReady(move, `/api/v1/nodes/${name}`, "Unknown"),
    ...pods
      .filter((pod) => !staying.includes(pod))
      .map(idOf)
      .map((pod) => deletePods(client, [pod]).then(() => moved.push(pod))),
    ...staying.map((pod) => setReady(move, pathOf(idOf(pod)), "False")),
  ]);
  const failure = results.find((result) => result.status === "rejected");
  // Retries would repeat this list, so only the last attempt reports it.
  const waiting = failure ? [] : staying.filter(isMovable).map(idOf);
  await takeovers.note(nodeId, mark.id, { moved, waiting });
  await writeEvent(move, { kind: "Node", name, uid: node.metadata.uid }, "BoxOut", explain(move));
  await reportMove(move, moved, waiting);
  if (failure) throw failure.reason;
}

/** Performs step 3, after the wait for the fence: deletes the remaining movable pods and releases attached volumes. */
export async function finishMove(move: Move): Promise<void> {
  const { nodeId, name, takeovers, client } = move;
  // Read the Node first. If the box comes back after this read, it updates its Node, and `setTaints` below then fails with a conflict.
  const node = await client.get<TaintedNode>(`/api/v1/nodes/${name}`);
  const listMovable = async () => (await listPods(client, name)).filter(isMovable).map(idOf);
  const taken = await takeovers.take(nodeId, listMovable);
  if (taken === null) return;
  await deletePods(client, taken);
  await reportMove(move, taken, []);
  // Add `OUT_OF_SERVICE` only if there are volumes to release. The taint evicts new pods at once, so a pod that is pinned to this Node
  // would be recreated endlessly.
  if (node?.status.volumesAttached?.length) await setTaints(client, node, [OUT, OUT_OF_SERVICE]);
}

function explain({ name, mark }: Move): string {
  return `${name} is out of service: ${mark.reason}.`;
}

/** Sets the Ready condition of the Node or pod at `path`. If the kubelet is still alive, it will overwrite this value. */
async function setReady(move: Move, path: string, status: string): Promise<void> {
  const lastTransitionTime = new Date(move.clock.wallMs()).toISOString();
  const ready = { type: "Ready", status, reason: "BoxOut", message: explain(move), lastTransitionTime };
  await move.client
    .request("PATCH", `${path}/status`, { status: { conditions: [ready] } }, STRATEGIC)
    .catch(ignore("not-found"));
}

/** Reports the move in the log and as Kubernetes events. */
async function reportMove(move: Move, moved: readonly PodId[], waiting: readonly PodId[]): Promise<void> {
  if (moved.length + waiting.length > 0)
    move.logger.log("info", "Moving pods to other boxes.", {
      from: move.name,
      reason: move.mark.reason,
      moved: moved.map(formatPodName).join(" "),
      waitingForFence: waiting.map(formatPodName).join(" "),
    });
  const write = (pod: PodId, reason: string, fate: string): Promise<void> =>
    writeEvent(move, { kind: "Pod", ...pod }, reason, `${explain(move)} This pod ${fate}.`);
  for (const pod of moved) await write(pod, "Evicted", "was deleted so that it can be replaced");
  for (const pod of waiting) await write(pod, "WaitingForFence", "will be replaced once the box is fenced");
}

async function writeEvent(
  { client, mark, clock, logger }: Move,
  object: Pick<KubeObject["metadata"], keyof PodId> & { readonly kind: string },
  reason: string,
  message: string,
): Promise<void> {
  const event = warningEvent(object, { id: `${mark.id}`, reason, message, wallMs: clock.wallMs() });
  // Only log a failure, so that it cannot block the move. For example, a namespace that is being deleted accepts no events.
  await client.create(event).catch((error: unknown) => {
    logger.log("warn", "Cannot write a Kubernetes event.", { message, reason: error });
  });
}

/** Deletes the pods, by force unless `isGraceful` is set. A conflict is ignored, since it means that a new pod has taken the name. */
export async function deletePods(
  client: KubeClient,
  pods: readonly PodId[],
  { isGraceful = false } = {},
): Promise<void> {
  const grace = isGraceful ? {} : { gracePeriodSeconds: 0 };
  const deleting = pods.map((pod) =>
    client
      .request("DELETE", pathOf(pod), { ...grace, preconditions: { uid: pod.uid } })
      .catch(ignore("not-found", "conflict")),
  );
  await Promise.all(deleting);
}

export function formatPodName({ namespace, name }: PodId): string {
  return `${namespace}/${name}`;
}

export function idOf({ metadata: { namespace = "default", name, uid } }: Pod): PodId {
  return { namespace, name, uid };
}

function pathOf({ namespace, name }: Omit<PodId, "uid">): string {
  return `/api/v1/namespaces/${namespace}/pods/${name}`;
}

const DRAIN_MS = 300_000;
const RETRY_MS = 1_000;

const ACTIVE = "status.phase!=Succeeded,status.phase!=Failed";

/** A field selector for the pods of a Node that have not ended. */
export function activePodsSelector(node: string): string {
  return `spec.nodeName=${node},${ACTIVE}`;
}

/** Resolves with the pods that have not ended, on all Nodes and on none. */
export function listActivePods(client: KubeClient): Promise<readonly Pod[]> {
  return client.list(`/api/v1/pods?fieldSelector=${encodeURIComponent(ACTIVE)}`);
}

async function listPods(client: KubeClient, node: string): Promise<readonly Pod[]> {
  const path = `/api/v1/pods?fieldSelector=${encodeURIComponent(activePodsSelector(node))}`;
  return client.list(path);
}

/**
 * Evicts a Node's pods within their disruption budgets, like `kubectl drain --ignore-daemonsets --force --delete-emptydir-data`. Waits for
 * the Node to be cordoned first, and resolves once the pods have ended. Rejects with `not-drained` after five minutes, or with an error
 * from `KubeClient`.
 */
export async function drain(client: KubeClient, node: string, clock: Clock): Promise<void> {
  const endMs = clock.nowMs() + DRAIN_MS;
  const again = (step: string): typeof AGAIN => {
    if (clock.nowMs() >= endMs) throw new TrivetError("not-drained", `timed out ${step}`);
    return AGAIN;
  };
  await retry({ clock, signal: client.signal }, RETRY_MS, async () => {
    const found = await client.get<TaintedNode>(`/api/v1/nodes/${node}`);
    if (!found?.spec.unschedulable) return again("cordoning the Kubernetes node");
    const reasons: string[] = [];
    for (const { metadata } of await listPods(client, node)) {
      if (metadata.ownerReferences?.some(({ kind }) => kind === "DaemonSet")) continue;
      const refusal = metadata.deletionTimestamp ? null : await evict(client, metadata);
      reasons.push(`${metadata.namespace}/${metadata.name} (${refusal ?? "still terminating"})`);
    }
    return reasons.length === 0 ? null : again(`evicting ${reasons.join(", ")}`);
  });
}

/** Requests a pod's eviction. Resolves with null if it was accepted, or else with the reason for the failure. */
function evict(client: KubeClient, { namespace, name }: KubeObject["metadata"]): Promise<string | null> {
  const eviction = { apiVersion: "policy/v1", kind: "Eviction", metadata: { namespace, name } };
  return client
    .request("POST", `/api/v1/namespaces/${namespace}/pods/${name}/eviction`, eviction)
    .catch(ignore("not-found"))
    .then(() => null, messageOf);
}
