import type { LinkStatus } from "../../bus/open-broker-client.ts";
import { HA_VOTERS } from "../../placement/plan/choose-members.ts";
import { describeTime } from "../../placement/plan/explain.ts";
import { isBehind } from "../../replica/consensus/applier.ts";
import { isHung, isStuck, type ReplicaStatus } from "../../replica/member/replica-status.ts";
import type { AgentStatus, Unready } from "./agent-status.ts";
import { CONDITIONS, type ConditionCode } from "./conditions.ts";
import type { routeReads } from "./presence.ts";
import { type Problem, problemsOf } from "./problems.ts";

interface HealthInput {
  /** The number of nodes in the cluster, whatever their role, online or not. */
  readonly nodes: number;
  /** Names of the voters that are reachable, this node included if it votes. */
  readonly reachable: readonly string[];
  /** The number of voters that are reachable, but have a problem that may keep them from covering for a failed voter. */
  readonly impaired: number;
  /** The number of impaired voters whose log conflicts with the leader's. They do not count towards a quorum. */
  readonly forked: number;
  readonly unreachable: readonly string[];
  /** How long ago the most recently lost voter became unreachable. */
  readonly unreachableMs: number;
  readonly hasLeader: boolean;
  /** True if the leader is low on disk space. The leader then hands over to a voter with more free space, if there is one. */
  readonly isFull: boolean;
  /** Explains why this node cannot reach the other nodes, and what to do. Null if no cause is known on this node. */
  readonly cutOff: readonly Problem[] | null;
}

export type Health = Pick<
  AgentStatus["cluster"],
  "health" | "voters" | "votersReachable" | "failuresTolerated"
> & { readonly problems: readonly Problem[] };

const RESTORE_QUORUM =
  "Bring the missing voters back. If they are permanently lost, run `trivet recover` on the node whose data you want to keep.";

/** Counts the failures that the cluster still tolerates, and summarizes its state. */
export function assessHealth(input: HealthInput): Health {
  const { nodes, reachable, impaired, forked, unreachable, unreachableMs, hasLeader, isFull, cutOff } = input;
  const voters = reachable.length + unreachable.length;
  const votersReachable = reachable.length;
  const quorum = Math.floor(voters / 2) + 1;
  const hasQuorum = votersReachable - forked >= quorum;
  const failuresTolerated = hasQuorum ? Math.max(0, votersReachable - impaired - quorum) : -1;
  const count = `${votersReachable} of ${voters} ${voters === 1 ? "voter" : "voters"}`;
  const since = unreachableMs < 1_000 ? "" : ` (for ${describeTime(unreachableMs)})`;
  const subject = `${unreachable.join(" and ")} ${unreachable.length === 1 ? "is" : "are"}`;
  const problems: Problem[] =
    unreachable.length === 0
      ? []
      : [{ id: "a-node-is-unreachable", text: `${subject} unreachable${since}.` }];
  const counts = { voters, votersReachable, failuresTolerated };
  const summary = (health: string): Health => ({ health, problems, ...counts });
  if (!hasQuorum) {
    problems.push(...(cutOff ?? problemsOf("there-is-no-quorum", [RESTORE_QUORUM])));
    return summary(`no quorum: ${count}${forked === 0 ? "" : `, ${forked} of them with a conflicting log`}`);
  }
  if (!hasLeader) return summary(`no leader: ${count} are holding an election`);
  if (isFull) return summary(`no writes: ${count}, the leader is low on disk space`);
  const tolerance = `${count}, tolerates ${more(failuresTolerated)}`;
  const lacksVoters = voters < HA_VOTERS && nodes >= HA_VOTERS;
  if (lacksVoters)
    problems.push({
      id: "too-few-nodes-vote",
      text: `The cluster has ${nodes} nodes, but too few of them vote. \`trivet status\` on the leader says why.`,
    });
  if (votersReachable < voters || impaired > 0 || lacksVoters) return summary(`degraded: ${tolerance}`);
  return summary(`HA: ${failuresTolerated > 0 ? "yes" : "no"}, ${tolerance}`);
}

/** The summary and its problems as one paragraph, for an error message. */
export function describeHealth({
  health,
  problems,
}: Pick<AgentStatus["cluster"], "health" | "problems">): string {
  return [`${health}.`, ...problems.map(({ text }) => text)].join(" ");
}

function more(failures: number): string {
  if (failures === 0) return "no failure";
  return failures === 1 ? "1 more failure" : `${failures} more failures`;
}

/** The most node IDs to list in one message. More would not help an operator, and anyone can forge node IDs. */
const NAMES_MAX = 3;

const GET_TOKEN =
  "To get a join token, run `trivet token create --join` on another node. Save the token as /etc/credstore/trivet-token and restart the service, or use --token-file FILE.";

/** Returns advice for a node that may have been removed from its cluster, or null if no other node uses a different cluster key. */
export function describeRemoved(keyMismatches: readonly string[]): readonly Problem[] | null {
  if (keyMismatches.length === 0) return null;
  return problemsOf("nodes-use-different-keys", [
    "The other nodes use another cluster key. This node should receive that key within a minute. If not, this node was removed and needs a join token.",
    GET_TOKEN,
  ]);
}

