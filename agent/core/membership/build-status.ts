import { fieldsOf } from "../../platform/encoding/codec.ts";
import type { Peer } from "../bus/mesh/peer-table.ts";
import type { LinkStatus } from "../bus/open-broker-client.ts";
import { describeTime } from "../placement/plan/explain.ts";
import { isHung, type ReplicaStatus } from "../replica/member/replica-status.ts";
import { nodeIdOf } from "../replica/member-id.ts";
import type { KeyStatus } from "../security/keys/key-manager.ts";
import type { AgentStatus, MemberStatus, Unready } from "../status/agent-status.ts";
import {
  assessHealth,
  describeKeyMismatches,
  findCutOff,
  findObstacles,
  findRemoval,
  type Health,
  HOW_TO_JOIN,
  HOW_TO_MOVE,
  headlineOf,
} from "../status/health.ts";
import { announcedProblems, mayStandIn, summarize } from "../status/node-problems.ts";
import { hostOf } from "../status/node-summaries.ts";
import type { ProblemId } from "../status/problem-kinds.ts";
import { createProblem, type Problem, worstFirst } from "../status/problems.ts";
import { isOfAnotherCluster } from "./cluster-merge.ts";
import { chooseFounder, parseNewcomer } from "./founders.ts";
import { allMembers } from "./member-sets.ts";
import {
  announcedMembers,
  isBanned,
  isMember,
  lastAnnouncedMembers,
  replicaHolders,
  routeReads,
} from "./presence.ts";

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
  /** This node's own problems, which it announces to the others. */
  readonly nodeProblems: readonly Problem[];
  /** See `Service.problems`. */
  readonly serviceProblems: readonly Problem[];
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
  const leader = leaderStatus(replica?.leader ?? null, members);
  const unready = findObstacles({
    replica,
    reads: routeReads({
      isMember: isInConfiguration,
      replicaFault: replica?.replicaFault ?? null,
      othersHaveReplica: holders.some(({ isSound }) => isSound),
    }),
    problems: problemsAt(input, input.identity.id),
    leader: leader && { name: leader.name, problems: problemsAt(input, leader.nodeId) },
    voters: members
      .filter(({ memberId }) => replica?.voters.includes(memberId))
      .map(({ nodeId, reachable }) => (reachable ? problemsAt(input, nodeId) : null)),
    outage: health.outage,
  });
  const problems = listProblems(input, health, members, unready);
  const summary = [
    headlineOf(health, problems),
    ...(health.voters > 0 && replica?.outgoing.length ? ["a membership change is in progress"] : []),
    ...(announced === null ? [] : ["this node holds no data and forwards requests"]),
  ];
  return {
    version,
    problems,
    node: { ...input.identity, ...node, uptimeMs: Math.round(input.uptimeMs) },
    cluster: {
      name: input.clusterName,
      id: input.clusterId,
      health: summary.join("; "),
      voters: health.voters,
      votersReachable: health.votersReachable,
      failuresTolerated: health.failuresTolerated,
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
      isFull: leader !== null && problemsAt(input, leader.nodeId).includes("the-etcd-quota-is-exceeded"),
    },
    unready,
    members,
    links: input.links,
  };
}

const REMOVED = "This node was removed from its cluster, so the others ignore it.";
const NO_KEY = "This node has only a provisional key, so it cannot join other boxes.";

function listProblems(
  input: StatusInput,
  health: Health,
  members: readonly MemberStatus[],
  unready: Unready,
): readonly Problem[] {
  if (isBanned(input.peers.values(), input.identity.id))
    return [createProblem("a-node-was-removed", "cluster", REMOVED)];
  const announced = [...input.peers.values()].flatMap((peer) =>
    announcedProblems(peer).map((id) =>
      createProblem(id, peerName(peer), `${summarize(peerName(peer), id)}.`),
    ),
  );
  const noWrites = input.replica?.leader ? `The leader ${unready.leader}.` : "There is no leader.";
  return worstFirst([
    ...(health.failuresTolerated >= 0 && unready.leader !== null
      ? [createProblem("the-cluster-accepts-no-writes", "cluster", noWrites)]
      : []),
    ...(health.voters > 0 ? findUnreachable(input, members) : []),
    ...health.problems,
    ...input.nodeProblems,
    ...announced,
    ...findSlow(input, members),
    ...findStrangers(input, health, members),
    ...(input.keys.isProvisional ? [createProblem("a-node-has-no-cluster-key", "cluster", NO_KEY)] : []),
    ...input.serviceProblems,
  ]);
}

