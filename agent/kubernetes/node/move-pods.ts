import type { Takeovers } from "../../failover/lease.ts";
import type { Mark, PodId } from "../../failover/records.ts";
import { type Clock, pause } from "../../platform/clock.ts";
import type { Logger } from "../../platform/logger.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { retryConflict } from "../../replica/objects-service.ts";
import { ignore, type KubeClient, type KubeObject } from "./kube-client.ts";

/**
 * Informs Kubernetes that a box is out, which it would take minutes to notice by itself.
 *
 * - Immediately, the Node is tainted and set to not ready. Pods that may run twice are deleted and thus replaced, and the others are
 *   removed from their Services.
 * - After the wait for the fence, the exclusive pods are deleted and attached volumes are released.
 *
 * Every step is idempotent. The box removes the taints itself once its kubelet is ready again.
 */

export interface Pod extends KubeObject {
  readonly spec: {
    readonly tolerations?: readonly (Partial<Taint> & { readonly tolerationSeconds?: number })[];
  };
  readonly status: {
    readonly containerStatuses?: readonly { readonly image: string; readonly imageID: string }[];
  };
}

export interface TaintedNode extends KubeObject {
  readonly spec: { readonly taints?: readonly Taint[] };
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
 * These controllers replace a pod without waiting for it to end. Others, such as database operators, may rely on the old pod being gone.
 */
const CAREFREE = ["ReplicaSet", "ReplicationController", "Job"];
/** Their pods belong to one box. A static pod is owned by its Node. */
const ROOTED = ["DaemonSet", "Node"];
const STRATEGIC = "application/strategic-merge-patch+json";

function controllerOf({ metadata }: Pod): string | undefined {
  return metadata.ownerReferences?.find(({ controller }) => controller)?.kind;
}

/** True if the pod must never run twice. The fence kills such a pod when its box has no lease. */
export function isExclusive(pod: Pod): boolean {
  const wish = pod.metadata.annotations?.[EXCLUSIVE];
  const controller = controllerOf(pod);
  if (wish !== undefined) return wish !== "false";
  return controller !== undefined && ![...CAREFREE, ...ROOTED].includes(controller);
}

/** False if deleting the pod would gain nothing, or if it tolerates the out-of-service taint. */
export function isMovable(pod: Pod): boolean {
  const controller = controllerOf(pod);
  // A toleration without a key or effect matches all keys or effects.
  const stays = pod.spec.tolerations?.some(
    ({ key = OUT_OF_SERVICE.key, effect = OUT_OF_SERVICE.effect, tolerationSeconds }) =>
      key === OUT_OF_SERVICE.key && effect === OUT_OF_SERVICE.effect && tolerationSeconds === undefined,
  );
  return controller !== undefined && !ROOTED.includes(controller) && !stays;
}

/** True if the Node has the taint that only this file sets. */
export function isTaintedOut({ spec }: TaintedNode): boolean {
  return spec.taints?.some(({ key }) => key === OUT.key) === true;
}

/** Rejects with `conflict` if the Node has changed since it was read. */
export function untaint(client: KubeClient, node: TaintedNode): Promise<void> {
  return setTaints(client, node, []);
}

function setTaints(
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

interface MoveOptions {
  readonly nodeId: string;
  /** The name of the box's Node. */
  readonly name: string;
  readonly mark: Mark;
  readonly takeovers: Takeovers;
  readonly client: KubeClient;
  readonly clock: Clock;
  readonly logger: Logger;
}

/** The move of one box's pods. Its methods reject as `KubeClient` and `Takeovers` do. */
export class PodMove {
  readonly #options: MoveOptions;
  readonly #why: string;

  constructor(options: MoveOptions) {
    this.#options = options;
    this.#why = `${options.name} is out of service: ${options.mark.reason}.`;
  }

  /** Performs the steps that need not wait for the fence. */
  async begin(): Promise<void> {
    const { nodeId, name, mark, takeovers, client } = this.#options;
    // Confirm the mark, since this agent may be the one that is cut off. With an external etcd, the API servers would not notice.
    if (!(await takeovers.isOut(nodeId, mark.id))) return;
    const node = await retryConflict(async () => {
      const found = await this.#node();
      if (found && !isTaintedOut(found)) await setTaints(client, found, [OUT]);
      return found;
    });
    if (node === null) return;
    await this.#setReady(`/api/v1/nodes/${name}`, "Unknown");
    const pods = await this.#pods();
    const goesNow = (pod: Pod): boolean => isMovable(pod) && !isExclusive(pod);
    const [moved, staying] = [pods.filter(goesNow).map(idOf), pods.filter((pod) => !goesNow(pod))];
    await Promise.all([
      deletePods(client, moved),
      ...staying.map((pod) => this.#setReady(pathOf(idOf(pod)), "False")),
    ]);
    const waiting = staying.filter(isMovable).map(idOf);
    await takeovers.note(nodeId, mark.id, { moved, waiting });
    await this.#event("Node", node.metadata, "BoxOut", this.#why);
    await this.#report(moved, waiting);
  }

  /** Performs the steps that follow the wait for the fence. */
  async finish(): Promise<void> {
    const { nodeId, takeovers, client } = this.#options;
    // Read the Node before the takeover. If the box returns afterwards, it changes its Node, and a late taint then fails.
    const node = await this.#node();
    const taken = await takeovers.take(nodeId, async () => (await this.#pods()).filter(isMovable).map(idOf));
    if (taken === null) return;
    await deletePods(client, taken);
    await this.#report(taken, []);
    // Set this taint only if needed. It evicts new pods immediately, so a pod pinned to this Node would be recreated endlessly.
    if (node?.status.volumesAttached?.length) await setTaints(client, node, [OUT, OUT_OF_SERVICE]);
  }

  #node(): Promise<TaintedNode | null> {
    return this.#options.client.get(`/api/v1/nodes/${this.#options.name}`);
  }

  async #pods(): Promise<readonly Pod[]> {
    const { client, name } = this.#options;
    return JSON.parse(
      await client.ask("GET", `/api/v1/pods?fieldSelector=${encodeURIComponent(podsOf(name))}`),
    ).items;
  }

  /** Sets the Ready condition. A live kubelet will correct it. */
  async #setReady(path: string, status: string): Promise<void> {
    const ready = {
      type: "Ready",
      status,
      reason: "BoxOut",
      message: this.#why,
      lastTransitionTime: this.#time,
    };
    await this.#options.client
      .ask("PATCH", `${path}/status`, { status: { conditions: [ready] } }, STRATEGIC)
      .catch(ignore("not-found"));
  }

  /** Reports the move in the log and as Kubernetes events. */
  async #report(moved: readonly PodId[], waiting: readonly PodId[]): Promise<void> {
    const { name: from, mark, logger } = this.#options;
    const namesOf = (pods: readonly PodId[]): string => pods.map(podNameOf).join(" ");
    if (moved.length + waiting.length > 0)
      logger.log("info", "Moving pods to other boxes.", {
        from,
        reason: mark.reason,
        moved: namesOf(moved),
        waitingForFence: namesOf(waiting),
      });
    for (const pod of moved)
      await this.#event("Pod", pod, "Moved", `${this.#why} This pod was deleted so that it can be replaced.`);
    for (const pod of waiting)
      await this.#event(
        "Pod",
        pod,
        "WaitingForFence",
        `${this.#why} This pod will be replaced once the box is fenced.`,
      );
  }

