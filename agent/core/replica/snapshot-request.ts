import { membersOf } from "../raft/quorum.ts";
import type { Configuration, MemberId } from "../raft/types.ts";
import { nodeIdOf } from "./member-id.ts";

/**
 * Why this member's replica is out of service:
 *
 *     empty      the log does not reach back to the replica's last entry
 *     diverged   its results differ from the other members'
 *     doubtful   it has a corrupt page, and an intact snapshot is being downloaded
 *     damaged    its databases have failed, and the agent must reopen them
 *     forked     it has committed entries that the leader lacks (`Raft.isForked`); only an operator may replace it
 */
export type ReplicaFault = "empty" | "diverged" | "damaged" | "doubtful" | "forked";

/** Why a member needs a snapshot. The reason decides which sources and which snapshots are acceptable. */
export type SnapshotRequest =
  /** The leader's log starts after this member's last entry. `commitIndex` is this member's commit index when the request was made. */
  | { readonly reason: "behind"; readonly leader: MemberId; readonly commitIndex: number }
  | { readonly reason: "empty" }
  /** `reference` is the member that had the correct state when the divergence was found. */
  | { readonly reason: "diverged"; readonly reference: MemberId | null }
  | { readonly reason: "doubtful" };

/** The current state of the member that needs a snapshot. */
export interface RequestingMember {
  readonly id: MemberId;
  readonly leader: MemberId | null;
  readonly configuration: Configuration;
  /** The reachable nodes that announce a replica. A member that has lost its databases has usually lost `configuration` with them. */
  readonly replicaNodes: readonly string[];
  /** The log starts after this index. */
  readonly baseIndex: number;
  readonly commitIndex: number;
  readonly appliedIndex: number;
  readonly fault: ReplicaFault | null;
  /** See `Store.toleratedDamage`. */
  readonly hasDamage: boolean;
}

/** False once the member has recovered without a snapshot. For example, a new leader may have entries that the old leader had dropped. */
export function isNeeded(request: SnapshotRequest, member: RequestingMember): boolean {
  if (member.fault === "forked") return false;
  switch (request.reason) {
    case "behind":
      return member.commitIndex <= request.commitIndex;
    case "doubtful":
      return member.hasDamage;
    case "empty":
    case "diverged":
      return member.fault !== null;
  }
}

/** The lowest log index that an acceptable snapshot may have. */
export function minSnapshotIndex(
  { reason }: SnapshotRequest,
  member: Pick<RequestingMember, "baseIndex" | "appliedIndex">,
): number {
  if (reason === "behind") return member.appliedIndex + 1;
  // Clients may have read everything that is applied, so the snapshot must not be older than the replica.
  return Math.max(member.baseIndex, member.appliedIndex);
}

/** Returns the nodes to ask for a snapshot, leader first. A diverged follower asks only the leader, as others may have diverged too. */
export function snapshotSources(request: SnapshotRequest, member: RequestingMember): readonly string[] {
  const leader = request.reason === "behind" ? request.leader : member.leader;
  const others =
    request.reason === "diverged"
      ? referenceSources(request.reference, member)
      : membersOf(member.configuration);
  const nodes = [...(leader === null ? [] : [leader]), ...others].map(nodeIdOf);
  if (request.reason === "empty") nodes.push(...member.replicaNodes);
  // Exclude this node, which may still be in the configuration under an earlier member ID.
  return [...new Set(nodes)].filter((node) => node !== nodeIdOf(member.id));
}

/** If this diverged member is the leader, returns `reference` as its snapshot source, even if `reference` has since left the cluster. */
function referenceSources(reference: MemberId | null, { id, leader }: RequestingMember): readonly MemberId[] {
  return leader === id && reference !== null ? [reference] : [];
}

/** Picks the source after `failures` failed attempts. Any source may be down, so the order of indexes is 0, 1, 0, 2, 0, 3 and so on. */
export function chooseSource(sources: readonly string[], failures: number): string | undefined {
  const others = sources.length - 1;
  if (failures % 2 === 0 || others <= 0) return sources[0];
  return sources[1 + (((failures - 1) / 2) % others)];
}
