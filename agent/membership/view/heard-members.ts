import type { Bus } from "../../bus/bus.ts";
import type { Peer } from "../../bus/mesh/peer-table.ts";
import { list, nullable, object, text, where, withDefault } from "../../platform/codec.ts";
import type { CopyHolder } from "../../replica/client/copy-client.ts";
import type { Leader } from "../../replica/member/leadership.ts";
import { isMemberId, nodeIdOf } from "../../replica/member-id.ts";
import type { ReplicaFault } from "../../replica/snapshot-request.ts";
import { leadersOf } from "../ask-leaders.ts";
import { isAmong, type Members, type PresentMembers } from "../member-sets.ts";
import { mayStandIn, troubleCodesOf } from "./trouble.ts";

/** What a node knows of its cluster from the presence of the others: all that it knows, if it holds no data. */

type Peers = ReturnType<Bus["peers"]>;

/** Null if nobody is known to lead, or whoever does is not in sight. */
export function heardLeader(peers: Peers, clusterId: string): Leader | null {
  const [newest] = leadersOf(peers, clusterId);
  const peer = newest && peers.get(newest.leader);
  if (newest === undefined || !isOf(peer, clusterId)) return null;
  const { memberId } = peer.presence;
  if (!isMemberId(memberId) || nodeIdOf(memberId) !== newest.leader) return null;
  return { member: memberId, term: newest.term };
}

/** With its presence, the leader tells who the members are. */
export interface HeardMembers extends PresentMembers {
  readonly leader: string;
  readonly term: number;
}

/** Null if no leader tells. */
export function heardMembers(peers: Peers, clusterId: string): HeardMembers | null {
  const leader = heardLeader(peers, clusterId);
  const told = leader && membersToldBy(peers.get(nodeIdOf(leader.member)));
  return told && { leader: leader.member, term: leader.term, ...told };
}

/** What the newest leader has said of them that this node has heard, be it gone or not; null if none has. */
export function lastHeardMembers(peers: Peers, clusterId: string): PresentMembers | null {
  const tellers = [...peers.values()]
    .filter(({ presence }) => presence?.clusterId === clusterId)
    .sort((one, other) => (other.presence?.raft.term ?? 0) - (one.presence?.raft.term ?? 0));
  for (const peer of tellers) {
    const told = membersToldBy(peer);
    if (told !== null) return told;
  }
  return null;
}

const memberIds = list(where(text, "a member ID", isMemberId));
const MEMBERS = withDefault(nullable(object<Members>({ voters: memberIds, learners: memberIds })), null);

function membersToldBy(peer: Peer | undefined): PresentMembers | null {
  const members = MEMBERS.read(peer?.presence?.extra?.["members"]);
  return members && { outgoing: [], ...members };
}

/** The other nodes that have a copy of the data; first those whose id follows `nodeId`, so that each node has another order. */
export function copyHolders(peers: Peers, clusterId: string, nodeId: string): readonly CopyHolder[] {
  const holders = [...peers.values()].filter(
    (peer) => isOf(peer, clusterId) && ["voter", "standby"].includes(peer.presence.role),
  );
  const rankOf = (peer: Peer): string => `${peer.nodeId > nodeId ? 0 : 1}${peer.nodeId}`;
  return holders
    .sort((one, other) => (rankOf(one) < rankOf(other) ? -1 : 1))
    .map((peer) => ({
      nodeId: peer.nodeId,
      isSound: peer.presence?.raft.leader != null && mayStandIn(troubleCodesOf(peer)),
    }));
}

function isOf(
  peer: Peer | undefined,
  clusterId: string,
): peer is Peer & { readonly presence: NonNullable<Peer["presence"]> } {
  return peer?.up === true && peer.presence?.clusterId === clusterId;
}

/**
 * True if it belongs to the configuration. `replica` tells what its own log says: that may be old where no leader feeds it, since nobody
 * tells a member that was away that it has left.
 */
export function isMember(
  replica: PresentMembers & { readonly memberId: string; readonly leader: string | null },
  heard: () => HeardMembers | null,
): boolean {
  const { memberId, leader } = replica;
  if (!isAmong(memberId, replica)) return false;
  const told = leader === null ? heard() : null;
  return told === null || isAmong(memberId, told);
}

/** Where reads that come to this node are answered. A member that nobody can stand in for refuses them itself. */
export function placeOfReads(state: {
  readonly isMember: boolean;
  readonly copyFault: ReplicaFault | null;
  /** Another node has a sound copy. */
  readonly othersHaveCopy: boolean;
}): "here" | "elsewhere" | "nowhere" {
  const { isMember, copyFault, othersHaveCopy } = state;
  if (isMember && (copyFault === null || !othersHaveCopy)) return "here";
  return othersHaveCopy ? "elsewhere" : "nowhere";
}
