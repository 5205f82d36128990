import type { Bus } from "../bus/bus.ts";
import type { Peer } from "../bus/mesh/peer-table.ts";
import { struct, text, uint } from "../platform/codec.ts";
import type { ErrorCode } from "../platform/errors.ts";
import { isTrivetError, TrivetError } from "../platform/trivet-error.ts";
import { nodeIdOf } from "../replica/member-id.ts";
import type { Transport } from "../replica/ports.ts";
import { notLeader } from "../replica/sql-errors.ts";

const ASK_TIMEOUT_MS = 10_000;
const REQUEST = struct({ clusterId: text, memberId: text, term: uint });

/** Who asks, and where. */
export interface Asker {
  readonly bus: Pick<Bus, "peers" | "rival"> & Pick<Transport, "request">;
  readonly nodeId: string;
  readonly clusterId: string;
  readonly signal: AbortSignal;
}

/** Who is asked. */
export interface AskedLeader {
  readonly clusterId: string;
  readonly leadsIn: (term: number) => boolean;
}

/** The member id that `askLeaders` has sent for a node of its own. Throws if the question is for another cluster or term, or malformed. */
export function readAsked(from: string, body: Uint8Array, asked: AskedLeader): string {
  const { clusterId, memberId, term } = REQUEST.decode(body);
  if (clusterId !== asked.clusterId)
    throw new TrivetError("other-cluster", "This node belongs to a different cluster with the same name.");
  if (nodeIdOf(memberId) !== from)
    throw new TrivetError("not-this-member", "A node cannot send this request on behalf of another node.");
  if (!asked.leadsIn(term)) throw notLeader();
  return memberId;
}

type LeadersAnswer =
  | { readonly kind: "granted"; readonly body: Uint8Array }
  /** `code`: of the leader that was asked last; null if there was none. */
  | { readonly kind: "refused"; readonly reason: string; readonly code: ErrorCode | null };

/** Sends the request to each node that is announced as leader, newest term first, until one grants it. */
export async function askLeaders(options: Asker, method: string, memberId: string): Promise<LeadersAnswer> {
  const { bus, nodeId, clusterId, signal } = options;
  // The leader would take the two for one node: an old copy of a disk would put out the box that it was made from.
  if (bus.rival !== null)
    return { kind: "refused", reason: "another agent has this node's identity key", code: null };
  let refusal = { reason: "no leader is reachable", code: null as ErrorCode | null };
  for (const { leader, term } of leadersOf(bus.peers(), clusterId)) {
    if (leader === nodeId) continue;
    const body = REQUEST.encode({ clusterId, memberId, term });
    try {
      const answer = await bus.request(leader, method, body, { timeoutMs: ASK_TIMEOUT_MS, signal });
      return { kind: "granted", body: answer };
    } catch (error) {
      if (!isTrivetError(error) || signal.aborted) throw error;
      const reason = `leader ${leader.slice(0, 8)} did not accept the request: ${error.message}`;
      refusal = { reason, code: error.code };
    }
  }
  return { kind: "refused", ...refusal };
}

/** Who leads the cluster in which term, as those say that are up, the newest first; there may be old tales among them. */
export function leadersOf(
  peers: ReadonlyMap<string, Peer>,
  clusterId: string,
): readonly { readonly leader: string; readonly term: number }[] {
  const leaders = new Map<number, string>();
  for (const { up, presence } of peers.values()) {
    if (!up || presence?.clusterId !== clusterId) continue;
    const { leader, term } = presence.raft;
    // A term has one leader.
    if (leader !== null) leaders.set(term, leader);
  }
  return [...leaders].map(([term, leader]) => ({ leader, term })).sort((one, other) => other.term - one.term);
}

/** The clusters that have a leader, as those say that are up; there should be one. */
export function clustersLed(peers: ReadonlyMap<string, Peer>): readonly string[] {
  const up = [...peers.values()].filter((peer) => peer.up && peer.presence?.raft.leader != null);
  return [...new Set(up.flatMap(({ presence }) => presence?.clusterId ?? []))];
}
