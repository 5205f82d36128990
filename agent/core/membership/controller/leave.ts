import { AGAIN, retry } from "../../../platform/async/retry.ts";
import type { Clock } from "../../../platform/clock.ts";
import { bool } from "../../../platform/encoding/codec.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import type { Peer } from "../../bus/mesh/peer-table.ts";
import { retryConflict } from "../../datastore/objects-service.ts";
import { HA_VOTERS } from "../../placement/plan/choose-members.ts";
import { neverVotes, parseScoreNote, type ScoreNote } from "../../placement/score-note.ts";
import type { AgentStatus } from "../../status/agent-status.ts";
import { matchNodes } from "../find-node.ts";
import { type MemberRequester, sendToLeader } from "../leader-requests.ts";
import { peersIn } from "../presence.ts";
import type { ClusterNode, ClusterNodes } from "./cluster-nodes.ts";
import type { ClusterPlanner } from "./cluster-planner.ts";

/**
 * A node leaves its cluster permanently in three steps:
 * 1. It sends `cluster/leave`. The leader marks it as leaving, and the planner moves its roles to other nodes.
 * 2. It repeats the request until the leader responds that the cluster no longer relies on it.
 * 3. It erases its keys and exits.
 *
 * If the node is interrupted, it stays marked as leaving. It can then repeat the request to finish, or join again to clear the mark.
 */
export const LEAVE = "cluster/leave";

const RETRY_MS = 500;

interface LeaverOptions extends MemberRequester {
  /** This node's planner, which is used while this node is the leader. */
  readonly planner: ClusterPlanner;
  /** False if this member has stopped while it was waiting to leave. */
  readonly isPresent: () => boolean;
  readonly clock: Clock;
}

/**
 * Repeats the leave request until the cluster no longer relies on this node. Rejects with `last-node` if the node cannot leave, and with
 * `no-cluster` if it is no longer a member. Also rejects when the signal aborts.
 */
export function untilReleased(options: LeaverOptions): Promise<void> {
  return retry(options, RETRY_MS, async () => {
    if (!options.isPresent())
      throw new TrivetError("no-cluster", "This node's membership changed while it was leaving. Try again.");
    return (await (options.leadership.isLeader ? releaseHere : requestLeave)(options)) ? undefined : AGAIN;
  });
}

/** Handles this node's own leave request while it is the leader. The node remains the leader until another node takes over. */
async function releaseHere({ planner, nodeId }: LeaverOptions): Promise<boolean> {
  try {
    return await planner.release(nodeId);
  } catch (error) {
    if (!isTrivetError(error) || error.code === "last-node") throw error;
    return false;
  }
}

async function requestLeave(options: LeaverOptions): Promise<boolean> {
  const response = await sendToLeader(options, LEAVE, options.memberId);
  if (response.kind === "refused") {
    const { code, reason } = response;
    if (code === "last-node") throw new TrivetError(code, reason);
    return false;
  }
  return bool.decode(response.body);
}

/** How a node is removed. */
export interface Removal {
  /** The node may still be reachable, and the cluster key changes. */
  readonly isStolen: boolean;
  /** Skips the search for its box. Another machine may have taken the address of a dead one. */
  readonly isForced?: boolean;
  /** Runs once the node has been identified, and before the cluster key changes. */
  readonly prepare?: (() => Promise<void>) | undefined;
}

/** A node that has left or was removed. */
export interface Departure {
  readonly nodeId: string;
  readonly name: string;
  /** See `warnOfDeparture`. */
  readonly warning: string | null;
}

/** Returns a warning for the operator if the cluster has only one voter without the node `nodeId`. Otherwise returns null. */
export function warnOfDeparture(
  nodeId: string,
  { node, cluster, members }: AgentStatus,
  ownNote: ScoreNote,
  peers: ReadonlyMap<string, Peer>,
): string | null {
  const voters = members.filter(({ role }) => role !== "learner");
  // A standby that is ineligible can still be the third voter, but an ineligible spare gets no replica.
  const couldVote = (id: string, note: ScoreNote): boolean =>
    members.some((each) => each.nodeId === id) ? !neverVotes(note) : note.ineligible.length === 0;
  const others = peersIn(peers, cluster.id ?? "").filter((peer) =>
    couldVote(peer.nodeId, parseScoreNote(peer.presence.extra?.["placement"])),
  );
  const remaining = new Set([...voters, ...others].map((each) => each.nodeId));
  if (couldVote(node.id, ownNote)) remaining.add(node.id);
  remaining.delete(nodeId);
  if (remaining.size >= HA_VOTERS) return null;
  return "Fewer than three boxes can vote now, so the cluster continues with one voter, and stops if that box fails. High availability returns with the third box.";
}

