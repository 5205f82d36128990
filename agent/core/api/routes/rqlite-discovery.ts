import { TrivetError } from "../../../platform/trivet-error.ts";
import { type AgentStatus, apiUrlFor, type MemberStatus } from "../../status/agent-status.ts";
import { describeHealth } from "../../status/health.ts";
import { type ApiRequest, parseHost } from "../http/api-request.ts";
import { type ApiResponse, JSON_HEADERS } from "../http/api-response.ts";

/** A node in the format that rqlite's clients use for discovery. It is built from this node's status, without contacting other nodes. */
interface RqliteNode {
  readonly id: string;
  /** The node's API URL. As in rqlite, it is omitted if the client would not be able to reach it. */
  readonly api_addr?: string;
  /** In rqlite this is the Raft address. Trivet's nodes have none, so it holds the node id. */
  readonly addr: string;
  readonly voter: boolean;
  readonly reachable: boolean;
  readonly leader: boolean;
  /** The round-trip time to the node, in seconds. Only the leader measures it, so other nodes report 0. */
  readonly time: number;
  readonly error?: string;
}

/** Serves `/nodes`. Returns the voters as an object keyed by id, or as a list with `ver=2`. The `nonvoters` parameter adds the learners. */
export function listNodes(status: AgentStatus, request: ApiRequest): object {
  const { parameters } = request;
  const hasAll = parameters.flag("nonvoters");
  const members = status.members.filter(({ role }) => hasAll || role !== "learner");
  const nodes = members.map((member) => toNode(member, request, status));
  if (parameters.choice("ver", ["1", "2"], "1") === "2") return { nodes };
  return Object.fromEntries(nodes.map((node) => [node.id, node]));
}

/** Serves `/leader`. Throws `no-leader`. */
export function findLeader(status: AgentStatus, request: ApiRequest): RqliteNode {
  const leader = status.members.find(({ nodeId }) => nodeId === status.raft.leader?.nodeId);
  if (leader === undefined)
    throw new TrivetError("no-leader", `There is no leader. Status: ${describeHealth(status)}`);
  return toNode(leader, request, status);
}

/** Returns the fields of `/status` that exist for compatibility with rqlite. */
export function rqliteStatus({ version, node, raft, members, unready }: AgentStatus): object {
  const { leader, role } = raft;
  const nodes = members.map((member) => {
    const suffrage = member.role === "learner" ? "Nonvoter" : "Voter";
    return { id: member.nodeId, addr: member.nodeId, suffrage };
  });
  return {
    build: { version },
    http: { bind_addr: node.api?.replace(/^\w+:\/\//, "") ?? "" },
    store: {
      node_id: node.id,
      leader: { node_id: leader?.nodeId ?? "", addr: leader?.nodeId ?? "" },
      nodes,
      raft: { state: role === "leader" ? "Leader" : "Follower" },
      ready: unready.leader === null && unready.store === null,
    },
  };
}

function toNode(member: MemberStatus, request: ApiRequest, status: AgentStatus): RqliteNode {
  const { nodeId, role, reachable, replication } = member;
  const api = apiFor(member, request, status);
  return {
    id: nodeId,
    ...(api !== null && { api_addr: api }),
    addr: nodeId,
    voter: role !== "learner",
    reachable,
    leader: nodeId === status.raft.leader?.nodeId,
    time: (replication?.rttMs ?? 0) / 1_000,
    ...(reachable ? {} : { error: "not reachable" }),
  };
}

/**
 * Returns a redirect to the leader if the request has the `redirect` parameter. Returns null if this node should serve the request itself,
 * for example because it is the leader, or because it knows no leader address that the client can reach.
 */
export function redirectToLeader(request: ApiRequest, status: () => AgentStatus): ApiResponse | null {
  const { target, parameters, listener } = request;
  // Never redirect a client on the Unix socket: it needs no token here, but might need one at the leader.
  if (listener === "socket" || !parameters.flag("redirect") || parameters.text("level") === "none")
    return null;
  const now = status();
  const leader = now.members.find(({ nodeId }) => nodeId === now.raft.leader?.nodeId);
  if (leader === undefined || leader.nodeId === now.node.id) return null;
  const api = apiFor(leader, request, now);
  if (api === null) return null;
  const location = `${api}${target.path}?${target.query}`;
  return { status: 301, headers: { ...JSON_HEADERS, location }, body: "" };
}

/** Returns the API URL at which the sender of `request` can reach `member`. See `apiUrlFor`. */
export function apiFor(member: MemberStatus, request: ApiRequest, status: AgentStatus): string | null {
  const client = { isNetwork: request.listener === "network", host: parseHost(request) ?? "" };
  return apiUrlFor(member, client, status);
}