/** Also finds the nodes that hold no data, such as a dead box that another has replaced. They count until someone removes them. */
function findUnreachable(input: StatusInput, members: readonly MemberStatus[]): readonly Problem[] {
  const { identity, clusterId, peers, names } = input;
  const isSpareDown = (nodeId: string): boolean => {
    if (nodeId === identity.id || members.some((member) => member.nodeId === nodeId)) return false;
    const peer = peers.get(nodeId);
    return !peer?.up || peer.presence?.clusterId !== clusterId;
  };
  const spares = [...names].flatMap(([nodeId, name]) => (isSpareDown(nodeId) ? [{ nodeId, name }] : []));
  return [...members.filter(({ reachable }) => !reachable), ...spares].map((node) => {
    const awayMs = absenceMs(input, node.nodeId);
    const since = awayMs < 1_000 ? "" : ` (for ${describeTime(awayMs)})`;
    return createProblem("a-node-is-unreachable", nameOf(node), `${nameOf(node)} is unreachable${since}.`);
  });
}

/** Finds the voters that the leader measures as much slower than the others. */
function findSlow(input: StatusInput, members: readonly MemberStatus[]): readonly Problem[] {
  const announced = fieldsOf(announcedByLeader(input.replica, input.peers, "slow"));
  return members.flatMap((member) => {
    const cause = member.replication?.slow ?? announced[member.memberId];
    const name = nameOf(member);
    // A full disk or a stuck database delays a node's writes too, and the node names that cause itself.
    if (!cause || !member.reachable || !mayStandIn(problemsAt(input, member.nodeId))) return [];
    return cause === "disk"
      ? createProblem("a-disk-is-slow", name, `${name} has a much slower disk than the other voters.`)
      : createProblem("a-node-is-slow", name, `${name} responds much more slowly than the other voters.`);
  });
}

/** Finds the nodes nearby that are in another cluster with the same name, or use another cluster key. */
function findStrangers(
  input: StatusInput,
  health: Health,
  members: readonly MemberStatus[],
): readonly Problem[] {
  const { peers, clusterId, keyMismatches } = input;
  // If a member uses another key, the cluster may be healthy and may have removed this node. Do not advise a recovery in that case.
  const mayBeRemoved = members.some(({ nodeId }) => keyMismatches.includes(nodeId));
  const isStranded = members.length > 1 && health.failuresTolerated < 0 && !mayBeRemoved;
  const remedy = members.length === 1 ? HOW_TO_JOIN : isStranded ? HOW_TO_MOVE : undefined;
  const problems: Problem[] = [...peers.values()]
    .filter((peer) => isOfAnotherCluster(peer, clusterId))
    .map(peerName)
    .map((name) =>
      createProblem(
        "there-are-two-clusters",
        name,
        `${name} is in another cluster with the same name.`,
        remedy,
      ),
    );
  if (keyMismatches.length > 0)
    problems.push(
      createProblem("nodes-use-different-keys", "cluster", describeKeyMismatches(keyMismatches), remedy),
    );
  return problems;
}

function clusterHealth(input: StatusInput, members: readonly MemberStatus[]): Health {
  const { replica } = input;
  if (replica === null || !knowsMembers(replica)) {
    const isDamaged = input.nodeProblems.some(({ id }) => id === "data-is-corrupt");
    const cutOff = findCutOff(input.node.broker, input.links) ?? findRemoval(input.keyMismatches);
    const founding = input.clusterId === null ? describeFounding(input) : null;
    const outage = isDamaged
      ? "damaged: this node's data is corrupt, so the node is out of service"
      : founding !== null
        ? `waiting: ${founding.text}`
        : replica === null || replica.leader === null
          ? "waiting: this node has joined a cluster but has not reached a leader yet"
          : "waiting: this node is downloading the data from its cluster";
    const problem = createProblem(
      "the-cluster-is-not-ready",
      "cluster",
      "This node cannot serve requests yet.",
      founding?.remedy,
    );
    const problems = [problem, ...(cutOff ? [cutOff] : [])];
    return { outage, problems, voters: 0, votersReachable: 0, failuresTolerated: -1 };
  }
  return votersHealth(input, replica, members);
}

