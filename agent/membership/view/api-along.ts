import type { AgentStatus, MemberStatus } from "./agent-status.ts";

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
