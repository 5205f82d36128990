import type { TlsPeer } from "../seal/seal.ts";
import type { PathState } from "./path-health.ts";

export interface Choice {
  /** The routes that each get a copy of the datagram. If one is proven, it comes last. Empty if there is no route. */
  readonly routes: readonly Route[];
  /** True if the shortest route is silent. */
  readonly isDetour: boolean;
}

/**
 * Chooses the routes for a datagram from `ways`, which is sorted shortest first. Normally that is just the first route. If it is silent,
 * copies go over the following routes up to the first proven one, and silent routes are retried occasionally. The receiver keeps whichever
 * copy arrives first.
 *
 * If all routes are silent, they are tried in turn, because the node may come back on any of them.
 */
export function chooseRoutes(
  ways: Iterable<Route>,
  health: {
    readonly state: (route: Route) => PathState;
    /** Returns when this route was last used. */
    readonly sentMs: (route: Route) => number;
  },
): Choice {
  const routes: Route[] = [];
  let longestUnused: Route | null = null;
  for (const route of ways) {
    const state = health.state(route);
    if (state === "silent" || state === "due") {
      if (longestUnused === null || health.sentMs(route) < health.sentMs(longestUnused))
        longestUnused = route;
      if (state === "due") routes.push(route);
      continue;
    }
    routes.push(route);
    if (state === "proven" || longestUnused === null) break;
  }
  if (routes.length === 0 && longestUnused !== null) routes.push(longestUnused);
  return { routes, isDetour: longestUnused !== null };
}

/** The path number of this node's own broker. Links to other brokers get higher numbers. */
export const OWN_BROKER_PATH = 0;

/** A route for datagrams to one node, through one broker. */
export interface Route {
  /** This node's number for the broker. */
  readonly path: number;
  /** The node that runs the broker, if TLS has proved its identity. */
  readonly tlsPeer?: TlsPeer;
  /** Hands a datagram to the network. Returns false, and drops it, if the route is closed or congested. */
  send(inbox: string, payload: Buffer): boolean;
  /** Returns the number of bytes already queued on this route. */
  backlogBytes(inbox: string): number;
}

/** A connection from this agent to a broker of the bus. */
export interface LinkStatus {
  readonly url: string;
  /** The node that runs the embedded broker; null for a site broker, or while unknown. */
  readonly nodeId: string | null;
  readonly up: boolean;
  /** Why the link is down, for people. Empty if it is up. */
  readonly reason: string;
  /** Why the link is down, for programs. Null if it is up. `unresponsive` means that the broker did not respond in time. */
  readonly code: "unresponsive" | "disconnected" | null;
}
