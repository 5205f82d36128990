import type { Peer } from "../../bus/mesh/peer-table.ts";
import type { LinkStatus } from "../../bus/open-broker-client.ts";
import { isHung, type ReplicaStatus } from "../../replica/member/replica-status.ts";
import { nodeIdOf } from "../../replica/member-id.ts";
import type { KeyStatus } from "../../security/keys/key-manager.ts";
import { NO_CLUSTER_KEY } from "../../security/keys/key-manager.ts";
import { isOfAnotherCluster } from "../cluster-merge.ts";
import { chooseFounder, parseNewcomer } from "../founders.ts";
import { allMembers } from "../member-sets.ts";
import type { AgentStatus, MemberStatus } from "./agent-status.ts";
import {
  announcedConditions,
  CONDITIONS,
  type Condition,
  type ConditionCode,
  mayStandIn,
} from "./conditions.ts";
import {
  assessHealth,
  BANNED,
  describeCutOff,
  describeKeyMismatches,
  describeRemoved,
  findObstacles,
  type Health,
  HOW_TO_JOIN,
  HOW_TO_MOVE,
} from "./health.ts";
import { hostOf } from "./node-summaries.ts";
import {
  announcedMembers,
  isBanned,
  isMember,
  lastAnnouncedMembers,
  replicaHolders,
  routeReads,
} from "./presence.ts";
import { CONDITION_PROBLEMS, type Problem, type ProblemId, problemsOf } from "./problems.ts";

export interface StatusInput {
  readonly node: Pick<AgentStatus["node"], "name" | "api" | "https" | "etcd" | "broker"> & {
    readonly version: string;
  };
  readonly identity: { readonly id: string; readonly memberId: string };
  readonly uptimeMs: number;
  readonly clusterName: string;
  readonly clusterId: string | null;
  readonly expect: number;
  /** The number of nodes in the cluster according to its leader, or 0 if unknown. */
  readonly size: number;
  readonly conditions: readonly Condition[];
  /** The sizes of the etcd key space and of its database file. */
  readonly etcdSize?: { readonly bytes: number; readonly fileBytes: number } | undefined;
  /** Null until the node is a member of a cluster. */
  readonly replica: ReplicaStatus | null;
  readonly peers: ReadonlyMap<string, Peer>;
  /** The recorded node names by node ID. */
  readonly names: ReadonlyMap<string, string>;
  /** See `Bus.awayMs`. */
  readonly awayMs: (nodeId: string) => number | null;
  /** See `ClusterPlanner.decision`. */
  readonly decision: readonly string[];
  readonly links: readonly LinkStatus[];
  /** See `Bus.keyMismatches`. */
  readonly keyMismatches: readonly string[];
  readonly keys: KeyStatus;
}

