import type { Context } from "../../../platform/async/context.ts";
import type { Timeout } from "../../../platform/async/scope.ts";
import type { BusLimits } from "../bus-limits.ts";
import type { TlsPeer } from "../encryption/cluster-cipher.ts";

/** A path is the number that this node gives to a broker. Its own broker has path 0, and links to other brokers get higher numbers. */
export const OWN_BROKER_PATH = 0;

/** A route for datagrams to one node, through one broker. */
export interface Route {
  /** The number that this node has assigned to the route's broker. */
  readonly path: number;
  /** The node that runs the broker, if TLS has proved its identity. */
  readonly tlsPeer?: TlsPeer;
  /** Hands a datagram to the network. Returns false, and drops it, if the route is closed or congested. */
  send(inbox: string, payload: Buffer): boolean;
  /** Returns the number of bytes already queued on this route. */
  backlogBytes(inbox: string): number;
}

export interface Choice {
  /** The routes on which to send the datagram. A route that is known to work (`proven`) comes last. Empty if there is no route. */
  readonly routes: readonly Route[];
  /** True if the shortest route is silent, which means that a confirmation on it is overdue. */
  readonly isDetour: boolean;
}

/**
 * Chooses the routes for a datagram from `candidates`, which is sorted shortest first. See `PathState` for the states of a route.
 * - Normally, only the first route is chosen.
 * - If the first route is silent, the following routes are chosen, up to and including the first proven one. Silent routes are skipped,
 *   except for an occasional retry. The receiver keeps whichever copy arrives first.
 * - If all routes are silent, they are tried in turn, because the node may come back on any of them.
 */
