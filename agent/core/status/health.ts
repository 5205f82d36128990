import type { LinkStatus } from "../bus/open-broker-client.ts";
import { HA_VOTERS } from "../placement/plan/choose-members.ts";
import { isBehind } from "../replica/consensus/applier.ts";
import { isHung, isStuck, type ReplicaStatus } from "../replica/member/replica-status.ts";
import type { AgentStatus, Unready } from "./agent-status.ts";
import { findPreventing, summarize } from "./node-problems.ts";
import type { ProblemId } from "./problem-kinds.ts";
import { createProblem, describeProblem, type Problem, worstSeverity } from "./problems.ts";

interface HealthInput {
  /** The number of nodes in the cluster, whatever their role, online or not. */
  readonly nodes: number;
  readonly voters: number;
  /** The number of voters that are reachable, this node included if it votes. */
  readonly votersReachable: number;
  /** The number of voters that are reachable, but have a problem that may keep them from covering for a failed voter. */
  readonly impaired: number;
  /** The number of impaired voters whose log conflicts with the leader's. They do not count towards a quorum. */
  readonly forked: number;
  /** The number of impaired voters that have lost their database, and can get no snapshot. They vote for no node that could lead. */
  readonly empty: number;
  readonly hasLeader: boolean;
  /** True if the leader is low on disk space. The leader then hands over to a voter with more free space, if there is one. */
  readonly isFull: boolean;
  /** Explains why this node cannot reach the other nodes, and what to do. Null if no cause is known on this node. */
  readonly cutOff: Problem | null;
}

export interface Health
  extends Pick<AgentStatus["cluster"], "voters" | "votersReachable" | "failuresTolerated"> {
  /** Says why the cluster cannot work, such as "no quorum: 1 of 3 voters". Null if it has a quorum and a leader with free space. */
  readonly outage: string | null;
  readonly problems: readonly Problem[];
}

/** Counts the failures that the cluster still tolerates, and finds the problems that follow from the number of voters. */
export function assessHealth(input: HealthInput): Health {
  const { nodes, voters, votersReachable, impaired, forked, empty, hasLeader, isFull, cutOff } = input;
  const quorum = Math.floor(voters / 2) + 1;
  const hasQuorum = votersReachable - forked - (hasLeader ? 0 : empty) >= quorum;
  const failuresTolerated = hasQuorum ? Math.max(0, votersReachable - impaired - quorum) : -1;
  const counts = { voters, votersReachable, failuresTolerated };
  const count = countVoters(counts);
  if (!hasQuorum) {
    const faults =
      (forked === 0 ? "" : `, ${forked} of them with a conflicting log`) +
      (empty === 0 ? "" : `, ${empty} of them without a database`);
    // A node that is cut off must not advise a recovery, because the others may be working without it.
    const remedy = cutOff === null ? undefined : "Reconnect this node to the others.";
    const problem = createProblem(
      "there-is-no-quorum",
      "cluster",
      `${count} are reachable${faults}.`,
      remedy,
    );
    return {
      outage: `no quorum: ${count}${faults}`,
      problems: [problem, ...(cutOff ? [cutOff] : [])],
      ...counts,
    };
  }
  if (!hasLeader) return { outage: `no leader: ${count} are holding an election`, problems: [], ...counts };
  if (isFull)
    return { outage: `no writes: ${count}, the leader is low on disk space`, problems: [], ...counts };
  const lacksVoters = voters < HA_VOTERS && nodes >= HA_VOTERS;
  const text = `The cluster has ${nodes} nodes, but too few of them vote.`;
  return {
    outage: null,
    problems: lacksVoters ? [createProblem("too-few-nodes-vote", "cluster", text)] : [],
    ...counts,
  };
}

/** Returns the first line of the status. It begins with `HA:` only if none of `problems` needs attention. */
export function headlineOf(health: Health, problems: readonly Problem[]): string {
  const healthy = `HA: ${health.failuresTolerated > 0 ? "yes" : "no"},`;
  const verdicts = { critical: "no writes:", warning: "degraded:", notice: healthy, none: healthy };
  const tolerance = `${countVoters(health)}, tolerates ${more(health.failuresTolerated)}`;
  return health.outage ?? `${verdicts[worstSeverity(problems)]} ${tolerance}`;
}

/** The headline and the problems as one paragraph, for an error message. */
export function describeHealth({ cluster, problems }: Pick<AgentStatus, "cluster" | "problems">): string {
  return [`${cluster.health}.`, ...problems.map(describeProblem)].join(" ");
}

function countVoters({ voters, votersReachable }: Pick<Health, "voters" | "votersReachable">): string {
  return `${votersReachable} of ${voters} ${voters === 1 ? "voter" : "voters"}`;
}

function more(failures: number): string {
  if (failures === 0) return "no failure";
  return failures === 1 ? "1 more failure" : `${failures} more failures`;
}

/** The most node IDs to list in one message. More would not help an operator, and anyone can forge node IDs. */
const NAMES_MAX = 3;

