import type { Context } from "../../../platform/async/context.ts";
import { Backoff } from "../../../platform/async/retry.ts";
import type { Timeout } from "../../../platform/async/scope.ts";
import type { Claim } from "./peer-table.ts";

/** The first retry comes quickly, because a probe may be lost, or may arrive before the peer has this node's presence. */
const PROBE_MS_MIN = 50;
/** The longest interval between probes of a node that does not respond. It can be long, because a returning node announces itself. */
const PROBE_MS_MAX = 60_000;

interface PresenceProbesOptions extends Pick<Context, "scope" | "random"> {
  /** Returns the claims, which are the possibly stale or replayed presence messages that their nodes have not confirmed yet. */
  readonly claims: () => Iterable<Claim>;
  /** Probes the claim's node through the claim's broker, if this node is connected to that broker. */
  readonly probe: (claim: Claim) => void;
}

/**
 * Checks whether retained presence messages are still true. Each node is probed through the broker that retained its message, first
 * immediately and then with backoff. A node counts as down until it responds.
 */
export class PresenceProbes {
  readonly #options: PresenceProbesOptions;
  readonly #backoff: Backoff;
  /** The timer for the next round of probes. It runs only while there is a node to probe. */
  readonly #nextRound: Timeout;
  #isDue = false;

  constructor(options: PresenceProbesOptions) {
    this.#options = options;
    this.#backoff = new Backoff(PROBE_MS_MIN, PROBE_MS_MAX, options.random);
    this.#nextRound = options.scope.timeout();
  }

  /** Starts probing. Call this when there may be a new presence to verify or a new route. Calls in one event loop turn share one round. */
  begin(): void {
    this.#backoff.reset();
    if (this.#isDue) return;
    this.#isDue = true;
    this.#options.scope.clock.defer(() => {
      this.#isDue = false;
      this.#probe();
    });
  }

  #probe(): void {
    const { claims, probe, scope } = this.#options;
    this.#nextRound.cancel();
    if (scope.isClosed) return;
    const unconfirmed = [...claims()];
    for (const claim of unconfirmed) probe(claim);
    if (unconfirmed.length > 0) this.#nextRound.set(this.#backoff.nextMs(), () => this.#probe());
  }
}