/** Assembles the agent's status. This is a pure function. */
export function buildStatus(known: StatusInput): AgentStatus {
  const { clusterId, peers } = known;
  const heard = clusterId === null ? null : announcedMembers(peers, clusterId);
  const holders = clusterId === null ? [] : replicaHolders(peers, clusterId, known.identity.id);
  const isInConfiguration = known.replica !== null && isMember(known.replica, () => heard);
  const isSpare = !isInConfiguration && known.replica !== null && known.replica.leader === null;
  // A spare does not receive the log, so it relies on the configuration that the leader announces.
  const others = isSpare && clusterId !== null ? (heard ?? lastAnnouncedMembers(peers, clusterId)) : null;
  const announced = isSpare && others !== null ? { ...known.replica, ...others } : null;
  const input = announced === null ? known : { ...known, replica: announced };
  const { version, ...node } = input.node;
  const members = membersStatus(input);
  const { replica } = input;
  const health = announced === null ? clusterHealth(input, members) : votersHealth(input, announced, members);
  const suffix = announced === null ? "" : "; this node holds no data and forwards requests";
  const problems = clusterProblems(input, health, members);
  const cluster = { ...health, health: health.health + suffix, problems };
  const leader = leaderStatus(replica?.leader ?? null, members);
  return {
    version,
    node: {
      ...input.identity,
      ...node,
      uptimeMs: Math.round(input.uptimeMs),
      conditions: input.conditions.map(({ text }) => text),
    },
    cluster: {
      name: input.clusterName,
      id: input.clusterId,
      ...cluster,
      placement: input.decision,
      keys: input.keys,
    },
    raft: {
      role: isSpare ? "spare" : (replica?.role ?? "waiting"),
      term: replica?.term ?? 0,
      leader,
      firstIndex: replica?.firstIndex ?? 1,
      lastIndex: replica?.lastIndex ?? 0,
      logBytes: replica?.logBytes ?? 0,
      commitIndex: replica?.commitIndex ?? 0,
      appliedIndex: replica?.appliedIndex ?? 0,
      isStuck: replica !== null && isHung(replica),
      heartbeatMs: Math.round(replica?.timing.heartbeatMs ?? 0),
      electionTimeoutMs: Math.round(replica?.timing.electionMs ?? 0),
      snapshot: snapshotStatus(replica),
      replicaFault: replica?.replicaFault ?? null,
      replicaDamage: replica?.replicaDamage ?? null,
    },
    etcd: {
      ...(input.etcdSize ?? { bytes: 0, fileBytes: 0 }),
      isFull: leader !== null && conditionsAt(input, leader.nodeId).includes("etcd-full"),
    },
    unready: findObstacles({
      replica,
      reads: routeReads({
        isMember: isInConfiguration,
        replicaFault: replica?.replicaFault ?? null,
        othersHaveReplica: holders.some(({ isSound }) => isSound),
      }),
      conditions: input.conditions.map(({ code }) => code),
      leader: leader && { name: leader.name, conditions: conditionsAt(input, leader.nodeId) },
      voters: members
        .filter(({ memberId }) => replica?.voters.includes(memberId))
        .map(({ nodeId, reachable }) => (reachable ? conditionsAt(input, nodeId) : null)),
      health: cluster.health,
    }),
    members,
    links: input.links,
  };
}

/** Returns the problems in `health`, followed by those that do not depend on the number of voters. */
function clusterProblems(
  input: StatusInput,
  health: Health,
  members: readonly MemberStatus[],
): readonly Problem[] {
  if (isBanned(input.peers.values(), input.identity.id)) return [{ id: "a-node-was-removed", text: BANNED }];
  const problems = [...health.problems];
  const add = (id: ProblemId, ...texts: readonly string[]) => problems.push(...problemsOf(id, texts));
  for (const { code, text } of input.conditions) add(CONDITION_PROBLEMS[code], text);
  for (const peer of input.peers.values()) {
    const name = peer.presence?.name || peer.nodeId.slice(0, 8);
    for (const code of conditionsAt(input, peer.nodeId))
      add(CONDITION_PROBLEMS[code], `${name} ${CONDITIONS[code]}.`);
  }
  const strangers = [...input.peers.values()].filter((peer) => isOfAnotherCluster(peer, input.clusterId));
  for (const { nodeId, presence } of strangers) {
    add(
      "there-are-two-clusters",
      `${presence?.name || nodeId.slice(0, 8)} is in another cluster with the same name.`,
    );
  }
  if (input.keyMismatches.length > 0)
    add("nodes-use-different-keys", describeKeyMismatches(input.keyMismatches));
  const hasOthers = strangers.length > 0 || input.keyMismatches.length > 0;
  if (members.length === 1 && hasOthers) add("there-are-two-clusters", ...HOW_TO_JOIN);
  // If a member uses another key, the cluster may be healthy and may have removed this node. Do not advise a recovery in that case.
  const mayBeRemoved = input.keyMismatches.some((nodeId) =>
    members.some((member) => member.nodeId === nodeId),
  );
  const isStranded = members.length > 1 && health.failuresTolerated < 0 && !mayBeRemoved;
  if (isStranded && hasOthers) add("there-are-two-clusters", ...HOW_TO_MOVE);
  if (input.keys.isProvisional) add("a-node-has-no-cluster-key", NO_CLUSTER_KEY);
  return [...new Map(problems.map((problem) => [problem.text, problem])).values()];
}

