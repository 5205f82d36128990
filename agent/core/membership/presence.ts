import { list, nullable, object, text, where, withDefault } from "../../platform/encoding/codec.ts";
import { FORMAT } from "../../platform/encoding/format.ts";
import type { Peer } from "../bus/mesh/peer-table.ts";
import type { PresenceBody } from "../bus/presence.ts";
import type { ReplicaHolder } from "../datastore/client/remote-datastore.ts";
import { parseScoreNote, type ScoreNote } from "../placement/score-note.ts";
import type { Leader } from "../replica/member/leadership.ts";
import { isMemberId, nodeIdOf } from "../replica/member-id.ts";
import { SQL_MEMORY_BYTES } from "../replica/proposal.ts";
import type { ReplicaFault } from "../replica/snapshot-request.ts";
import type { KeyReport } from "../security/keys/cluster-keys.ts";
import type { AgentStatus, MemberStatus } from "../status/agent-status.ts";
import { announcedProblems, mayStandIn } from "../status/node-problems.ts";
import type { Problem } from "../status/problems.ts";
import type { Baseline } from "../store/data/types.ts";
import type { OpenCluster } from "./cluster-merge.ts";
import type { FoundingIntent } from "./founders.ts";
import { announcedLeaders } from "./leader-requests.ts";
import { isAmong, type Members, type PresentMembers } from "./member-sets.ts";

interface PresenceExtras {
  readonly placement: ScoreNote | null;
  readonly cluster: OpenCluster | null;
  /** True if the node belongs to a cluster, but its member is not running. */
  readonly isAbsent?: boolean;
  readonly keys: KeyReport | null;
  /** The IDs of the removed nodes that still know a valid key, oldest first. */
  readonly banned?: readonly string[];
  readonly founding?: FoundingIntent | null;
  readonly baseline?: Baseline | null;
  /** See `Services.presence`. */
  readonly services?: Readonly<Record<string, object>>;
}

/** The number of banned nodes that a presence lists. */
const BANNED_MAX = 16;

/** True if a node announces that `nodeId` was removed. The others ignore a removed node, so it cannot ask them. */
export function isBanned(peers: Iterable<Peer>, nodeId: string): boolean {
  return [...peers].some(({ presence }) => [presence?.extra?.["banned"]].flat().includes(nodeId));
}

/** The `FORMAT` that the node has announced; 0 if it has announced none. */
export function announcedFormat(presence: PresenceBody | null | undefined): number {
  return Number(presence?.extra?.["format"]) || 0;
}

/**
 * Returns the free disk space and SQL memory that the other replicas announce, or infinity for a missing value. Writes must fit within
 * these values, since every replica must be able to apply every entry. Nodes that are down are ignored, because they may never return.
 */
export function announcedResources(peers: Iterable<Peer>, clusterId: string | null) {
  return [...peers].flatMap(({ up, presence }) => {
    if (!up || presence?.clusterId !== clusterId || presence.role === "spare") return [];
    const { placement, sqlMemoryBytes } = presence.extra ?? {};
    const freeBytes = parseScoreNote(placement).freeBytes ?? Number.POSITIVE_INFINITY;
    return {
      name: presence.name,
      freeBytes,
      memoryBytes: Number(sqlMemoryBytes) || Number.POSITIVE_INFINITY,
    };
  });
}

/** Builds the presence that this node announces. */
export function buildPresence(
  { version, node, cluster: { id: clusterId }, raft, members }: AgentStatus,
  nodeProblems: readonly Problem[],
  announced: PresenceExtras = { placement: null, cluster: null, keys: null },
): PresenceBody {
  const problems = [...new Set(nodeProblems.map(({ id }) => id))];
  const { placement, cluster, isAbsent = false, keys, banned = [], founding, baseline, services } = announced;
  const silent = members.filter(({ replication }) => replication?.isSilent).map(({ memberId }) => memberId);
  const slow = members.flatMap(({ memberId, replication }) =>
    replication?.slow ? [[memberId, replication.slow]] : [],
  );
  const extra = {
    ...services,
    format: FORMAT,
    sqlMemoryBytes: SQL_MEMORY_BYTES,
    ...(node.https && { https: node.https }),
    ...(node.etcd && { etcd: node.etcd }),
    ...(problems.length > 0 && { problems }),
    ...(silent.length > 0 && { silent }),
    ...(slow.length > 0 && { slow: Object.fromEntries(slow) }),
    ...(placement && { placement }),
    ...(cluster && { cluster }),
    ...(keys && { keys }),
    ...(banned.length > 0 && { banned: banned.slice(-BANNED_MAX) }),
    ...(founding && { founding }),
    ...(baseline && { baseline }),
    // Spares learn the configuration only from this field; see `announcedMembers`.
    ...(raft.role === "leader" && { members: memberIdsOf(members) }),
  };
  return {
    name: node.name,
    version,
    // A stopped member must not announce its ID, or it would count as reachable.
    memberId: isAbsent ? null : node.memberId,
    clusterId,
    api: node.api,
    broker: node.broker,
    role:
      raft.role === "spare"
        ? "spare"
        : roleOf(members.find(({ memberId }) => memberId === node.memberId)?.role),
    raft: {
      term: raft.term,
      // A spare announces no leader, because it only learns the leader from other nodes. Two spares could echo a stale leader forever.
      leader: raft.role === "spare" ? null : (raft.leader?.nodeId ?? null),
    },
    extra,
  };
}

