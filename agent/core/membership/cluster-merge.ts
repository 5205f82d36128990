import type { Context } from "../../platform/async/context.ts";
import { bool, nullable, object, uint, withDefault } from "../../platform/encoding/codec.ts";
import { type Random, randomHex } from "../../platform/random.ts";
import type { Peer } from "../bus/mesh/peer-table.ts";
import { nodeIdOf } from "../replica/member-id.ts";

type Peers = ReadonlyMap<string, Peer>;

/** The summary of a cluster that its leader announces in its presence. Only clusters that admit new nodes automatically have one. */
export interface OpenCluster {
  /** True if no client or operator has written anything yet. */
  readonly isBlank: boolean;
  /** The number of nodes in the cluster. */
  readonly size: number;
}

const OPEN_CLUSTER = withDefault(nullable(object<OpenCluster>({ isBlank: bool, size: uint })), null);

/** Returns the clusters that admit new nodes, according to the last presence of their leaders. */
function announcedClusters(peers: Peers) {
  return [...peers.values()].flatMap(({ nodeId, up, presence }) => {
    if (presence?.raft.leader !== nodeId || presence.clusterId === null) return [];
    const cluster = OPEN_CLUSTER.read(presence.extra?.["cluster"]);
    return cluster === null ? [] : { id: presence.clusterId, isLeaderUp: up, ...cluster };
  });
}

function openClustersIn(peers: Peers) {
  return announcedClusters(peers).filter(({ isLeaderUp }) => isLeaderUp);
}

/** True if a leader of this cluster announced that it is blank (no client or operator has written to it). That leader may be down now. */
export function wasBlank(peers: Peers, clusterId: string): boolean {
  return announcedClusters(peers).some(({ id, isBlank }) => id === clusterId && isBlank);
}

/** Returns the number of nodes that the cluster's leader announces, or 0 if no leader is reachable. */
export function announcedSize(peers: Peers, clusterId: string | null): number {
  return openClustersIn(peers).find(({ id }) => id === clusterId)?.size ?? 0;
}

export function isOpenClusterReachable(peers: Peers): boolean {
  return openClustersIn(peers).length > 0;
}

/**
 * True if the cluster has lost its quorum, and the nodes that could found a new cluster outnumber the cluster's missing nodes. The possible
 * founders are the cluster's remaining nodes, including this node, and any new nodes, which cannot join without a quorum.
 */
export function isOutnumbered(
  peers: Peers,
  cluster: {
    readonly id: string;
    readonly memberId: string;
    readonly members: readonly string[];
    readonly couldElect: (members: (memberId: string) => boolean) => boolean;
  },
): boolean {
  const others = [...peers.values()].filter(({ up, presence }) => {
    return up && presence !== null && (presence.clusterId === null || presence.clusterId === cluster.id);
  });
  const isHere = (memberId: string): boolean =>
    memberId === cluster.memberId ||
    (others.some(({ nodeId }) => nodeId === nodeIdOf(memberId)) && !isKnownLost(peers, cluster.id, memberId));
  // A node that is back under a new member ID has lost its data, so it counts as missing. But a blank cluster had no data to lose.
  const hadNothing = wasBlank(peers, cluster.id);
  const isPresent = (id: string): boolean =>
    isHere(id) || (hadNothing && others.some(({ nodeId }) => nodeId === nodeIdOf(id)));
  // Count nodes rather than members, since one node may be listed under two member IDs.
  const away = new Set(cluster.members.filter((id) => !isPresent(id)).map(nodeIdOf));
  return !cluster.couldElect(isHere) && others.length + 1 > away.size;
}

/** True if the member's node announces another member ID or cluster. A node that is offline or still starting may have all its data. */
export function isKnownLost(peers: Peers, clusterId: string, memberId: string): boolean {
  const peer = peers.get(nodeIdOf(memberId));
  if (!peer?.up) return false;
  return isOfAnotherCluster(peer, clusterId) || (peer.presence?.memberId ?? memberId) !== memberId;
}

/** True if every other member's node is up but belongs to no cluster, which means that none of them still has this cluster's data. */
export function isForgotten(
  peers: Peers,
  { memberId, members }: { readonly memberId: string; readonly members: readonly string[] },
): boolean {
  const hasForgotten = (id: string): boolean => {
    const peer = peers.get(nodeIdOf(id));
    return peer?.up === true && peer.presence !== null && peer.presence.clusterId === null;
  };
  return members.length > 0 && members.every((id) => id === memberId || hasForgotten(id));
}