function clusterHealth(input: StatusInput, members: readonly MemberStatus[]): Health {
  const { replica } = input;
  if (replica === null || !knowsMembers(replica)) {
    const isDamaged = input.conditions.some(({ code }) => code === "damaged");
    const cutOff = describeCutOff(input.node.broker, input.links) ?? describeRemoved(input.keyMismatches);
    const health = isDamaged
      ? "damaged: this node's data is corrupt, so the node is out of service"
      : input.clusterId === null
        ? `waiting: ${describeFounding(input)}`
        : replica === null || replica.leader === null
          ? "waiting: this node has joined a cluster but has not reached a leader yet"
          : "waiting: this node is downloading the data from its cluster";
    return { health, problems: cutOff ?? [], voters: 0, votersReachable: 0, failuresTolerated: -1 };
  }
  return votersHealth(input, replica, members);
}

/** Describes what a node without a cluster is waiting for. */
function describeFounding({ identity, peers, expect }: StatusInput): string {
  const up = [...peers.values()].filter((peer) => peer.up);
  if (up.some(({ presence }) => typeof presence?.clusterId === "string"))
    return "a cluster was found, but this node has not joined it yet";
  const found = up.length + 1;
  if (found < expect) return `too few nodes to create a cluster (${found} of ${expect} are up)`;
  const self = { nodeId: identity.id, expect, awaitsCluster: false };
  const founder = chooseFounder([self, ...up.flatMap(parseNewcomer)]) ?? self;
  return founder === self
    ? "this node will create a cluster unless it discovers one"
    : `${peers.get(founder.nodeId)?.presence?.name || founder.nodeId.slice(0, 8)} will create the cluster`;
}

function votersHealth(input: StatusInput, replica: ReplicaStatus, members: readonly MemberStatus[]): Health {
  const healthOfSet = (set: readonly string[]): Health => {
    const voters = members.filter(({ memberId }) => set.includes(memberId));
    const reachable = voters.filter((voter) => voter.reachable);
    const unreachable = voters.filter((voter) => !voter.reachable);
    // Anyone can publish undecryptable messages, so count a key mismatch only if it comes from an unreachable voter.
    const mismatches = input.keyMismatches.filter((nodeId) =>
      unreachable.some((voter) => voter.nodeId === nodeId),
    );
    const conditions = reachable.map(({ nodeId }) => conditionsAt(input, nodeId));
    return assessHealth({
      nodes: Math.max(input.size, members.length),
      reachable: reachable.map(nameOf),
      impaired: conditions.filter((codes) => !mayStandIn(codes)).length,
      forked: conditions.filter((codes) => codes.includes("forked")).length,
      unreachable: unreachable.map(nameOf),
      unreachableMs: Math.min(...unreachable.map((voter) => absenceMs(input, voter.nodeId))),
      hasLeader: replica.leader !== null,
      isFull: replica.leader !== null && isFull(conditionsAt(input, nodeIdOf(replica.leader))),
      cutOff: describeCutOff(input.node.broker, input.links) ?? describeRemoved(mismatches),
    });
  };
  const next = healthOfSet(replica.voters);
  if (replica.outgoing.length === 0) return next;
  // During a membership change, every decision needs a quorum of both voter sets, so report the less healthy one.
  const before = healthOfSet(replica.outgoing);
  const worse = before.failuresTolerated < next.failuresTolerated ? before : next;
  return { ...worse, health: `${worse.health}; a membership change is in progress` };
}

function isFull(codes: readonly ConditionCode[]): boolean {
  return codes.includes("disk-low") || codes.includes("disk-critical");
}

/** Returns how long a node has been unreachable. For a node that this node has never seen, that is at least this node's uptime. */
function absenceMs({ peers, awayMs, uptimeMs }: StatusInput, nodeId: string): number {
  return awayMs(nodeId) ?? (peers.has(nodeId) ? 0 : uptimeMs);
}

/** True once this member's log has reached the entry that added the member. Until then, its configuration is outdated. */
function knowsMembers(replica: ReplicaStatus): boolean {
  const members = allMembers(replica);
  const { memberId, leader } = replica;
  return members.includes(memberId) && (leader === null || members.includes(leader));
}