  #event(
    kind: string,
    { name, namespace, uid }: Pick<KubeObject["metadata"], keyof PodId>,
    reason: string,
    message: string,
  ): Promise<void> {
    const { client, mark } = this.#options;
    return client
      .create({
        ...{ at: `/api/v1/namespaces/${namespace ?? "default"}/events`, apiVersion: "v1", kind: "Event" },
        metadata: { name: `${uid}.${mark.id}.${reason.toLowerCase()}` },
        involvedObject: { apiVersion: "v1", kind, namespace, name, uid },
        ...{ type: "Warning", reason, message, source: { component: "trivet" } },
        ...{ count: 1, firstTimestamp: this.#time, lastTimestamp: this.#time },
      })
      .catch((error: unknown) =>
        // A namespace that is being deleted accepts no events. That must not block the move.
        this.#options.logger.log("warn", "Cannot write a Kubernetes event.", {
          message,
          reason: error,
        }),
      );
  }

  get #time(): string {
    return new Date(this.#options.clock.wallMs()).toISOString();
  }
}

/** Force-deletes the pods. A conflict is ignored, since it means that a new pod has taken the name. */
export async function deletePods(client: KubeClient, pods: readonly PodId[]): Promise<void> {
  const deleting = pods.map((pod) =>
    client
      .ask("DELETE", pathOf(pod), { gracePeriodSeconds: 0, preconditions: { uid: pod.uid } })
      .catch(ignore("not-found", "conflict")),
  );
  await Promise.all(deleting);
}

