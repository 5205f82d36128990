import type { Peer } from "../../bus/mesh/peer-table.ts";
import { type Clock, pause } from "../../platform/clock.ts";
import { bool } from "../../platform/codec.ts";
import type { ErrorCode } from "../../platform/errors.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import type { Leadership } from "../../replica/member/leadership.ts";
import { retryConflict } from "../../replica/objects-service.ts";
import type { Transport } from "../../replica/ports.ts";
import { type AskedLeader, type Asker, askLeaders, readAsked } from "../ask-leaders.ts";
import type { ClusterNode, ClusterNodes } from "./cluster-nodes.ts";
import { type ClusterPlanner, plannerOf } from "./cluster-planner.ts";

/**
 * How a node leaves its cluster for good:
 *
 *     node                                     leader
 *     cluster/leave
 *       [cluster, member id, term]         ->  notes that the node is leaving: the planner gives what it has to others
 *                                          <-  whether nothing relies on the node any more; if not, it asks again
 *     puts its data by, and ends
 *
 * Whoever is cut off in between is still a member that is leaving, and asks again; or joins again, and is none that leaves.
 */
const LEAVE = "cluster/leave";

const RETRY_MS = 500;

interface LeaveTarget extends AskedLeader {
  /** Resolves with true once nothing in the cluster relies on the node any more. Rejects if nobody could take over what it has. */
  readonly release: (nodeId: string) => Promise<boolean>;
}

/** Answers nodes that want to leave. Returns what ends that. */
export function answerLeavers(bus: Pick<Transport, "handle">, target: LeaveTarget): () => void {
  return bus.handle(LEAVE, async (from, body) => {
    readAsked(from, body, target);
    return bool.encode(await target.release(from));
  });
}

interface LeaverOptions extends Asker {
  readonly memberId: string;
  readonly leadership: Pick<Leadership, "isLeader">;
  /** Of this node, for the time that it leads. */
  readonly planner: ClusterPlanner | null;
  /** False once this member is none any more, for another reason. */
  readonly isPresent: () => boolean;
  readonly clock: Clock;
}

/**
 * Resolves once the cluster does without this node. Rejects with `last-node` or `members-fixed` if it cannot, with `no-cluster` if the node
 * is none of its members any more, and when aborted; else goes on asking.
 */
export async function untilReleased(options: LeaverOptions): Promise<void> {
  const { leadership, clock, signal, isPresent } = options;
  while (!(await (leadership.isLeader ? releaseHere(options) : askToLeave(options)))) {
    await pause(clock, RETRY_MS, signal);
    if (!isPresent())
      throw new TrivetError("no-cluster", "This node's membership changed while it was leaving. Try again.");
  }
}

/** The leader lets itself go, and leads until others have taken over. */
async function releaseHere({ planner, nodeId }: LeaverOptions): Promise<boolean> {
  try {
    return await plannerOf(planner).release(nodeId);
  } catch (error) {
    if (!isTrivetError(error) || isFinal(error.code)) throw error;
    return false;
  }
}

async function askToLeave(options: LeaverOptions): Promise<boolean> {
  const answer = await askLeaders(options, LEAVE, options.memberId);
  if (answer.kind === "refused") {
    const { code, reason } = answer;
    if (code !== null && isFinal(code)) throw new TrivetError(code, reason);
    return false;
  }
  return bool.decode(answer.body);
}

/** True if the leader will never let this node go. Every other refusal may pass. */
function isFinal(code: ErrorCode): boolean {
  return code === "last-node" || code === "members-fixed";
}

/** Fewer digits of an id name a node only by accident. */
const PREFIX_MIN = 4;

/**
 * Takes a node that is gone for good out of the cluster: nobody waits for it any more. `wanted`: its name, its id, or the beginning of that.
 * Should it come back, it joins as a new one; where the cluster has a key, it has to be given the new one.
 *
 * One that is there is removed only by force, which it cannot resist where the cluster has a key: it may be in wrong hands.
 *
 * Rejects with `unknown-node`, `ambiguous-node` or `node-alive`, and as `ObjectsService` does.
 */
export async function removeNode(
  wanted: string,
  cluster: {
    readonly nodes: Pick<ClusterNodes, "list" | "get" | "expel">;
    readonly peers: ReadonlyMap<string, Pick<Peer, "up">>;
    readonly ownNodeId: string;
    /** Resolves with true once nobody hears the node, with false if that cannot be; null: no force. */
    readonly silence: ((nodeId: string) => Promise<boolean>) | null;
  },
): Promise<ClusterNode> {
  const { nodes, peers, ownNodeId, silence } = cluster;
  const known = await nodes.list();
  const found = known.filter(({ nodeId, name }) => nodeId === wanted || name === wanted);
  const isPrefix = found.length === 0 && wanted.length >= PREFIX_MIN;
  if (isPrefix) found.push(...known.filter(({ nodeId }) => nodeId.startsWith(wanted)));
  const [node] = found;
  if (node === undefined) throw unknownNode(wanted, known);
  if (found.length > 1) throw ambiguousNode(wanted, found);
  const isOwn = node.nodeId === ownNodeId;
  const isThere = isOwn || peers.get(node.nodeId)?.up === true;
  if (isThere && (isOwn || (await silence?.(node.nodeId)) !== true)) throw nodeAlive(node);
  // The key is being replaced already if it was silenced, and the planner looks after the same records.
  await retryConflict(async () => nodes.expel((await nodes.get(node.nodeId)) ?? { ...node, revision: 0 }));
  return node;
}

function unknownNode(wanted: string, known: readonly ClusterNode[]): TrivetError {
  return new TrivetError(
    "unknown-node",
    `The cluster has no node named ${JSON.stringify(wanted)}. Known nodes: ${known.map(describe).join(", ") || "none"}.`,
  );
}

function ambiguousNode(wanted: string, found: readonly ClusterNode[]): TrivetError {
  return new TrivetError(
    "ambiguous-node",
    `${JSON.stringify(wanted)} is ambiguous: it matches ${found.map(describe).join(" and ")}. Use a longer id prefix.`,
  );
}

function nodeAlive(node: ClusterNode): TrivetError {
  return new TrivetError(
    "node-alive",
    `${describe(node)} is running and would rejoin immediately. Run \`trivet leave\` on it instead. If it is compromised, add --force (requires a cluster key).`,
  );
}

function describe({ name, nodeId }: ClusterNode): string {
  return name === "" ? nodeId : `${name} (${nodeId.slice(0, 8)})`;
}