export const BANNED =
  "This node was removed from its cluster, so the others ignore it. To add the box as a new node, flash its card, or stop its agent and empty its data directory.";

/** Advice for a node that is alone in its cluster, and sees another cluster. */
export const HOW_TO_JOIN = [
  "To move this node to the other cluster, give it a join token. Its current data will be quarantined.",
  GET_TOKEN,
];

/** Advice on moving a node out of a cluster that has no quorum. A join token alone is not enough while that cluster has other members. */
export const HOW_TO_MOVE = [
  "If the rest of this node's cluster is permanently lost, you can move this node to the other cluster: run `trivet recover` here, then give it a join token.",
  GET_TOKEN,
];

/** Names the nodes whose messages are ignored because they use another cluster key. */
export function describeKeyMismatches(nodeIds: readonly string[]): string {
  const named = nodeIds.slice(0, NAMES_MAX).map((nodeId) => nodeId.slice(0, 8));
  const rest = nodeIds.length > NAMES_MAX ? ` and ${nodeIds.length - NAMES_MAX} more` : "";
  return `Ignoring messages from ${named.join(", ")}${rest}: the sender was removed, or uses another cluster key.`;
}

/**
 * Returns advice if this node runs no broker and cannot reach any; otherwise null. A node that runs a broker gets no advice, because other
 * nodes can still connect to it. Its own links may be down only because the other nodes are down.
 */
export function describeCutOff(
  broker: string | null,
  links: readonly LinkStatus[],
): readonly Problem[] | null {
  if (broker !== null || links.length === 0 || links.some(({ up }) => up)) return null;
  const down = links.map(({ url, reason }) => `${url}: ${reason}`).join(", ");
  return problemsOf("a-broker-is-unreachable-or-slow", [
    `No broker is connected (${down}). Check that at least one is running and reachable.`,
  ]);
}

interface UnreadyInput {
  /** Null until the node is a member of a cluster. */
  readonly replica: ReplicaStatus | null;
  /** Where this node's reads are served. */
  readonly reads: ReturnType<typeof routeReads>;
  readonly conditions: readonly ConditionCode[];
  readonly leader: { readonly name: string; readonly conditions: readonly ConditionCode[] } | null;
  /** The conditions of each voter; null for an unreachable voter. */
  readonly voters: readonly (readonly ConditionCode[] | null)[];
  /** The cluster's health summary. */
  readonly health: string;
}

/** An entry that waits longer than this suggests that the log is out of space. Brief waits are normal when the log starts a new file. */
const ENTRY_WAIT_MS = 1_000;

/** A leader that has only these conditions still serves writes. With any other condition, it rejects writes or fails to respond. */
const HARMLESS_IN_LEADER: readonly ConditionCode[] = [
  "rejoining",
  "page-damaged",
  "clock-off",
  "clocks-apart",
  "time-back",
  "backup-failed",
  "etcd-full",
];

/** A voter with one of these conditions is too short of space to count towards a quorum for new data. */
const CANNOT_STORE: readonly ConditionCode[] = ["disk-low", "disk-critical", "log-full"];

export function findObstacles(input: UnreadyInput): Unready {
  return { leader: leaderObstacle(input), store: storeObstacle(input) };
}

function leaderObstacle({ leader, voters, health }: UnreadyInput): string | null {
  if (leader === null) return `is missing (${health})`;
  const condition = leader.conditions.find((code) => !HARMLESS_IN_LEADER.includes(code));
  if (condition !== undefined) return `cannot accept writes: ${leader.name} ${CONDITIONS[condition]}`;
  const full = voters.filter((codes) => codes?.some((code) => CANNOT_STORE.includes(code))).length;
  const storing = voters.filter((codes) => codes !== null).length - full;
  if (full === 0 || 2 * storing > voters.length) return null;
  return `cannot accept writes: only ${storing} of ${voters.length} voters can store new data`;
}

function storeObstacle({ replica, reads, conditions }: UnreadyInput): string | null {
  if (replica !== null && reads === "elsewhere") return null;
  if (conditions.includes("damaged")) return "is corrupt, and is waiting for a snapshot";
  if (replica === null) return "is waiting to join a cluster";
  if (reads === "nowhere") return "has no data, and no replica is reachable";
  const { replicaFault, snapshot, appliedIndex, lagMs, entryWait } = replica;
  if (replicaFault === "forked") return CONDITIONS.forked;
  if (replicaFault !== null || snapshot !== null) return CONDITIONS.incomplete;
  if (appliedIndex === 0) return "has no data yet";
  if (isStuck(replica)) return `is ${isHung(replica) ? "stuck" : "busy"} at log entry ${appliedIndex}`;
  const hasNoSpace = conditions.includes("disk-critical") || (entryWait?.ms ?? 0) > ENTRY_WAIT_MS;
  // A full disk is an obstacle only once there are committed entries left to apply. Until then, reads are up to date.
  if (lagMs > 0 && hasNoSpace) return `has no free space for entries after ${appliedIndex}`;
  if (isBehind(replica)) return `is catching up from log entry ${appliedIndex}`;
  return null;
}
