import { struct, text, uint } from "../../platform/encoding/codec.ts";
import type { ErrorCode } from "../../platform/errors.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import type { Bus } from "../bus/bus.ts";
import type { Peer } from "../bus/mesh/peer-table.ts";
import type { Leadership } from "../replica/member/leadership.ts";
import { isMemberId, nodeIdOf } from "../replica/member-id.ts";
import type { Transport } from "../replica/ports.ts";
import { notLeader } from "../replica/sql-errors.ts";

const REQUEST_TIMEOUT_MS = 10_000;
const REQUEST = struct({ clusterId: text, memberId: text, term: uint });

/** The node that sends a request to the leader of its cluster. */
export interface Requester {
  readonly bus: Pick<Bus, "peers" | "duplicate"> & Pick<Transport, "request">;
  readonly nodeId: string;
  readonly clusterId: string;
  readonly signal: AbortSignal;
}

/** A requester whose member is running, and may itself be the leader. */
export interface MemberRequester extends Requester {
  readonly memberId: string;
  readonly leadership: Pick<Leadership, "isLeader" | "wait">;
}

/** Decides which requests this node accepts: those that name its cluster and a term in which it is the leader. */
export interface LeaderRole {
  readonly clusterId: string;
  readonly leadsIn: (term: number) => boolean;
}

/**
 * Handles requests from `sendToLeader`, and returns a function that removes the handler. A request fails if it is malformed, is for another
 * cluster or term, or names a member on another node.
 */
export function handleAsLeader(
  bus: Pick<Transport, "handle">,
  leader: LeaderRole,
  method: string,
  handler: (from: string, memberId: string) => Promise<Uint8Array>,
): () => void {
  return bus.handle(method, async (from, body) => {
    const { clusterId, memberId, term } = REQUEST.decode(body);
    requireSameCluster(clusterId, leader.clusterId);
    if (!isMemberId(memberId) || nodeIdOf(memberId) !== from)
      throw new TrivetError("failed", "A node cannot send this request on behalf of another node.");
    if (!leader.leadsIn(term)) throw notLeader();
    return handler(from, memberId);
  });
}

export function requireSameCluster(requested: string, own: string | null): void {
  if (requested !== own)
    throw new TrivetError("other-cluster", "This node belongs to a different cluster with the same name.");
}

type LeaderResponse =
  | { readonly kind: "granted"; readonly body: Uint8Array }
  /** `code` is the error code from the last leader that was tried, or null if no request was sent. */
  | { readonly kind: "refused"; readonly reason: string; readonly code: ErrorCode | null };

/** Sends the request to each node that is announced as leader, newest term first, until one grants it. */
export async function sendToLeader(
  options: Requester,
  method: string,
  memberId: string,
): Promise<LeaderResponse> {
  const { bus, nodeId, clusterId, signal } = options;
  // Send nothing while another agent has this identity. The leader cannot distinguish the two, so a clone could evict the original.
  if (bus.duplicate !== null)
    return { kind: "refused", reason: "another agent has this node's identity key", code: null };
  let refusal = { reason: "no leader is reachable", code: null as ErrorCode | null };
  for (const { leader, term } of announcedLeaders(bus.peers(), clusterId)) {
    if (leader === nodeId) continue;
    const body = REQUEST.encode({ clusterId, memberId, term });
    try {
      const response = await bus.request(leader, method, body, { timeoutMs: REQUEST_TIMEOUT_MS, signal });
      return { kind: "granted", body: response };
    } catch (error) {
      if (!isTrivetError(error) || signal.aborted) throw error;
      const reason = `leader ${leader.slice(0, 8)} did not accept the request: ${error.message}`;
      refusal = { reason, code: error.code };
    }
  }
  return { kind: "refused", ...refusal };
}

/** Returns the leaders and terms that the running nodes of the cluster announce, newest term first. Some may be stale. */
export function announcedLeaders(
  peers: ReadonlyMap<string, Peer>,
  clusterId: string,
): readonly { readonly leader: string; readonly term: number }[] {
  const leaders = new Map<number, string>();
  for (const { up, presence } of peers.values()) {
    if (!up || presence?.clusterId !== clusterId) continue;
    const { leader, term } = presence.raft;
    // A term has at most one leader.
    if (leader !== null) leaders.set(term, leader);
  }
  return [...leaders].map(([term, leader]) => ({ leader, term })).sort((one, other) => other.term - one.term);
}

/** Returns the IDs of the clusters that have a leader, according to the presence of running nodes. Normally there is only one. */
export function clustersWithLeader(peers: ReadonlyMap<string, Peer>): readonly string[] {
  const up = [...peers.values()].filter((peer) => peer.up && peer.presence?.raft.leader != null);
  return [...new Set(up.flatMap(({ presence }) => presence?.clusterId ?? []))];
}
