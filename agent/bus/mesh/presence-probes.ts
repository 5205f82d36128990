import type { Context } from "../../platform/async/context.ts";
import { Backoff } from "../../platform/async/retry.ts";
import type { Timeout } from "../../platform/async/scope.ts";
import type { Claim } from "./peer-table.ts";

/** The first retry comes quickly, because a probe may be lost or arrive before the node knows this one. */
const PROBE_MS_MIN = 50;
/** A dead node costs one datagram per interval until it is forgotten. A returning node announces itself. */
const PROBE_MS_MAX = 60_000;

interface PresenceProbesOptions extends Pick<Context, "scope" | "random"> {
  /** Returns the unconfirmed claims. */
  readonly claims: () => Iterable<Claim>;
  /** Probes the node through the claim's broker. Returns the path used, or null if there is none right now. */
  readonly probe: (claim: Claim) => number | null;
  /** Called when the node has responded in this session. */
  readonly onResponse: (claim: Claim, session: number) => void;
}

/**
 * Checks whether retained presence messages are still true. Each node is probed through the broker that retained its message, first
 * immediately and then with backoff. A node counts as down until it responds.
 */
export class PresenceProbes {
  readonly #options: PresenceProbesOptions;
  readonly #backoff: Backoff;
  /** Not set while there is no node to probe. */
  readonly #nextRound: Timeout;
  /** The outstanding probes by node ID, then by path. */
  #pending: ReadonlyMap<string, ReadonlyMap<number, Claim>> = new Map();
  #isDue = false;

  constructor(options: PresenceProbesOptions) {
    this.#options = options;
    this.#backoff = new Backoff(PROBE_MS_MIN, PROBE_MS_MAX, options.random);
    this.#nextRound = options.scope.timeout();
  }

  /** Call this when there may be a new claim or a new route. Calls in the same turn of the event loop cause only one round of probes. */
  begin(): void {
    this.#backoff.reset();
    if (this.#isDue) return;
    this.#isDue = true;
    this.#options.scope.clock.defer(() => {
      this.#isDue = false;
      this.#probe();
    });
  }

  /** Handles the paths that a node has confirmed. */
  confirmed(nodeId: string, session: number, paths: readonly number[]): void {
    const pending = this.#pending.get(nodeId);
    if (pending === undefined) return;
    for (const path of paths) {
      const claim = pending.get(path);
      if (claim !== undefined) this.#options.onResponse(claim, session);
    }
  }

  #probe(): void {
    const { claims, probe, scope } = this.#options;
    this.#nextRound.cancel();
    if (scope.isClosed) return;
    const pending = new Map<string, Map<number, Claim>>();
    let isAnyLeft = false;
    for (const claim of claims()) {
      isAnyLeft = true;
      const path = probe(claim);
      if (path === null) continue;
      const paths = pending.get(claim.nodeId) ?? new Map<number, Claim>();
      pending.set(claim.nodeId, paths.set(path, claim));
    }
    this.#pending = pending;
    if (isAnyLeft) this.#nextRound.set(this.#backoff.nextMs(), () => this.#probe());
  }
}

/** No datagram begins with this byte. */
const ECHO = Buffer.from([0]);

/** A broker is abandoned after this many consecutive pings without any delivered message. */
const SILENT_PINGS_MAX = 2;

/**
 * Checks that a broker delivers messages. A broker can answer every ping and still forward nothing, because of its ACL, a full queue or a
 * partial hang. So if nothing was delivered between two pings, this node sends a message to its own inbox. It also sends one at the start,
 * and does not use the broker until that message returns.
 */
export class DeliveryProbe {
  readonly #send: (payload: Buffer) => void;
  #hasDelivered = false;
  #silentPings = 0;

  /** `send` publishes to this node's inbox on that broker. */
  constructor(send: (payload: Buffer) => void) {
    this.#send = send;
    send(ECHO);
  }

  /** Call this for each message that the broker delivers. */
  delivered(): void {
    this.#hasDelivered = true;
  }

  /** Call this for each ping response. Returns false if the broker should have delivered a message by now. */
  pinged(): boolean {
    this.#silentPings = this.#hasDelivered ? 0 : this.#silentPings + 1;
    this.#hasDelivered = false;
    if (this.#silentPings > 0) this.#send(ECHO);
    return this.#silentPings < SILENT_PINGS_MAX;
  }
}

/** True for the test message of `DeliveryProbe`. */
export function isEcho(payload: Buffer): boolean {
  return payload.equals(ECHO);
}
