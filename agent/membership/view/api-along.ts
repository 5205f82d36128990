import type { AgentStatus, MemberStatus } from "./agent-status.ts";

/** Describes how a client reached this node. */
interface Way {
  readonly isNetwork: boolean;
  /** The host and optional port that the client used. */
  readonly host: string;
}

/** Loopback URLs, which only work on the same machine. */
const LOOPBACK = /^\w+:\/\/(?:127\.|localhost|\[::1\])/i;
const WILDCARD = /(?<=^\w+:\/\/)(?:0\.0\.0\.0|\[::\])/;
const HOST = /(?<=^\w+:\/\/)(?:\[.*\]|[^:/]+)/;

/**
 * Returns the base URL at which this client can reach a member's API, or null if there is none or it is unknown. The URL leads to the same
 * kind of listener that the client used, because the client may lack a token or a trusted CA for the other kind.
 */
export function apiAlong(
  { nodeId, api, https }: MemberStatus,
  { isNetwork, host }: Way,
  { node, links }: Pick<AgentStatus, "node" | "links">,
): string | null {
  const here = `https://${host}`;
  const broker = links.find((link) => link.nodeId === nodeId)?.url ?? "";
  // A node whose broker has a loopback address runs on this machine.
  const isHere = nodeId === node.id || LOOPBACK.test(broker);
  const [seenAt = ""] = HOST.exec(isHere ? here : broker) ?? [];
  const url = (isNetwork ? https : api)?.replace(WILDCARD, () => seenAt) ?? "";
  if (!URL.canParse(url)) return null;
  const isLocal = !isNetwork || LOOPBACK.test(here);
  return LOOPBACK.test(url) && !(isHere && isLocal) ? null : new URL(url).origin;
}

/** Returns the API URLs of the members on this machine, for a local client. The boxes of `trivet dev --kubernetes` count as local. */
export function localApisOf(status: AgentStatus): readonly string[] {
  const way = { isNetwork: false, host: "127.0.0.1" };
  return status.members
    .flatMap((member) => (status.cluster.name === "dev" ? member.api : apiAlong(member, way, status)) ?? [])
    .filter((url) => LOOPBACK.test(url));
}
