import { type Clock, pause } from "../../platform/clock.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import { ignore, type KubeClient, type KubeObject } from "./kube-client.ts";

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