export function podNameOf({ namespace, name }: PodId): string {
  return `${namespace}/${name}`;
}

function idOf({ metadata: { namespace = "default", name, uid } }: Pod): PodId {
  return { namespace, name, uid };
}

function pathOf({ namespace, name }: PodId): string {
  return `/api/v1/namespaces/${namespace}/pods/${name}`;
}

const DRAIN_MS = 300_000;
const RETRY_MS = 1_000;

/** The pods of a Node that have not ended. */
export function podsOf(node: string): string {
  return `spec.nodeName=${node},status.phase!=Succeeded,status.phase!=Failed`;
}

/**
 * As `kubectl drain --ignore-daemonsets --force --delete-emptydir-data`: evicts the pods of a Node within their disruption budgets, and
 * resolves once they have ended. It begins when the Node is cordoned. Rejects with `not-drained` after five minutes, and as `KubeClient` does.
 */
export async function drain(client: KubeClient, node: string, clock: Clock): Promise<void> {
  const endMs = clock.nowMs() + DRAIN_MS;
  const path = `/api/v1/pods?fieldSelector=${encodeURIComponent(podsOf(node))}`;
  type Node = { readonly spec: { readonly unschedulable?: boolean } };
  while (!(await client.get<Node>(`/api/v1/nodes/${node}`))?.spec.unschedulable) {
    if (clock.nowMs() >= endMs)
      throw new TrivetError("not-drained", "timed out cordoning the Kubernetes node");
    await pause(clock, RETRY_MS, client.signal);
  }
  for (;;) {
    const { items }: { items: readonly KubeObject[] } = JSON.parse(await client.ask("GET", path));
    const pods = items.filter(
      ({ metadata }) => !metadata.ownerReferences?.some(({ kind }) => kind === "DaemonSet"),
    );
    if (pods.length === 0) return;
    const reasons: string[] = [];
    for (const { metadata } of pods) {
      const refusal = metadata.deletionTimestamp ? null : await evict(client, metadata);
      reasons.push(`${metadata.namespace}/${metadata.name} (${refusal ?? "still terminating"})`);
    }
    if (clock.nowMs() >= endMs)
      throw new TrivetError("not-drained", `timed out evicting ${reasons.join(", ")}`);
    await pause(clock, RETRY_MS, client.signal);
  }
}

/** Resolves with null if the eviction was accepted, or else with the reason. */
function evict(client: KubeClient, { namespace, name }: KubeObject["metadata"]): Promise<string | null> {
  const eviction = { apiVersion: "policy/v1", kind: "Eviction", metadata: { namespace, name } };
  return client
    .ask("POST", `/api/v1/namespaces/${namespace}/pods/${name}/eviction`, eviction)
    .catch(ignore("not-found"))
    .then(() => null, messageOf);
}
