import type { Bus } from "../../bus/bus.ts";
import type { Peer } from "../../bus/mesh/peer-table.ts";
import { list, nullable, object, text, where, withDefault } from "../../platform/codec.ts";
import type { ReplicaHolder } from "../../replica/client/remote-datastore.ts";
import type { Leader } from "../../replica/member/leadership.ts";
import { isMemberId, nodeIdOf } from "../../replica/member-id.ts";
import type { ReplicaFault } from "../../replica/snapshot-request.ts";
import { leadersOf } from "../ask-leaders.ts";
import { isAmong, type Members, type PresentMembers } from "../member-sets.ts";
import { mayStandIn, troubleCodesOf } from "./trouble.ts";

/** The presence of the other nodes. For a node without a replica, this is the only source of information about its cluster. */

type Peers = ReturnType<Bus["peers"]>;

/** Returns the announced leader, or null if there is none or it is unreachable. */
export function heardLeader(peers: Peers, clusterId: string): Leader | null {
  const [newest] = leadersOf(peers, clusterId);
  const peer = newest && peers.get(newest.leader);
  if (newest === undefined || !isOf(peer, clusterId)) return null;
  const { memberId } = peer.presence;
  if (!isMemberId(memberId) || nodeIdOf(memberId) !== newest.leader) return null;
  return { member: memberId, term: newest.term };
}

/** The configuration that the leader announces in its presence. */
export interface HeardMembers extends PresentMembers {
  readonly leader: string;
  readonly term: number;
}

/** Returns null if no reachable leader announces a configuration. */
export function heardMembers(peers: Peers, clusterId: string): HeardMembers | null {
  const leader = heardLeader(peers, clusterId);
  const announced = leader && membersAnnouncedBy(peers.get(nodeIdOf(leader.member)));
  return announced && { leader: leader.member, term: leader.term, ...announced };
}

/** Returns the configuration announced with the highest term, even if that leader is down; null if there is none. */
export function lastHeardMembers(peers: Peers, clusterId: string): PresentMembers | null {
  const announcers = [...peers.values()]
    .filter(({ presence }) => presence?.clusterId === clusterId)
    .sort((one, other) => (other.presence?.raft.term ?? 0) - (one.presence?.raft.term ?? 0));
  for (const peer of announcers) {
    const announced = membersAnnouncedBy(peer);
    if (announced !== null) return announced;
  }
  return null;
}

const memberIds = list(where(text, "a member ID", isMemberId));
const MEMBERS = withDefault(nullable(object<Members>({ voters: memberIds, learners: memberIds })), null);

function membersAnnouncedBy(peer: Peer | undefined): PresentMembers | null {
  const members = MEMBERS.read(peer?.presence?.extra?.["members"]);
  return members && { outgoing: [], ...members };
}

/** Returns the other nodes that have a replica. The order starts after `nodeId`, so each node prefers a different holder. */
export function copyHolders(peers: Peers, clusterId: string, nodeId: string): readonly ReplicaHolder[] {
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
 * True if the member is in the configuration. Without a leader, the local log may be stale, because a member that was removed while offline
 * is never notified. The announced configuration is then checked too.
 */
export function isMember(
  replica: PresentMembers & { readonly memberId: string; readonly leader: string | null },
  heard: () => HeardMembers | null,
): boolean {
  const { memberId, leader } = replica;
  if (!isAmong(memberId, replica)) return false;
  const announced = leader === null ? heard() : null;
  return announced === null || isAmong(memberId, announced);
}

/** Decides where this node's reads are served. If no other node has a sound replica, a faulty member rejects them locally. */
export function placeOfReads(state: {
  readonly isMember: boolean;
  readonly replicaFault: ReplicaFault | null;
  /** True if another node has a sound replica. */
  readonly othersHaveCopy: boolean;
}): "here" | "elsewhere" | "nowhere" {
  const { isMember, replicaFault, othersHaveCopy } = state;
  if (isMember && (replicaFault === null || !othersHaveCopy)) return "here";
  return othersHaveCopy ? "elsewhere" : "nowhere";
}
