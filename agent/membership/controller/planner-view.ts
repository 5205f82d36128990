import type { Peer } from "../../bus/mesh/peer-table.ts";
import type { AttendanceList } from "../../placement/plan/attendance.ts";
import type { PlannedNode } from "../../placement/plan/plan-types.ts";
import { describeObstacle, parseScoreNote, type ScoreNote } from "../../placement/score-note.ts";
import type { MemberReport } from "../../replica/health/report-wire.ts";
import type { ReplicaStatus } from "../../replica/member/replica-status.ts";
import { nodeIdOf } from "../../replica/member-id.ts";
import { incarnationsOf } from "../member-sets.ts";
import { formatOf } from "../view/presence-body.ts";
import type { ClusterNode } from "./cluster-nodes.ts";

export interface PlannerViewInput {
  /** Which nodes belong to the cluster. */
  readonly nodes: readonly ClusterNode[];
  readonly clusterId: string;
  /** Of the leader. */
  readonly replica: ReplicaStatus;
  readonly reports: LeaderView["reports"];
  readonly isRetired: (memberId: string) => boolean;
  /** See `Leadership.avoid`. */
  readonly isAvoided: (memberId: string) => boolean;
  /** Of the leader. */
  readonly self: { readonly name: string; readonly note: ScoreNote; readonly upMs: number };
  readonly attendance: Pick<AttendanceList, "of">;
  /** Every other node. */
  readonly peers: ReadonlyMap<string, Peer>;
  /** When a node was last known to be alive and not forked, on the clock of `nowMs`. */
  readonly heardMs: ReadonlyMap<string, number>;
  readonly nowMs: number;
  /** See `Store.format`. */
  readonly format: number;
}

/** True if the node answers: the leader, where it gets the log from it; its presence says so, where it does not. */
export function isAlive(
  nodeId: string,
  { replica, peers, clusterId }: Pick<PlannerViewInput, "replica" | "peers" | "clusterId">,
): boolean {
  if (nodeId === nodeIdOf(replica.memberId)) return true;
  const peer = peers.get(nodeId);
  const isHere = peer?.up === true && peer.presence?.clusterId === clusterId;
  const followers = (replica.peers ?? []).filter(({ member }) => nodeIdOf(member) === nodeId);
  // A broker keeps the word of a process that hangs for a while.
  return followers.length === 0 ? isHere : followers.some(({ isActive }) => isActive);
}

/** True for a node that has committed what the leader does not have: see `Progress`. */
export function isForked(nodeId: string, { peers }: Pick<ReplicaStatus, "peers">): boolean {
  return (peers ?? []).some(({ member, state }) => nodeIdOf(member) === nodeId && state === "forked");
}

/** The cluster as the planner looks at it. Pure. */
export function plannedNodes(input: PlannerViewInput): readonly PlannedNode[] {
  const { nodes, replica, reports, self, attendance, peers, heardMs, nowMs } = input;
  const leader = nodeIdOf(replica.memberId);
  return nodes.map(({ nodeId, name, isLeaving }) => {
    const peer = peers.get(nodeId);
    const ours = incarnationsOf(replica, nodeId);
    // In another cluster it is another member.
    const isOurs = peer?.presence?.clusterId === input.clusterId;
    const told = (isOurs && peer.presence?.memberId) || ours[0];
    const present = nodeId === leader ? replica.memberId : told;
    const isTooOld = isOurs && formatOf(peer.presence) < input.format;
    // An ineligible node may still get the only second copy. One that cannot read the data must not.
    const mayJoin =
      present !== undefined && !input.isRetired(present) && (!isTooOld || ours.includes(present));
    const memberId = mayJoin ? present : null;
    const note = nodeId === leader ? self.note : parseScoreNote(peer?.presence?.extra?.["placement"]);
    const [obstacle] = note.ineligible.map(describeObstacle);
    const hindrance = isTooOld ? "needs an upgrade to read this cluster's data" : obstacle;
    const { presentMs, returns } = attendance.of(nodeId, nowMs);
    const hasOtherHistory = isForked(nodeId, replica);
    const isLost = hasOtherHistory || !isAlive(nodeId, input);
    return {
      nodeId,
      name: (nodeId === leader ? self.name : peer?.presence?.name) || name || nodeId.slice(0, 8),
      memberId,
      formerMemberId: ours.find((member) => member !== memberId) ?? null,
      // Never 0 for one that is gone, also where this leader has just begun to count: it would pass for present.
      lostMs: isLost ? Math.max(1, nowMs - (heardMs.get(nodeId) ?? nowMs)) : 0,
      isForked: hasOtherHistory,
      isCaughtUp: memberId !== null && hasCaughtUp(memberId, { ...replica, reports }),
      mayLead: memberId !== null && !input.isAvoided(memberId),
      presentMs: nodeId === leader ? self.upMs : presentMs,
      absences: returns,
      score: note.score,
      ineligible: hindrance === undefined ? null : `it ${hindrance}`,
      isLeaving,
      domain: note.labels["domain"] ?? null,
    };
  });
}

/** How a leader sees another member. */
interface PeerProgress {
  readonly member: string;
  /** Last entry that it is known to hold; 0 until it has told. */
  readonly match: number;
  readonly isActive: boolean;
}

export interface LeaderView {
  /** Null unless this node leads. */
  readonly peers: readonly PeerProgress[] | null;
  readonly commitIndex: number;
  /** What the others told this leader of themselves; see `MemberReports`. */
  readonly reports: ReadonlyMap<string, Pick<MemberReport, "isBehind" | "isStuck" | "digests">>;
}

/** A learner this close to the leader's commit takes a vote without that commits wait for it. */
const LAG_MAX = 1_000;

/**
 * True for a member that can be relied on at once: its log is nearly all there, and its database, which may take long to follow. With a
 * vote it might lead before it can serve.
 */
export function hasCaughtUp(memberId: string, { peers, commitIndex, reports }: LeaderView): boolean {
  const peer = peers?.find(({ member }) => member === memberId);
  // A new leader takes everyone for active that it has not heard of yet.
  if (peer === undefined || !peer.isActive || peer.match === 0) return false;
  const report = reports.get(memberId);
  const hasApplied = report !== undefined && !report.isBehind && !report.isStuck && report.digests.length > 0;
  return hasApplied && peer.match + LAG_MAX >= commitIndex;
}
