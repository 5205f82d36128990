import type { Peer } from "../../bus/mesh/peer-table.ts";
import type { PlannedNode } from "../../placement/plan/plan-types.ts";
import type { PresenceHistory } from "../../placement/plan/roster.ts";
import { describeObstacle, neverVotes, parseScoreNote, type ScoreNote } from "../../placement/score-note.ts";
import type { MemberReport } from "../../replica/health/member-reports.ts";
import type { ReplicaStatus } from "../../replica/member/replica-status.ts";
import { nodeIdOf } from "../../replica/member-id.ts";
import { findIncarnations } from "../member-sets.ts";
import { announcedFormat } from "../presence.ts";
import type { ClusterNode } from "./cluster-nodes.ts";

export interface PlannerViewInput {
  readonly nodes: readonly ClusterNode[];
  readonly clusterId: string;
  readonly replica: ReplicaStatus;
  readonly reports: LeaderView["reports"];
  readonly isRetired: (memberId: string) => boolean;
  /** True for a member that should lead only as a last resort, such as one with no replica or a slow link. */
  readonly isAvoided: (memberId: string) => boolean;
  /** The leader's own name, score and uptime. */
  readonly self: { readonly name: string; readonly note: ScoreNote; readonly upMs: number };
  readonly history: Pick<PresenceHistory, "of">;
  readonly peers: ReadonlyMap<string, Peer>;
  /** For each lost node, the time at which it was first found to be down or forked (see `isForked`), on the same clock as `nowMs`. */
  readonly lostSinceMs: ReadonlyMap<string, number>;
  readonly nowMs: number;
  /** The cluster's format number; see `FORMAT`. */
  readonly format: number;
}

/** True if the node is alive. A member counts as alive if it responds to the leader, and any other node if its presence shows it as up. */
export function isAlive(
  nodeId: string,
  { replica, peers, clusterId }: Pick<PlannerViewInput, "replica" | "peers" | "clusterId">,
): boolean {
  if (nodeId === nodeIdOf(replica.memberId)) return true;
  const peer = peers.get(nodeId);
  const isHere = peer?.up === true && peer.presence?.clusterId === clusterId;
  const followers = (replica.peers ?? []).filter(({ member }) => nodeIdOf(member) === nodeId);
  // Prefer Raft's view: a broker keeps showing a hung process as present for a while.
  return followers.length === 0 ? isHere : followers.some(({ isActive }) => isActive);
}

/** True if the node has committed entries that the leader does not have; see `Progress`. */
export function isForked(nodeId: string, { peers }: Pick<ReplicaStatus, "peers">): boolean {
  return (peers ?? []).some(({ member, state }) => nodeIdOf(member) === nodeId && state === "forked");
}

/** Builds the planner's view of the nodes. Pure. */
export function plannedNodes(input: PlannerViewInput): readonly PlannedNode[] {
  const { nodes, replica, reports, self, history, peers, lostSinceMs, nowMs } = input;
  const leader = nodeIdOf(replica.memberId);
  return nodes.map(({ nodeId, name, isLeaving }) => {
    const peer = peers.get(nodeId);
    const ours = findIncarnations(replica, nodeId);
    // Ignore the member ID that the node announces if the announcement is for another cluster.
    const isOurs = peer?.presence?.clusterId === input.clusterId;
    const announced = isOurs ? (peer.presence?.memberId ?? null) : null;
    const present = nodeId === leader ? replica.memberId : currentMember(ours, announced, input);
    const isTooOld = isOurs && announcedFormat(peer.presence) < input.format;
    // If a node's release is too old for the data, hide its member ID so that the planner cannot add it. Marking the node as ineligible is
    // not enough, because the planner may add an ineligible node as a last resort.
    const mayJoin = present !== undefined && (!isTooOld || ours.includes(present));
    const memberId = mayJoin ? present : null;
    const note = nodeId === leader ? self.note : parseScoreNote(peer?.presence?.extra?.["placement"]);
    const [obstacle] = note.ineligible.map(describeObstacle);
    const reason = isTooOld ? "needs an upgrade to read this cluster's data" : obstacle;
    const { presentMs, returns } = history.of(nodeId, nowMs);
    const hasOtherHistory = isForked(nodeId, replica);
    const isLost = hasOtherHistory || !isAlive(nodeId, input);
    return {
      nodeId,
      name: (nodeId === leader ? self.name : peer?.presence?.name) || name || nodeId.slice(0, 8),
      memberId,
      formerMemberId: ours.find((member) => member !== memberId) ?? null,
      // 0 means reachable, so report at least 1 ms for a lost node, even if this leader has only just noticed the loss.
      lostMs: isLost ? Math.max(1, nowMs - (lostSinceMs.get(nodeId) ?? nowMs)) : 0,
      isForked: hasOtherHistory,
      isCaughtUp: memberId !== null && hasCaughtUp(memberId, { ...replica, reports }),
      mayLead: memberId !== null && !input.isAvoided(memberId),
      presentMs: nodeId === leader ? self.upMs : presentMs,
      absences: returns,
      score: note.score,
      ineligible: reason === undefined ? null : `it ${reason}`,
      neverVotes: neverVotes(note),
      isLeaving,
      domain: note.labels["domain"] ?? null,
    };
  });
}

/**
 * Returns the member ID that a node currently uses. `configured` has the node's IDs in the configuration, newest last, and the planner
 * permanently removes all but the returned one. Presence is too weak a reason for that, because it can be stale. So `announced` counts only
 * for a node without a member. A node that has really lost its data says so in a join request, which adds its new ID to `configured`.
 */
function currentMember(
  configured: readonly string[],
  announced: string | null,
  { replica, isRetired }: PlannerViewInput,
): string | undefined {
  const responding = configured.find((member) => respondingPeer(member, replica) !== undefined);
  const candidate = announced === null || isRetired(announced) ? undefined : announced;
  return responding ?? configured.at(-1) ?? candidate;
}

/** The leader's view of another member. */
interface PeerProgress {
  readonly member: string;
  /** The last entry that the member is known to have; 0 until it has responded. */
  readonly match: number;
  readonly isActive: boolean;
}

export interface LeaderView {
  /** Null unless this node leads. */
  readonly peers: readonly PeerProgress[] | null;
  readonly commitIndex: number;
  /** The reports that the other members sent to this leader; see `MemberReports`. */
  readonly reports: ReadonlyMap<string, Pick<MemberReport, "isBehind" | "isStuck" | "digests">>;
}

/** A learner within this many entries of the commit index can become a voter without delaying commits. */
const LAG_MAX = 1_000;

/**
 * True if both the member's log and its database are nearly up to date. The database may lag far behind the log, and a voter in that state
 * could become the leader before it can serve requests.
 */
export function hasCaughtUp(memberId: string, view: LeaderView): boolean {
  const peer = respondingPeer(memberId, view);
  if (peer === undefined) return false;
  const report = view.reports.get(memberId);
  const hasApplied = report !== undefined && !report.isBehind && !report.isStuck && report.digests.length > 0;
  return hasApplied && peer.match + LAG_MAX >= view.commitIndex;
}

/** Returns the member's progress if it has responded to this leader. `isActive` alone is no proof, since it starts out as true. */
function respondingPeer(memberId: string, { peers }: Pick<LeaderView, "peers">): PeerProgress | undefined {
  return peers?.find(({ member, isActive, match }) => member === memberId && isActive && match > 0);
}
