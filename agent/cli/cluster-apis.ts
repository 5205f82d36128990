import { type AgentStatus, localApiUrls } from "../core/status/agent-status.ts";
import { type ApiAddress, DEFAULT_API, explicitUrls, resolveApis } from "./api-flags.ts";
import { type ParsedArguments, printNote } from "./command.ts";
import { fetchStatus } from "./fetch-status.ts";

/** The APIs of the other `trivet dev` nodes, which use the ports that follow the default port. */
const NEXT_APIS = Array.from({ length: 8 }, (_, nth) => `http://127.0.0.1:${4002 + nth}`);
const DEFAULT_TIMEOUT_MS = 1_000;
/** The timeout for probing `NEXT_APIS`. It is longer than `DEFAULT_TIMEOUT_MS`, because the command fails if none of them responds. */
const NEXT_TIMEOUT_MS = 5_000;

/**
 * Like `resolveApis`, but for commands that any node can serve. If the user named no API, the other local nodes of the same cluster are
 * added as fallbacks. Requests then carry the cluster ID, because an agent of another cluster may take over a port at any time.
 *
 * If the default API does not respond, this probes `NEXT_APIS` for another node of the same cluster.
 */
export async function resolveClusterApis(args: ParsedArguments): Promise<readonly ApiAddress[]> {
  const apis = resolveApis(args);
  const [usual] = apis;
  // Add fallbacks only for the default API, and only without an access token, which must never go to a port that the user did not choose.
  if (usual?.url !== DEFAULT_API || usual.token !== null || explicitUrls(args).length > 0) return apis;
  const status = await fetchStatus(DEFAULT_API, DEFAULT_TIMEOUT_MS).catch(async () => {
    const other = await Promise.any(NEXT_APIS.map(findNeighbour)).catch(() => null);
    const which = other && `${other.node.name} of cluster ${other.cluster.name}`;
    if (which) printNote(`trivet: ${DEFAULT_API} is not responding; using ${which}`);
    return other;
  });
  const clusterId = status?.cluster.id;
  if (!status || !clusterId) return apis;
  const urls = new Set([status.node.api ?? DEFAULT_API, ...localApiUrls(status)]);
  return urls.size > 1 ? [...urls].map((url) => ({ ...usual, url, clusterId })) : apis;
}

async function findNeighbour(url: string): Promise<AgentStatus> {
  const status = await fetchStatus(url, NEXT_TIMEOUT_MS);
  if (localApiUrls(status).includes(DEFAULT_API) || isUsualDev(status)) return status;
  throw new Error(`${url} belongs to another cluster`);
}

/**
 * Guesses from a node's name and port whether it is in the same `trivet dev` cluster as node-1, which serves the default API. Normally the
 * node's status lists node-1's API. The guess is needed if node-1 was removed, or has been down ever since the node started.
 */
function isUsualDev({ cluster, node, members }: AgentStatus): boolean {
  const isKnown = members.some(({ name, api }) => name === "node-1" && api !== null);
  return (
    cluster.name === "dev" && !isKnown && node.api === node.name.replace("node-", "http://127.0.0.1:400")
  );
}
