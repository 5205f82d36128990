import { TrivetError } from "../../platform/trivet-error.ts";

export interface NamedNode {
  readonly nodeId: string;
  readonly name: string;
}

/** The shortest ID prefix that selects a node. A shorter one could match by accident. */
const PREFIX_MIN = 4;

/** Returns the nodes that have `wanted` as their name or ID. If none has, returns those whose ID begins with it. */
export function matchNodes<Node extends NamedNode>(wanted: string, nodes: readonly Node[]): readonly Node[] {
  const exact = nodes.filter(({ nodeId, name }) => nodeId === wanted || name === wanted);
  if (exact.length > 0 || wanted.length < PREFIX_MIN) return exact;
  return nodes.filter(({ nodeId }) => nodeId.startsWith(wanted));
}

/** Returns the one of the `reachable` nodes that `wanted` selects; see `matchNodes`. Throws `unknown-node` or `ambiguous-node`. */
export function findReachable<Node extends NamedNode>(wanted: string, reachable: readonly Node[]): Node {
  const found = matchNodes(wanted, reachable);
  const [node] = found;
  if (node === undefined) {
    const names = reachable.map(({ name }) => name).sort();
    throw new TrivetError(
      "unknown-node",
      `No box named ${wanted} is reachable. These are: ${names.join(", ")}.`,
    );
  }
  if (found.length === 1) return node;
  const ids = found.map(({ nodeId }) => nodeId.slice(0, 8)).join(", ");
  throw new TrivetError("ambiguous-node", `Several boxes are named ${wanted}. Use one of their ids: ${ids}.`);
}
