import { type ClusterNode, dayOf } from "./cluster-nodes.ts";

/** A non-voting node that is offline for this long is removed from the cluster. It can join again if it returns. */
const FORGOTTEN_DAYS = 7;

export interface UpkeepInput {
  readonly nodes: readonly ClusterNode[];
  /** The nodes in the Raft configuration. They have a replica or are about to get one. */
  readonly holders: ReadonlySet<string>;
  /** The holders that are voters or are becoming voters. */
  readonly voters: ReadonlySet<string>;
  /** True once this leader has waited long enough for nodes to return from a site-wide outage. Their replicas are worth keeping. */
  readonly isSettled: boolean;
  readonly isHere: (nodeId: string) => boolean;
  /** True if the node's presence shows it as up. `isHere` can still be true for a node that has just died. */
  readonly isPresent: (nodeId: string) => boolean;
  /** Returns the node's announced name, or an empty string if it is unknown. */
  readonly nameOf: (nodeId: string) => string;
  readonly wallMs: number;
}

type Upkeep =
  | { readonly kind: "add"; readonly nodes: readonly Pick<ClusterNode, "nodeId" | "name" | "seenDay">[] }
  | { readonly kind: "change"; readonly node: ClusterNode; readonly change: Partial<ClusterNode> }
  /** `expel` also revokes the node's access. */
  | { readonly kind: "remove" | "expel"; readonly node: ClusterNode; readonly why: string };

/** Returns the next change that brings the node records up to date, or null. Pure. */
export function nextUpkeep({
  nodes,
  holders,
  voters,
  isSettled,
  isHere,
  isPresent,
  nameOf,
  wallMs,
}: UpkeepInput): Upkeep | null {
  const today = dayOf(wallMs);
  const known = new Set(nodes.map(({ nodeId }) => nodeId));
  // Founders never send a join request, so they are recorded here. So is a live node with a replica whose record was removed.
  const isLiving = (nodeId: string): boolean => isHere(nodeId) && isPresent(nodeId);
  const missing = [...holders].filter(
    (nodeId) => !known.has(nodeId) && (known.size === 0 || isLiving(nodeId)),
  );
  if (missing.length > 0) {
    return {
      kind: "add",
      nodes: missing.map((nodeId) => ({ nodeId, name: nameOf(nodeId), seenDay: today })),
    };
  }
  for (const node of nodes) {
    const isSpare = !holders.has(node.nodeId);
    if (node.isLeaving && isSpare && !isHere(node.nodeId))
      return { kind: "expel", node, why: "the node left the cluster" };
    const days = today - node.seenDay;
    // A running cluster removes a node on the due day. Any later, all nodes were off or a clock was changed, so restart the count.
    const isMisdated = days < 0 || days > FORGOTTEN_DAYS + 1;
    if (isHere(node.nodeId) || isMisdated) {
      const name = nameOf(node.nodeId) || node.name;
      if (node.seenDay !== today || node.name !== name)
        return { kind: "change", node, change: { name, seenDay: today } };
    } else if ((isSpare || (isSettled && !voters.has(node.nodeId))) && days > FORGOTTEN_DAYS) {
      return { kind: "remove", node, why: `the node was offline for ${days} days` };
    }
  }
  return null;
}