const HOW_TO_START =
  "If the site is running, check this box's cable and switch port. If the site is new, switch on its other boxes. To start it with fewer, lower the setting bootstrap-expect, or run `trivet card` again with --boxes.";

/** Describes what a node without a cluster is waiting for. `packaging/card.sh` looks for the words "too few nodes". */
function describeFounding({ identity, peers, expect }: StatusInput): { text: string; remedy?: string } {
  const up = [...peers.values()].filter((peer) => peer.up);
  if (up.some(({ presence }) => typeof presence?.clusterId === "string"))
    return { text: "a cluster was found, but this node has not joined it yet" };
  const found = up.length + 1;
  if (found < expect)
    return { text: `too few nodes to create a cluster (${found} of ${expect} are up)`, remedy: HOW_TO_START };
  const self = { nodeId: identity.id, expect, awaitsCluster: false };
  const founder = chooseFounder([self, ...up.flatMap(parseNewcomer)]) ?? self;
  if (founder === self) return { text: "this node will create a cluster unless it discovers one" };
  const name = peers.get(founder.nodeId)?.presence?.name || founder.nodeId.slice(0, 8);
  return { text: `${name} will create the cluster` };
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
    const problems = reachable.map(({ nodeId }) => problemsAt(input, nodeId));
    return assessHealth({
      nodes: Math.max(input.size, members.length),
      voters: voters.length,
      votersReachable: reachable.length,
      impaired: problems.filter((ids) => !mayStandIn(ids)).length,
      forked: problems.filter((ids) => ids.includes("logs-conflict")).length,
      empty: problems.filter((ids) => ids.includes("no-node-can-send-a-snapshot")).length,
      hasLeader: replica.leader !== null,
      isFull: replica.leader !== null && isFull(problemsAt(input, nodeIdOf(replica.leader))),
      cutOff: findCutOff(input.node.broker, input.links) ?? findRemoval(mismatches),
    });
  };
  const next = healthOfSet(replica.voters);
  if (replica.outgoing.length === 0) return next;
  // During a membership change, every decision needs a quorum of both voter sets, so report the less healthy one.
  const before = healthOfSet(replica.outgoing);
  return before.failuresTolerated < next.failuresTolerated ? before : next;
}

function isFull(ids: readonly ProblemId[]): boolean {
  return ids.includes("a-disk-is-nearly-full") || ids.includes("a-disk-is-full");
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

function problemsAt({ identity, nodeProblems, peers }: StatusInput, nodeId: string): readonly ProblemId[] {
  if (nodeId === identity.id) return nodeProblems.map(({ id }) => id);
  const peer = peers.get(nodeId);
  return peer === undefined ? [] : announcedProblems(peer);
}

function nameOf({ name, nodeId }: Pick<MemberStatus, "name" | "nodeId">): string {
  return name || nodeId.slice(0, 8);
}

function peerName({ nodeId, presence }: Peer): string {
  return nameOf({ nodeId, name: presence?.name ?? "" });
}

/** True if the member no longer responds to the leader. The leader announces silent members, since it detects them long before the bus. */
function isSilentAtLeader(replica: ReplicaStatus, peers: StatusInput["peers"], memberId: string): boolean {
  if (replica.peers !== null)
    return replica.peers.some(({ member, isSilent }) => member === memberId && isSilent);
  const announced = announcedByLeader(replica, peers, "silent");
  return Array.isArray(announced) && announced.includes(memberId);
}

function announcedByLeader(
  replica: ReplicaStatus | null,
  peers: StatusInput["peers"],
  field: "silent" | "slow",
): unknown {
  return replica?.leader ? peers.get(nodeIdOf(replica.leader))?.presence?.extra?.[field] : undefined;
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
  const { match: matchIndex, state, isActive, isLate, isSilent, isResting, rttMs, slowness } = peer;
  return {
    matchIndex,
    state,
    isActive,
    ...(isLate && { isLate }),
    ...(isSilent && { isSilent }),
    ...(slowness?.isLasting && { slow: slowness.cause }),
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