function memberIdsOf(members: readonly MemberStatus[]): Members {
  const idsOf = (...wanted: readonly MemberStatus["role"][]): readonly string[] =>
    members.filter(({ role }) => wanted.includes(role)).map(({ memberId }) => memberId);
  return { voters: idsOf("voter", "incoming"), learners: idsOf("learner") };
}

/** A node that is in the cluster but not in its Raft configuration is a spare. */
function roleOf(role: MemberStatus["role"] | undefined): string {
  if (role === undefined) return "spare";
  return role === "learner" ? "standby" : "voter";
}

/** The other nodes, by node ID. A node without a replica knows its cluster only from their presence. */
type Peers = ReadonlyMap<string, Peer>;
type AnnouncedPeer = Peer & { readonly presence: PresenceBody };

/** Returns the other nodes of the cluster that are up. */
export function peersIn(peers: Peers, clusterId: string): readonly AnnouncedPeer[] {
  return [...peers.values()].filter((peer) => isUpIn(peer, clusterId));
}

/** Returns the announced leader, or null if there is none or it is unreachable. */
export function reachableLeader(peers: Peers, clusterId: string): Leader | null {
  const [newest] = announcedLeaders(peers, clusterId);
  const peer = newest && peers.get(newest.leader);
  if (newest === undefined || !isUpIn(peer, clusterId)) return null;
  const { memberId } = peer.presence;
  if (memberId === null || !isMemberId(memberId) || nodeIdOf(memberId) !== newest.leader) return null;
  return { member: memberId, term: newest.term };
}

/** The configuration that the leader announces in its presence. */
export interface AnnouncedMembers extends PresentMembers {
  readonly leader: string;
  readonly term: number;
}

/** Returns the configuration that a reachable leader announces, or null if there is none. */
export function announcedMembers(peers: Peers, clusterId: string): AnnouncedMembers | null {
  const leader = reachableLeader(peers, clusterId);
  const announced = leader && membersAnnouncedBy(peers.get(nodeIdOf(leader.member)));
  return announced && { leader: leader.member, term: leader.term, ...announced };
}

/** Returns the announced configuration with the highest term, even if the leader that announced it is down. Null if there is none. */
export function lastAnnouncedMembers(peers: Peers, clusterId: string): PresentMembers | null {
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

/** Returns the other nodes that have a replica, in ID order. The list starts after `nodeId` and wraps around, to spread the load. */
export function replicaHolders(peers: Peers, clusterId: string, nodeId: string): readonly ReplicaHolder[] {
  const holders = peersIn(peers, clusterId).filter(({ presence }) =>
    ["voter", "standby"].includes(presence.role),
  );
  const sortKeyOf = (peer: Peer): string => `${peer.nodeId > nodeId ? 0 : 1}${peer.nodeId}`;
  return holders
    .sort((one, other) => (sortKeyOf(one) < sortKeyOf(other) ? -1 : 1))
    .map((peer) => ({
      nodeId: peer.nodeId,
      isSound: peer.presence.raft.leader != null && mayStandIn(announcedProblems(peer)),
    }));
}

function isUpIn(peer: Peer | undefined, clusterId: string): peer is AnnouncedPeer {
  return peer?.up === true && peer.presence?.clusterId === clusterId;
}

/**
 * True if the member is listed in its own copy of the configuration. A member without a leader must also be listed in the announced
 * configuration (`heard`), if there is one. That second check is needed because a member that was removed while offline is never notified.
 */
export function isMember(
  replica: PresentMembers & { readonly memberId: string; readonly leader: string | null },
  heard: () => AnnouncedMembers | null,
): boolean {
  const { memberId, leader } = replica;
  if (!isAmong(memberId, replica)) return false;
  const announced = leader === null ? heard() : null;
  return announced === null || isAmong(memberId, announced);
}

/** Decides where this node's reads go. If the local replica is faulty and no other node has a sound one, reads stay "here" and fail. */
export function routeReads(state: {
  readonly isMember: boolean;
  readonly replicaFault: ReplicaFault | null;
  /** True if another node has a sound replica. */
  readonly othersHaveReplica: boolean;
}): "here" | "elsewhere" | "nowhere" {
  const { isMember, replicaFault, othersHaveReplica } = state;
  if (isMember && (replicaFault === null || !othersHaveReplica)) return "here";
  return othersHaveReplica ? "elsewhere" : "nowhere";
}