/** Returns the ID of a reachable cluster that was recovered from this one (see `newSuccessorId`), or null. */
export function reachableSuccessor(peers: Peers, clusterId: string): string | null {
  return openClustersIn(peers).find(({ id }) => isSuccessor(id, clusterId))?.id ?? null;
}

/** True if the blank cluster `own` (see `OpenCluster.isBlank`) should dissolve, so that its nodes join another one with the same name. */
export function isOutranked(peers: Peers, own: { readonly id: string; readonly size: number }): boolean {
  // A cluster with data outranks a blank one. Between blank clusters, the larger wins, and the lower ID breaks a tie.
  return openClustersIn(peers).some(
    ({ id, isBlank, size }) =>
      id !== own.id && (!isBlank || (size === own.size ? id < own.id : size > own.size)),
  );
}

/** Returns the ID of the cluster to join after leaving the blank cluster `clusterId`: any other reachable cluster with data, or null. */
export function clusterToFollow(peers: Peers, clusterId: string): string | null {
  return openClustersIn(peers).find(({ id, isBlank }) => id !== clusterId && !isBlank)?.id ?? null;
}

/**
 * A cluster ID consists of parts of 16 hex digits. The first part identifies the cluster. A new cluster has two random parts.
 *
 * `trivet recover` prepends a new part to the ID. This shuts out the nodes that still have the old ID: their messages are ignored, and they
 * join the recovered cluster when they see it. If two halves of a cluster are recovered independently, they never merge, even after further
 * recoveries, because neither ID contains the other's first part.
 */
const PART_BYTES = 8;
const PART_DIGITS = 2 * PART_BYTES;
/** Limits the length of an ID. A node that misses this many recoveries no longer recognizes its cluster. */
const PARTS_MAX = 12;

export function newClusterId(random: Random): string {
  return randomHex(random, PART_BYTES) + randomHex(random, PART_BYTES);
}

/** Returns a new ID for the cluster that replaces `clusterId` after a recovery. */
export function newSuccessorId(clusterId: string, random: Random): string {
  return (randomHex(random, PART_BYTES) + clusterId).slice(0, PARTS_MAX * PART_DIGITS);
}

/** True if `one` descends from `other` through one or more recoveries. */
export function isSuccessor(one: string, other: string): boolean {
  const [own] = partsOf(other);
  const [, ...before] = partsOf(one);
  return own !== undefined && before.includes(own);
}

/** True if joining `other` would take a node out of its cluster `own`. False if `own` is null, equals `other` or descends from `other`. */
export function isOtherThan(own: string | null, other: string): boolean {
  return own !== null && own !== other && !isSuccessor(own, other);
}

function partsOf(clusterId: string): readonly string[] {
  return clusterId.match(new RegExp(`.{${PART_DIGITS}}`, "gs")) ?? [];
}

/** True if the peer is up and belongs to a different cluster with the same name. */
export function isOfAnotherCluster({ up, presence }: Peer, clusterId: string | null): boolean {
  return up && clusterId !== null && presence?.clusterId != null && presence.clusterId !== clusterId;
}

/** The most clusters to track. It bounds memory use if cluster IDs are forged. Real sites have far fewer clusters. */
const CLUSTERS_MAX = 64;
/** How long another cluster must be visible before a warning is logged. This is longer than an automatic merge of two clusters takes. */
const STAY_MS = 15_000;

/**
 * Logs one warning for each other cluster that has the same name and does not go away. `seenMs` maps the ID of each such cluster to the
 * time when it was first seen, or to null once its warning has been logged.
 */
export function warnOfOtherClusters(
  { clock, logger }: Context,
  peers: Peers,
  clusterId: string | null,
  seenMs: Map<string, number | null>,
): void {
  const others = [...peers.values()].filter((peer) => isOfAnotherCluster(peer, clusterId));
  const ids = new Set(others.map(({ presence }) => presence?.clusterId));
  for (const [id, sinceMs] of seenMs) if (sinceMs !== null && !ids.has(id)) seenMs.delete(id);
  for (const { nodeId, presence } of others) {
    const cluster = presence?.clusterId ?? "";
    const sinceMs = seenMs.get(cluster);
    if (sinceMs === undefined && seenMs.size < CLUSTERS_MAX) seenMs.set(cluster, clock.nowMs());
    if (sinceMs == null || clock.nowMs() - sinceMs < STAY_MS) continue;
    seenMs.set(cluster, null);
    const message =
      "Another cluster has the same name. Both can keep running. To merge them, stop the nodes of one and empty their data directories, which loses that cluster's data. A single node can instead rejoin with a token from `trivet token create --join`.";
    logger.log("warn", message, { node: nodeId, cluster });
  }
}
