import type { AgentStatus, MemberStatus } from "../../membership/view/agent-status.ts";
import { type ApiRequest, hostOf } from "../http/api-request.ts";
import { type Answer, JSON_HEADERS } from "../http/error-response.ts";
import { QueryString } from "../http/query-string.ts";

/**
 * With `redirect` a client wants to go to the leader itself. Null where this node serves the request instead: it leads, or no leader is
 * known whose API the client could reach.
 */
export function redirectToLeader(request: ApiRequest, status: () => AgentStatus): Answer | null {
  const { target, door } = request;
  // Who came over the socket needs no token here, and might need one there.
  if (door === "socket" || !target.query.includes("redirect")) return null;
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

/** How somebody has reached this node. */
interface Way {
  readonly isNetwork: boolean;
  /** Host and perhaps port by which he knows this node. */
  readonly host: string;
}

/** Each machine has such an address for itself. */
const LOOPBACK = /^\w+:\/\/(?:127\.|localhost|\[::1\])/i;
const WILDCARD = /(?<=^\w+:\/\/)(?:0\.0\.0\.0|\[::\])/;
const HOST = /(?<=^\w+:\/\/)(?:\[.*\]|[^:/]+)/;

/** As `apiAlong`, for who has sent `request`. */
export function apiFor(member: MemberStatus, request: ApiRequest, status: AgentStatus): string | null {
  return apiAlong(member, { isNetwork: request.door === "network", host: hostOf(request) ?? "" }, status);
}

/**
 * Base URL at which who came this way reaches the API of a member; null if he cannot, or nobody here knows how. It leads to a door like the one
 * that he came through: for another he may have no token, or no authority to trust.
 */
export function apiAlong(
  { nodeId, api, https }: MemberStatus,
  { isNetwork, host }: Way,
  { node, links }: Pick<AgentStatus, "node" | "links">,
): string | null {
  const here = `https://${host}`;
  const broker = links.find((link) => link.nodeId === nodeId)?.url ?? "";
  // Where its broker is reached by such an address, the node is on this machine.
  const isHere = nodeId === node.id || LOOPBACK.test(broker);
  const [seenAt = ""] = HOST.exec(isHere ? here : broker) ?? [];
  const url = (isNetwork ? https : api)?.replace(WILDCARD, () => seenAt) ?? "";
  if (!URL.canParse(url)) return null;
  const isLocal = !isNetwork || LOOPBACK.test(here);
  return LOOPBACK.test(url) && !(isHere && isLocal) ? null : new URL(url).origin;
}

/** The APIs of the members on this node's machine, for a client there. The boxes of `trivet dev --kubernetes` have their ports there, too. */
export function localApisOf(status: AgentStatus): readonly string[] {
  const way = { isNetwork: false, host: "127.0.0.1" };
  return status.members
    .flatMap((member) => (status.cluster.name === "dev" ? member.api : apiAlong(member, way, status)) ?? [])
    .filter((url) => LOOPBACK.test(url));
}
