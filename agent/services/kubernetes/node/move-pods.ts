import { retryConflict } from "../../../core/datastore/objects-service.ts";
import type { Context } from "../../../platform/async/context.ts";
import { AGAIN, retry } from "../../../platform/async/retry.ts";
import type { Clock } from "../../../platform/clock.ts";
import { messageOf, TrivetError } from "../../../platform/trivet-error.ts";
import type { Takeovers } from "../../failover/lease.ts";
import type { Mark, PodId } from "../../failover/records.ts";
import { ignore, type KubeClient, type KubeObject, warningEvent } from "./kube-client.ts";

/**
 * Informs Kubernetes that failover has marked a box as out of service. Kubernetes would take minutes to notice by itself.
 *
 * - Immediately, the Node is tainted and set to not ready. Movable pods that are not exclusive are deleted, so that they get replaced.
 *   All other pods are removed from their Services.
 * - Once the box's fence has had time to kill the exclusive pods, they are deleted too, and attached volumes are released.
 *
 * Every step is idempotent. The box removes the taints itself once its kubelet is ready again.
 */

export interface Pod extends KubeObject {
  readonly spec: {
    readonly containers: readonly Container[];
    readonly initContainers?: readonly Container[];
    readonly nodeName?: string;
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

const OUT: Taint = { key: "trivet/out", value: "true", effect: "NoSchedule" };
const OUT_OF_SERVICE: Taint = {
  key: "node.kubernetes.io/out-of-service",
  value: "nodeshutdown",
  effect: "NoExecute",
};
const EXCLUSIVE = "trivet/exclusive";
/**
 * These controllers replace a pod without waiting for it to end, so their pods are not exclusive by default. Other controllers, such as
 * database operators, may rely on the old pod being gone.
 */
const REPLACING = ["ReplicaSet", "ReplicationController", "Job"];
/** Pods with these owners are tied to one box. A static pod is owned by its Node. */
const PER_NODE = ["DaemonSet", "Node"];
const STRATEGIC = "application/strategic-merge-patch+json";

function controllerOf({ metadata }: Pod): string | undefined {
  return metadata.ownerReferences?.find(({ controller }) => controller)?.kind;
}

/** True if the pod must never run on two boxes at once. The fence kills such a pod when its box has no lease. */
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
export function isTaintedOut({ spec }: TaintedNode): boolean {
  return spec.taints?.some(({ key }) => key === OUT.key) === true;
}

/** Replaces Trivet's taints with `ours`. Rejects with `conflict` if the Node has changed since it was read. */
export function setTaints(
  client: KubeClient,
  { metadata, spec }: TaintedNode,
  ours: readonly Taint[],
): Promise<void> {
  const others = (spec.taints ?? []).filter(({ key }) => key !== OUT.key && key !== OUT_OF_SERVICE.key);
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
}

/** Performs the first part of a move, which does not wait for the fence: taints the Node and deletes the non-exclusive movable pods. */
export async function beginMove(move: Move): Promise<void> {
  const { nodeId, name, mark, takeovers, client } = move;
  // Confirm that the box is still out, since this agent may be cut off and have a stale view. With an external etcd, the API server would
  // still accept this agent's writes.
  if (!(await takeovers.isOut(nodeId, mark.id))) return;
  const node = await retryConflict(async () => {
    const found = await client.get<TaintedNode>(`/api/v1/nodes/${name}`);
    if (found && !isTaintedOut(found)) await setTaints(client, found, [OUT]);
    return found;
  });
  if (node === null) return;
  await setReady(move, `/api/v1/nodes/${name}`, "Unknown");
  const pods = await listPods(client, name);
  const goesNow = (pod: Pod): boolean => isMovable(pod) && !isExclusive(pod);
  const [moved, staying] = [pods.filter(goesNow).map(idOf), pods.filter((pod) => !goesNow(pod))];
  await Promise.all([
    deletePods(client, moved),
    ...staying.map((pod) => setReady(move, pathOf(idOf(pod)), "False")),
  ]);
  const waiting = staying.filter(isMovable).map(idOf);
  await takeovers.note(nodeId, mark.id, { moved, waiting });
  await writeEvent(move, { kind: "Node", name, uid: node.metadata.uid }, "BoxOut", explain(move));
  await reportMove(move, moved, waiting);
}

/** Performs the second part of a move, after the wait for the fence: deletes the remaining movable pods and releases attached volumes. */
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
  for (const pod of moved) await write(pod, "Moved", "was deleted so that it can be replaced");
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

function pathOf({ namespace, name }: PodId): string {
  return `/api/v1/namespaces/${namespace}/pods/${name}`;
}

const DRAIN_MS = 300_000;
const RETRY_MS = 1_000;

/** A field selector for the pods of a Node that have not ended. */
export function activePodsSelector(node: string): string {
  return `spec.nodeName=${node},status.phase!=Succeeded,status.phase!=Failed`;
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