function conditionsAt(
  { identity, conditions, peers }: StatusInput,
  nodeId: string,
): readonly ConditionCode[] {
  if (nodeId === identity.id) return conditions.map(({ code }) => code);
  const peer = peers.get(nodeId);
  return peer === undefined ? [] : announcedConditions(peer);
}

function nameOf({ name, nodeId }: MemberStatus): string {
  return name || nodeId.slice(0, 8);
}

/** True if the member no longer responds to the leader. The leader announces silent members, since it detects them long before the bus. */
function isSilentAtLeader(replica: ReplicaStatus, peers: StatusInput["peers"], memberId: string): boolean {
  if (replica.peers !== null)
    return replica.peers.some(({ member, isSilent }) => member === memberId && isSilent);
  const announced = replica.leader && peers.get(nodeIdOf(replica.leader))?.presence?.extra?.["silent"];
  return Array.isArray(announced) && announced.includes(memberId);
}

function membersStatus(input: StatusInput): readonly MemberStatus[] {
  const { replica, node, identity, clusterId, peers, names, links } = input;
  if (replica === null) return [];
  const toStatus = (memberId: string, role: MemberStatus["role"]): MemberStatus => {
    const nodeId = nodeIdOf(memberId);
    if (memberId === identity.memberId) {
      const { name, api, https, etcd } = node;
      const here = { reachable: true, awayMs: null, host: null };
      return { nodeId, memberId, name, role, ...here, api, https, etcd, replication: null };
    }
    const peer = peers.get(nodeId);
    const { name = names.get(nodeId) ?? "", api = null, extra } = peer?.presence ?? {};
    const { https, etcd } = extra ?? {};
    // The node may be up but no longer run this member: it may have lost its log and rejoined with a new ID, or joined another cluster.
    const isSame = peer?.presence?.memberId === memberId && peer.presence.clusterId === clusterId;
    const reachable = peer?.up === true && isSame && !isSilentAtLeader(replica, peers, memberId);
    return {
      nodeId,
      memberId,
      name,
      role,
      reachable,
      awayMs: reachable ? null : Math.round(absenceMs(input, nodeId)),
      host: hostOf(links.find((link) => link.nodeId === nodeId)?.url ?? null),
      api,
      https: typeof https === "string" ? https : null,
      etcd: typeof etcd === "string" ? etcd : null,
      replication: replicationStatus(replica, memberId),
    };
  };
  const { voters, outgoing } = replica;
  const isIncoming = (voter: string): boolean => outgoing.length > 0 && !outgoing.includes(voter);
  return [
    ...voters.map((voter) => toStatus(voter, isIncoming(voter) ? "incoming" : "voter")),
    ...outgoing.filter((voter) => !voters.includes(voter)).map((voter) => toStatus(voter, "outgoing")),
    ...replica.learners.map((learner) => toStatus(learner, "learner")),
  ];
}

function replicationStatus({ peers }: ReplicaStatus, memberId: string): MemberStatus["replication"] {
  const peer = peers?.find(({ member }) => member === memberId);
  if (peer === undefined) return null;
  const { match: matchIndex, state, isActive, isLate, isSilent, isResting, rttMs } = peer;
  return {
    matchIndex,
    state,
    isActive,
    ...(isLate && { isLate }),
    ...(isSilent && { isSilent }),
    isResting,
    rttMs: rttMs === null ? null : Math.round(rttMs * 10) / 10,
  };
}

function snapshotStatus(replica: ReplicaStatus | null): AgentStatus["raft"]["snapshot"] {
  if (replica === null || replica.snapshot === null) return null;
  const { source, position, ...progress } = replica.snapshot;
  return { from: source, index: position.index, ...progress };
}

function leaderStatus(
  leader: string | null,
  members: readonly MemberStatus[],
): AgentStatus["raft"]["leader"] {
  if (leader === null) return null;
  const nodeId = nodeIdOf(leader);
  const member = members.find((each) => each.memberId === leader);
  return { nodeId, name: member?.name || nodeId.slice(0, 8), api: member?.api ?? null };
}
