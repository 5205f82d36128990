import { nullable, text } from "../../../platform/encoding/codec.ts";
import { isTrivetError } from "../../../platform/trivet-error.ts";
import type { Services } from "../../status/service.ts";
import { peersIn } from "../presence.ts";
import type { NodeLifecycleOptions } from "./node-lifecycle.ts";

/** Asks a node whether it can find the box of another node. */
const LOOK_FOR = "cluster/look-for";
const SIGN = nullable(text);
/** Longer than any `Service.lookFor` takes. */
const TIMEOUT_MS = 65_000;

type NodeSearchOptions = Pick<NodeLifecycleOptions, "bus" | "scope" | "data" | "node"> & {
  readonly services: Services;
};

/**
 * Lets the other nodes search from this box, and returns the function that searches from all reachable boxes. A box that one agent cannot
 * hear may still run, and go on writing to its volumes after the site has restored them elsewhere.
 *
 * That function resolves with a clause that says where the box was found, or with null. A box that does not respond has found nothing.
 */
export function startNodeSearch(options: NodeSearchOptions): (nodeId: string) => Promise<string | null> {
  const { bus, scope, data, node, services } = options;
  const lookHere = async (nodeId: string): Promise<string | null> => {
    if (bus.peers().get(nodeId)?.up === true) return `${node.name} is in contact with its agent`;
    const sign = await services.lookFor(nodeId);
    return sign && `${node.name} finds that ${sign}`;
  };
  const ask = (other: string, nodeId: string): Promise<string | null> =>
    bus
      .request(other, LOOK_FOR, text.encode(nodeId), { timeoutMs: TIMEOUT_MS, signal: scope.signal })
      .then(SIGN.decode, (error: unknown) => {
        if (!isTrivetError(error)) throw error;
        return null;
      });
  scope.defer(bus.handle(LOOK_FOR, async (_from, body) => SIGN.encode(await lookHere(text.decode(body)))));
  return async (nodeId) => {
    const others = peersIn(bus.peers(), data.clusterId ?? "").map((peer) => ask(peer.nodeId, nodeId));
    const signs = await Promise.all([lookHere(nodeId), ...others]);
    return signs.find((sign) => sign !== null) ?? null;
  };
}
