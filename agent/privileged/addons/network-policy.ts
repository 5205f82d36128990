import { messageOf } from "../../platform/trivet-error.ts";
import { KubeMirror } from "../../services/kubernetes/node/kube-client.ts";
import { replaceTable } from "../kubernetes-host/network-tools.ts";
import { POLICY_TABLE } from "../kubernetes-host/pod-network.ts";
import type { StartAddon } from "./addon.ts";
import {
  buildAllowChains,
  buildIsolation,
  type Cluster,
  ENTRIES_MAX,
  toPod,
  toPolicy,
} from "./policy-rules.ts";

/**
 * Enforces NetworkPolicies with one nft table per box. Each box filters what its own pods send and receive.
 *
 * A policy isolates the pods that it selects, and allows some of their traffic. The isolation is always installed. What a policy allows is
 * left out if it is too large, or if nft rejects it. So such a policy fails closed, and only for its own pods.
 */

/** How often the table is rewritten, in case another program has flushed the firewall. */
const REPAIR_MS = 60_000;
/** A namespace's share of the table, as nft text. The time to load a table grows faster than its size, and delays every new pod. */
const NAMESPACE_BYTES_MAX = 256 * 1024;

/** The nft chains for what one policy allows. */
interface Allowance {
  readonly id: string;
  readonly chains: readonly string[];
}

export const startNetworkPolicy: StartAddon = (context) => {
  const policies = new KubeMirror({
    ...context,
    path: "/apis/networking.k8s.io/v1/networkpolicies",
    // A page of huge policies would exceed this program's memory limit before `toPolicy` could shrink them.
    pageSize: 1,
    read: toPolicy,
  });
  const namespaces = new KubeMirror({
    ...context,
    path: "/api/v1/namespaces",
    read: (namespace) => namespace,
  });
  const pods = new KubeMirror({
    ...context,
    path: "/api/v1/pods",
    fieldSelector: "status.phase!=Succeeded,status.phase!=Failed",
    read: toPod,
  });
  let isWorking = false;
  let rejected: readonly string[] = [];
  /** The policies that the table was last built from. The mirror replaces a policy's object when it changes. */
  let installed: Cluster["policies"] = [];
  return () => {
    if (!policies.isKnown || !namespaces.isKnown || !pods.isKnown) return { isWorking };
    const local = pods.all.filter(({ node }) => node === context.name);
    const cluster = { policies: policies.all, namespaces: namespaces.all, pods: pods.all, local };
    const isolation = buildIsolation(cluster, context.ranges, context.subnet);
    const { allowances, oversized } = buildAllowances(cluster);
    const update = async (): Promise<void> => {
      try {
        rejected = await install(isolation, allowances);
        installed = cluster.policies;
      } catch (error) {
        // The old table stays. If no policy is new, the pods may have changed, which concerns all policies.
        const missing = cluster.policies.filter((policy) => !installed.includes(policy));
        rejected = describeUnenforced(missing.length > 0 ? missing : cluster.policies, error);
        throw error;
      }
    };
    const state = context.reconciler.ensure(
      "update the firewall",
      [isolation, allowances],
      update,
      REPAIR_MS,
    );
    if (state !== "running") isWorking = state === "done";
    return { isWorking, problems: [...rejected, ...oversized] };
  };
};

/** Returns the allowances that fit, and a message for each other policy. Small policies go first, so a large one cannot displace them. */
function buildAllowances(cluster: Cluster) {
  const allowances: Allowance[] = [];
  const oversized: string[] = [];
  const usedBytes = new Map<string, number>();
  const policies = cluster.policies.toSorted((a, b) => a.entries - b.entries || (a.id < b.id ? -1 : 1));
  for (const policy of policies) {
    const { id, namespace, entries } = policy;
    const chains = buildAllowChains(policy, `policy_${allowances.length}`, cluster);
    const bytes = chains.reduce((sum, { length }) => sum + length, usedBytes.get(namespace) ?? 0);
    if (entries > ENTRIES_MAX)
      oversized.push(
        describeFailure(id, `It has more than ${ENTRIES_MAX} rules, peers, exceptions and ports`),
      );
    else if (bytes > NAMESPACE_BYTES_MAX)
      oversized.push(describeFailure(id, "The policies of its namespace need too many firewall rules"));
    else if (chains.length > 0) {
      allowances.push({ id, chains });
      usedBytes.set(namespace, bytes);
    }
  }
  return { allowances, oversized };
}

/** Replaces the table, and resolves with a message for each allowance that nft rejects. Rejects if even `isolation` alone fails. */
async function install(
  isolation: readonly string[],
  allowances: readonly Allowance[],
): Promise<readonly string[]> {
  const load = (some: readonly Allowance[], isDryRun: boolean): Promise<void> =>
    replaceTable(POLICY_TABLE, [...isolation, ...some.flatMap(({ chains }) => chains)], { isDryRun });
  const accepted: Allowance[] = [];
  const rejected: string[] = [];
  const bisect = async (some: readonly Allowance[]): Promise<void> => {
    try {
      await load([...accepted, ...some], true);
      accepted.push(...some);
    } catch (error) {
      if (some.length > 1) {
        const half = Math.floor(some.length / 2);
        await bisect(some.slice(0, half));
        await bisect(some.slice(half));
      } else rejected.push(...some.map(({ id }) => describeFailure(id, firstLineOf(error))));
    }
  };
  await load(allowances, false).catch(async () => {
    // If nft does not work at all, no policy is to blame.
    await load([], true);
    await bisect(allowances);
    await load(accepted, false);
  });
  return rejected;
}

function describeFailure(id: string, reason: string): string {
  return `Cannot install the NetworkPolicy ${id}, so it isolates its pods and allows nothing. ${reason}. Simplify or delete the policy.`;
}

function describeUnenforced([first, ...more]: Cluster["policies"], error: unknown): readonly string[] {
  if (first === undefined) return [];
  const subject = more.length > 0 ? `${first.id} and ${more.length} more are` : `${first.id} is`;
  return [`The NetworkPolicy ${subject} not enforced, because ${firstLineOf(error)}`];
}

function firstLineOf(error: unknown): string {
  return messageOf(error).replace(/\n.*/s, "");
}