const GET_TOKEN =
  "To get a join token, run `trivet token create --join` on another node. Save the token as /etc/credstore/trivet-token and restart the service, or use --token-file FILE.";

/** Returns the problem of a node that may have been removed from its cluster, or null if no other node uses a different cluster key. */
export function findRemoval(keyMismatches: readonly string[]): Problem | null {
  if (keyMismatches.length === 0) return null;
  return createProblem(
    "nodes-use-different-keys",
    "cluster",
    "The other nodes use another cluster key.",
    `This node should receive that key within a minute. If not, this node was removed and needs a join token. ${GET_TOKEN}`,
  );
}

/** The remedy for a node that is alone in its cluster, and sees another cluster. */
export const HOW_TO_JOIN = `To move this node to the other cluster, give it a join token. Its current data will be quarantined. ${GET_TOKEN}`;

/** The remedy for a node whose cluster has no quorum. A join token alone is not enough while that cluster has other members. */
export const HOW_TO_MOVE = `If the rest of this node's cluster is permanently lost, you can move this node to the other cluster: run \`trivet recover\` here, then give it a join token. ${GET_TOKEN}`;

/** Names the nodes whose messages are ignored because they use another cluster key. */
export function describeKeyMismatches(nodeIds: readonly string[]): string {
  const named = nodeIds.slice(0, NAMES_MAX).map((nodeId) => nodeId.slice(0, 8));
  const rest = nodeIds.length > NAMES_MAX ? ` and ${nodeIds.length - NAMES_MAX} more` : "";
  return `Ignoring messages from ${named.join(", ")}${rest}: the sender was removed, or uses another cluster key.`;
}

/**
 * Returns a problem if this node runs no broker and cannot reach any; otherwise null. A node that runs a broker gets none, because other
 * nodes can still connect to it. Its own links may be down only because the other nodes are down.
 */
export function findCutOff(broker: string | null, links: readonly LinkStatus[]): Problem | null {
  if (broker !== null || links.length === 0 || links.some(({ up }) => up)) return null;
  const down = links.map(({ url, reason }) => `${url}: ${reason}`).join(", ");
  return createProblem(
    "a-broker-is-unreachable-or-slow",
    "cluster",
    `No broker is connected (${down}).`,
    "Check that at least one is running and reachable.",
  );
}

interface UnreadyInput {
  /** Null until the node is a member of a cluster. */
  readonly replica: ReplicaStatus | null;
  /** Where this node's reads are served. */
  readonly reads: "here" | "elsewhere" | "nowhere";
  /** This node's own problems. */
  readonly problems: readonly ProblemId[];
  readonly leader: { readonly name: string; readonly problems: readonly ProblemId[] } | null;
  /** The problems of each voter; null for an unreachable voter. */
  readonly voters: readonly (readonly ProblemId[] | null)[];
  /** See `Health`. */
  readonly outage: string | null;
}

/** An entry that waits longer than this suggests that the log is out of space. Brief waits are normal when the log starts a new file. */
const ENTRY_WAIT_MS = 1_000;

export function findObstacles(input: UnreadyInput): Unready {
  return { leader: leaderObstacle(input), store: storeObstacle(input) };
}

function leaderObstacle({ leader, voters, outage }: UnreadyInput): string | null {
  if (leader === null) return `is missing (${outage})`;
  const problem = findPreventing("lead", leader.problems);
  if (problem !== undefined) return `cannot accept writes: ${summarize(leader.name, problem)}`;
  const full = voters.filter((ids) => ids !== null && findPreventing("store", ids)).length;
  const storing = voters.filter((ids) => ids !== null).length - full;
  if (full === 0 || 2 * storing > voters.length) return null;
  return `cannot accept writes: only ${storing} of ${voters.length} voters can store new data`;
}

function storeObstacle({ replica, reads, problems }: UnreadyInput): string | null {
  if (replica !== null && reads === "elsewhere") return null;
  if (problems.includes("data-is-corrupt")) return "is corrupt, and is waiting for a snapshot";
  if (replica === null) return "is waiting to join a cluster";
  if (reads === "nowhere") return "has no data, and no replica is reachable";
  const { replicaFault, snapshot, appliedIndex, lagMs, entryWait } = replica;
  if (replicaFault === "forked") return "has a log that conflicts with the leader's";
  if (replicaFault !== null || snapshot !== null) return "is downloading a snapshot";
  if (appliedIndex === 0) return "has no data yet";
  if (isStuck(replica)) return `is ${isHung(replica) ? "stuck" : "busy"} at log entry ${appliedIndex}`;
  const hasNoSpace = problems.includes("a-disk-is-full") || (entryWait?.ms ?? 0) > ENTRY_WAIT_MS;
  // A full disk is an obstacle only once there are committed entries left to apply. Until then, reads are up to date.
  if (lagMs > 0 && hasNoSpace) return `has no free space for entries after ${appliedIndex}`;
  if (isBehind(replica)) return `is catching up from log entry ${appliedIndex}`;
  return null;
}
