import { type AgentStatus, apiAlong, type MemberStatus } from "../../membership/view/agent-status.ts";
import { type ApiRequest, hostOf } from "../http/api-request.ts";
import { type Answer, JSON_HEADERS } from "../http/error-response.ts";
import { QueryString } from "../http/query-string.ts";

/**
 * Redirects a request with the `redirect` parameter to the leader. Returns null if this node should serve the request itself, because it is
 * the leader or knows no leader address that the client can reach.
 */
export function redirectToLeader(request: ApiRequest, status: () => AgentStatus): Answer | null {
  const { target, listener } = request;
  // A client on the Unix socket needs no token here, but might need one at the leader.
  if (listener === "socket" || !target.query.includes("redirect")) return null;
  const parameters = new QueryString(target.query);
  if (!parameters.flag("redirect") || parameters.text("level") === "none") return null;
  const now = status();
  const leader = now.members.find(({ nodeId }) => nodeId === now.raft.leader?.nodeId);
  if (leader === undefined || leader.nodeId === now.node.id) return null;
  const api = apiFor(leader, request, now);
  if (api === null) return null;
  const location = `${api}${target.path}?${target.query}`;
  return { status: 301, headers: { ...JSON_HEADERS, location }, body: "" };
}

/** Returns the API URL at which the sender of `request` can reach `member`. See `apiAlong`. */
export function apiFor(member: MemberStatus, request: ApiRequest, status: AgentStatus): string | null {
  return apiAlong(member, { isNetwork: request.listener === "network", host: hostOf(request) ?? "" }, status);
}