/**
 * Removes a permanently lost node, so that the cluster stops waiting for it. `wanted` is its name, its ID or a prefix of its ID. If the
 * node returns, the others ignore it. A replacement may have taken over the name, so a name selects the one such node that is down.
 *
 * Removing a node as stolen also replaces the cluster key. That works while the node is running too, and without its cooperation.
 *
 * Rejects with `unknown-node`, `ambiguous-node` or `node-alive`, and like `ObjectsService`.
 */
export async function removeNode(
  wanted: string,
  cluster: Pick<Removal, "prepare"> & {
    readonly nodes: Pick<ClusterNodes, "list" | "get" | "expel">;
    readonly peers: ReadonlyMap<string, Pick<Peer, "up">>;
    readonly ownNodeId: string;
    /** Makes the cluster ignore the node's messages, and resolves with false if that is impossible. Set only for a stolen node. */
    readonly silence: ((nodeId: string) => Promise<boolean>) | null;
    /** Searches for the node's box by other routes; see `startNodeSearch`. */
    readonly search?: ((nodeId: string) => Promise<string | null>) | undefined;
  },
): Promise<ClusterNode> {
  const { nodes, peers, ownNodeId, silence, search, prepare } = cluster;
  const known = await nodes.list();
  const isRunning = ({ nodeId }: ClusterNode): boolean =>
    nodeId === ownNodeId || peers.get(nodeId)?.up === true;
  const found = matchNodes(wanted, known);
  // A stolen node may well be running, so then each of the matches could be meant.
  const dead = found.filter((each) => silence === null && each.name === wanted && !isRunning(each));
  const [node, ...others] = dead.length > 0 ? dead : found;
  if (node === undefined) throw unknownNode(wanted, known);
  if (others.length > 0) throw ambiguousNode(wanted, found, isRunning);
  if (node.nodeId === ownNodeId) throw nodeAlive(node);
  await prepare?.();
  if (isRunning(node) && (await silence?.(node.nodeId)) !== true) throw nodeAlive(node);
  const sign = await search?.(node.nodeId);
  if (sign) throw boxFound(node, sign);
  // Retry on a conflict. The planner may write the node's record, and the key rotation that `silence` starts writes the key record.
  await retryConflict(async () =>
    nodes.expel((await nodes.get(node.nodeId)) ?? { ...node, revision: 0 }, silence !== null),
  );
  return node;
}

function unknownNode(wanted: string, known: readonly ClusterNode[]): TrivetError {
  return new TrivetError(
    "unknown-node",
    `The cluster has no node named ${JSON.stringify(wanted)}. Known nodes: ${known.map(describe).join(", ") || "none"}.`,
  );
}

function ambiguousNode(
  wanted: string,
  found: readonly ClusterNode[],
  isRunning: (node: ClusterNode) => boolean,
): TrivetError {
  const states = found.map((node) => `${describe(node)} is ${isRunning(node) ? "running" : "unreachable"}`);
  return new TrivetError(
    "ambiguous-node",
    `${JSON.stringify(wanted)} matches several nodes: ${states.join(", ")}. Nothing was changed. Pass the id of the one to remove.`,
  );
}

function nodeAlive(node: ClusterNode): TrivetError {
  return new TrivetError(
    "node-alive",
    `${describe(node)} is running. Run \`trivet node leave\` on it instead. If it is compromised, add --stolen.`,
  );
}

function boxFound(node: ClusterNode, sign: string): TrivetError {
  return new TrivetError(
    "node-alive",
    `${describe(node)} may only be cut off: ${sign}. Nothing was changed, because its pods would go on writing to its volumes. Repair its network, or switch it off, and try again. If you are sure that it is off, add --force.`,
  );
}

function describe({ name, nodeId }: ClusterNode): string {
  return name === "" ? nodeId : `${name} (${nodeId.slice(0, 8)})`;
}