export function chooseRoutes(
  candidates: Iterable<Route>,
  health: {
    readonly state: (route: Route) => PathState;
    /** Returns the time at which this route was last used. */
    readonly sentMs: (route: Route) => number;
  },
): Choice {
  const routes: Route[] = [];
  let longestUnused: Route | null = null;
  for (const route of candidates) {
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

export type PathState =
  /** A datagram on this path was confirmed recently, and no other path has fallen silent since. */
  | "proven"
  /** The path has no recent confirmation, but none is overdue. */
  | "untried"
  /** A confirmation is overdue. */
  | "silent"
  /** The path is silent, but it is time to retry it. */
  | "due";

interface PathRecord {
  /** The time at which the oldest unconfirmed datagram was sent; null if all are confirmed. */
  unconfirmedMs: number | null;
  sentMs: number;
  confirmedMs: number;
  /** The longest that a recent confirmation took to arrive. */
  slowestMs: number;
}

type PathLimits = Pick<BusLimits, "silenceMs" | "silenceMsMax" | "probeMs">;

/** Each confirmation decays `slowestMs` by this fraction. */
const DECAY = 0.1;
/** A confirmation is overdue after this multiple of the path's `slowestMs`, clamped between `silenceMs` and `silenceMsMax`. */
const TIMEOUT_FACTOR = 2;

/**
 * Tracks which paths to each node work, based on that node's confirmations. A connection can stay open for many seconds after the network
 * has stopped carrying its data. A path is this node's number for a broker.
 *
 * Receivers confirm paths, not individual datagrams. So a busy path that makes progress is never silent, however long its queue is.
 */
export class PathHealth {
  readonly #limits: PathLimits;
  readonly #nodes = new Map<string, Map<number, PathRecord>>();

  constructor(limits: PathLimits) {
    this.#limits = limits;
  }

  state(nodeId: string, path: number, nowMs: number): PathState {
    const paths = this.#nodes.get(nodeId);
    const record = paths?.get(path);
    if (paths === undefined || record === undefined) return "untried";
    if (this.#isSilent(record, nowMs))
      return nowMs - record.sentMs >= this.#limits.probeMs ? "due" : "silent";
    // Whatever has silenced another path since this one was confirmed may have hit both. Relying on this one would double the outage.
    for (const other of paths.values())
      if (this.#isSilent(other, nowMs) && record.confirmedMs <= (other.unconfirmedMs ?? 0)) return "untried";
    return nowMs - record.confirmedMs < this.#limits.probeMs ? "proven" : "untried";
  }

  /** Returns the time at which this path was last used, or negative infinity if it never was. */
  sentMs(nodeId: string, path: number): number {
    return this.#nodes.get(nodeId)?.get(path)?.sentMs ?? Number.NEGATIVE_INFINITY;
  }

  /** Records that a datagram was sent on this path, and that a confirmation is expected. */
  sent(nodeId: string, path: number, nowMs: number): void {
    const paths = this.#nodes.getOrInsertComputed(nodeId, () => new Map());
    const record = paths.getOrInsertComputed(path, () => ({
      unconfirmedMs: null,
      sentMs: nowMs,
      confirmedMs: Number.NEGATIVE_INFINITY,
      slowestMs: 0,
    }));
    record.unconfirmedMs ??= nowMs;
    record.sentMs = nowMs;
  }

  /** Records the paths that the node has confirmed. */
  confirmed(nodeId: string, paths: readonly number[], nowMs: number): void {
    for (const path of paths) {
      const record = this.#nodes.get(nodeId)?.get(path);
      if (record === undefined || record.unconfirmedMs === null) continue;
      // After an outage, measure from the last attempt, so that the outage does not count as latency.
      const tookMs = nowMs - (this.#isSilent(record, nowMs) ? record.sentMs : record.unconfirmedMs);
      record.slowestMs = Math.max(tookMs, record.slowestMs * (1 - DECAY));
      record.unconfirmedMs = null;
      record.confirmedMs = nowMs;
    }
  }

  /** Call this when a broker disconnects, so that its next connection starts without history. */
  forgetPath(path: number): void {
    for (const paths of this.#nodes.values()) paths.delete(path);
  }

  forgetNode(nodeId: string): void {
    this.#nodes.delete(nodeId);
  }

  #isSilent({ unconfirmedMs, slowestMs }: PathRecord, nowMs: number): boolean {
    const { silenceMs, silenceMsMax } = this.#limits;
    const timeoutMs = Math.min(Math.max(silenceMs, TIMEOUT_FACTOR * slowestMs), silenceMsMax);
    return unconfirmedMs !== null && nowMs - unconfirmedMs > timeoutMs;
  }
}

interface PathConfirmationsOptions extends Pick<Context, "scope" | "clock"> {
  readonly limits: Pick<BusLimits, "confirmDelayMs" | "sendersMax" | "linksMax">;
  /** Sends a confirmation in a datagram of its own. Called if no other datagram went to the node in time to carry the confirmation. */
  readonly confirm: (nodeId: string) => void;
}

/**
 * Remembers the paths on which each peer's datagrams arrived, until this node has confirmed them to that peer. Confirmations are attached
 * to other datagrams. Raft responds to nearly every message, so a confirmation rarely needs a datagram of its own.
 */
export class PathConfirmations {
  readonly #options: PathConfirmationsOptions;
  readonly #heard = new Map<string, { readonly paths: Set<number>; readonly sinceMs: number }>();
  readonly #overdue: Timeout;

  constructor(options: PathConfirmationsOptions) {
    this.#options = options;
    this.#overdue = options.scope.timeout();
  }

  note(nodeId: string, path: number): void {
    const { clock, limits } = this.#options;
    let heard = this.#heard.get(nodeId);
    if (heard === undefined) {
      if (this.#heard.size >= limits.sendersMax) return;
      heard = { paths: new Set(), sinceMs: clock.nowMs() };
      this.#heard.set(nodeId, heard);
      this.#overdue.setIfSooner(limits.confirmDelayMs, () => this.#confirmOverdue());
    }
    // A node has at most `linksMax` links plus its own broker.
    if (heard.paths.size <= limits.linksMax) heard.paths.add(path);
  }

  /** Returns and clears the pending confirmations for a node. */
  take(nodeId: string): readonly number[] {
    const heard = this.#heard.get(nodeId);
    if (heard === undefined) return NONE;
    this.#heard.delete(nodeId);
    // With nothing left to confirm, cancel the timer so that it does not wake an idle process.
    if (this.#heard.size === 0) this.#overdue.cancel();
    return [...heard.paths];
  }

  /** Sends the overdue confirmations. It can stop at the first entry that is not due, because `#heard` is ordered oldest first. */
  #confirmOverdue(): void {
    const { clock, limits, confirm } = this.#options;
    const nowMs = clock.nowMs();
    for (const [nodeId, { sinceMs }] of this.#heard) {
      const leftMs = sinceMs + limits.confirmDelayMs - nowMs;
      if (leftMs > 0) {
        this.#overdue.set(leftMs, () => this.#confirmOverdue());
        return;
      }
      confirm(nodeId);
      // `confirm` normally removes the entry through `take`, but not if there was no route to the node.
      this.#heard.delete(nodeId);
    }
  }
}

const NONE: readonly number[] = [];
