import { getApi } from "../api-client.ts";
import type { ApiAddress } from "../api-flags.ts";
import { parseStatus } from "../fetch-status.ts";
import { type Part, toParts } from "./part.ts";

const TIMEOUT_MS = 15_000;

/** Returns the parts that the agent reports on. The list is empty if the agent does not respond. */
export async function observeAgent(apis: readonly ApiAddress[]): Promise<readonly Part[]> {
  const status = await getApi(apis, "/status", TIMEOUT_MS)
    .then(parseStatus)
    .catch(() => null);
  if (status === null) return [];
  const { node, raft, unready, fleet, update, kubernetes, devices } = status;
  const canQuery = await getApi(apis, "/db/query?level=linearizable&q=SELECT%201", TIMEOUT_MS).then(
    ({ text }) => text.includes('"values"'),
    () => false,
  );
  const hasReplica =
    raft.role === "spare" || (raft.replicaFault === null && unready.store === null && !raft.isStuck);
  return toParts({
    "the agent": true,
    "access to the cluster": canQuery,
    // Include the member ID, so that the lists from before and after an update differ if the box lost its data and rejoined.
    [`the replica ${node.memberId}`]: hasReplica,
    "the Kubernetes node": kubernetes?.boxes.some(({ nodeId, isReady }) => nodeId === node.id && isReady),
    // An agent starts without a listener that the fleet has set if it cannot open it.
    "the HTTPS listener": node.https !== null,
    "the broker for devices": devices !== undefined,
    "the site's uplink": fleet?.isLinked,
    "the agent's access to the installer": update?.hasInstaller,
  });
}
