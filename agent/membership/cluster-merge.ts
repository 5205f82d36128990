import type { Peer } from "../bus/mesh/peer-table.ts";
import { bool, nullable, object, uint, withDefault } from "../platform/codec.ts";
import type { Random } from "../platform/random.ts";
import { nodeIdOf } from "../replica/member-id.ts";

/** What a leader tells of its cluster with its presence, if that takes in new nodes by itself. */
export interface OpenCluster {
  /** No client has written anything yet, and no operator has made anything. */
  readonly isBlank: boolean;
  /** How many nodes belong to it. */
  readonly size: number;
}

const OPEN_CLUSTER = withDefault(nullable(object<OpenCluster>({ isBlank: bool, size: uint })), null);

interface ToldCluster extends OpenCluster {
  readonly id: string;
}

/** Null if the node does not lead, or its cluster takes nobody in. */
function openClusterOf(peer: Peer): ToldCluster | null {
  return peer.up ? lastOpenClusterOf(peer) : null;
}

/** As `openClusterOf`, of a node that may be gone. */
function lastOpenClusterOf({ nodeId, presence }: Peer): ToldCluster | null {
  if (presence?.raft.leader !== nodeId || presence.clusterId === null) return null;
  const cluster = OPEN_CLUSTER.read(presence.extra?.["cluster"]);
  return cluster && { id: presence.clusterId, ...cluster };
}

/** True if the last leader of this cluster that was heard of, be it gone or not, has said that the cluster is blank. */
export function wasBlank(peers: ReadonlyMap<string, Peer>, clusterId: string): boolean {
  return [...peers.values()].some((peer) => {
    const cluster = lastOpenClusterOf(peer);
    return cluster?.id === clusterId && cluster.isBlank;
  });
}

export function isOpenClusterInSight(peers: ReadonlyMap<string, Peer>): boolean {
  return openClustersIn(peers).length > 0;
}

/**
 * True if a cluster has lost its quorum, and more nodes are here that could found another one than members of it are away: newcomers, whom
 * nobody can take in, and what is left of it, this node among them.
 */
export function isOutnumbered(
  peers: ReadonlyMap<string, Peer>,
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
    memberId === cluster.memberId || others.some((peer) => isOrMayBe(peer, memberId));
  // Who came back as another member has lost its vote, and what it held; of a blank cluster, it just gave that up before this node.
  const hadNothing = wasBlank(peers, cluster.id);
  const isPresent = (id: string): boolean =>
    isHere(id) || (hadNothing && others.some(({ nodeId }) => nodeId === nodeIdOf(id)));
  // It may be on the list twice.
  const away = new Set(cluster.members.filter((id) => !isPresent(id)).map(nodeIdOf));
  return !cluster.couldElect(isHere) && others.length + 1 > away.size;
}

/** False where the node is here as another member: the vote of the one before is gone. One that takes no part now does not say which it is. */
function isOrMayBe({ nodeId, presence }: Peer, memberId: string): boolean {
  return nodeId === nodeIdOf(memberId) && (presence?.memberId === memberId || presence?.memberId === "");
}

/** True if nobody is left who could have anything of this cluster: every other member's node is here without it. */
export function isForgotten(
  peers: ReadonlyMap<string, Peer>,
  { memberId, members }: { readonly memberId: string; readonly members: readonly string[] },
): boolean {
  const hasForgotten = (id: string): boolean => {
    const peer = peers.get(nodeIdOf(id));
    return peer?.up === true && peer.presence !== null && peer.presence.clusterId === null;
  };
  return members.length > 0 && members.every((id) => id === memberId || hasForgotten(id));
}

/** The cluster that this one was given up for (see `successorOf`), if it is in sight; each node gives way to it by itself. */
export function successorInSight(peers: ReadonlyMap<string, Peer>, clusterId: string): string | null {
  return openClustersIn(peers).find(({ id }) => isSuccessor(id, clusterId))?.id ?? null;
}

/** True if the blank cluster `own` gives way, as a whole, to another one of its name that is in sight. */
export function isOutranked(
  peers: ReadonlyMap<string, Peer>,
  own: { readonly id: string; readonly size: number },
): boolean {
  return openClustersIn(peers).some((other) => other.id !== own.id && outranks(other, own));
}

/** Over a blank one: who holds something, the larger one, and of two of a size the one with the lower id. */
function outranks({ id, isBlank, size }: ToldCluster, own: { readonly id: string; readonly size: number }) {
  if (!isBlank) return true;
  return size === own.size ? id < own.id : size > own.size;
}

/** The cluster that nodes go to that have left a blank one, even if it is away for a while: one that holds something. Null if there is none. */
export function clusterToFollow(peers: ReadonlyMap<string, Peer>, clusterId: string): string | null {
  return openClustersIn(peers).find(({ id, isBlank }) => id !== clusterId && !isBlank)?.id ?? null;
}

function openClustersIn(peers: ReadonlyMap<string, Peer>): readonly ToldCluster[] {
  return [...peers.values()].flatMap((peer) => openClusterOf(peer) ?? []);
}

/**
 * The id of a cluster, in parts of 16 hexadecimal digits. The first part is its own; a new cluster has another one, which is chance, too.
 *
 * When a lost quorum is given up (`trivet recover`), what is left of the cluster goes on under a part of its own, before those that it had.
 * Whoever has the id of one before is fenced by that: nobody hears it, and it gives way once it sees the newer one. Two that went on side by
 * side do not, however often each of them is recovered: neither has what the other one was given.
 */
const PART_BYTES = 8;
const PART_DIGITS = 2 * PART_BYTES;
/** Whoever was away while its cluster was given up more often than that is a stranger to it. */
const PARTS_MAX = 12;

export function newClusterId(random: Random): string {
  return hex(random) + hex(random);
}

/** Of the cluster that goes on from that of `clusterId`. */
export function successorOf(clusterId: string, random: Random): string {
  return (hex(random) + clusterId).slice(0, PARTS_MAX * PART_DIGITS);
}

/** True if `one` goes on from `other`, or from what went on from that. */
export function isSuccessor(one: string, other: string): boolean {
  const [own] = partsOf(other);
  const [, ...before] = partsOf(one);
  return own !== undefined && before.includes(own);
}

/** True if a node of `own`, null for one without a cluster, leaves it where it goes to `other`: that is no state of `own` from before. */
export function isOtherThan(own: string | null, other: string): boolean {
  return own !== null && own !== other && !isSuccessor(own, other);
}

function partsOf(clusterId: string): readonly string[] {
  const count = Math.floor(clusterId.length / PART_DIGITS);
  return Array.from({ length: count }, (_, nth) =>
    clusterId.slice(nth * PART_DIGITS, (nth + 1) * PART_DIGITS),
  );
}

function hex(random: Random): string {
  return Buffer.from(random.bytes(PART_BYTES)).toString("hex");
}
