import type { Peer } from "../../bus/mesh/peer-table.ts";
import type { Logger } from "../../platform/logger.ts";
import { isOfAnotherCluster } from "../view/status.ts";

/** Bounds memory if cluster IDs are forged. Real sites have far fewer clusters. */
const STRANGERS_MAX = 64;
/** Longer than a blank cluster needs to dissolve and join the other one. */
const STAY_MS = 15_000;

/** Logs one warning for each other cluster that has the same name and does not go away. */
export class OtherClusters {
  readonly #logger: Logger;
  /** The time at which each cluster was first seen, by cluster ID; null once the warning is logged. */
  readonly #seenMs = new Map<string, number | null>();

  constructor(logger: Logger) {
    this.#logger = logger;
  }

  /** Call this on every tick. `clusterId` is this node's cluster, or null if it has none. */
  look(peers: ReadonlyMap<string, Peer>, clusterId: string | null, nowMs: number): void {
    const others = [...peers.values()].filter((peer) => isOfAnotherCluster(peer, clusterId));
    const ids = new Set(others.map(({ presence }) => presence?.clusterId));
    for (const [id, seenMs] of this.#seenMs) if (seenMs !== null && !ids.has(id)) this.#seenMs.delete(id);
    for (const { nodeId, presence } of others) this.#see(presence?.clusterId ?? "", nodeId, nowMs);
  }

  #see(cluster: string, node: string, nowMs: number): void {
    const seenMs = this.#seenMs.get(cluster);
    if (seenMs === undefined && this.#seenMs.size < STRANGERS_MAX) this.#seenMs.set(cluster, nowMs);
    if (seenMs == null || nowMs - seenMs < STAY_MS) return;
    this.#seenMs.set(cluster, null);
    const message =
      "Another cluster has the same name. Both can keep running. To merge them, stop the nodes of one and empty their data directories, which loses that cluster's data. A single node can instead rejoin with a token from `trivet token create`.";
    this.#logger.log("warn", message, { node, cluster });
  }
}
