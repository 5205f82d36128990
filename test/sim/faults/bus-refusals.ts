import type { SimRandom } from "../model/sim-random.ts";

/** The probabilities that the bus rejects a message immediately, during the fault phase. */
export interface BusMix {
  /** There is no route to the node, or the route is congested. */
  readonly noRouteRate: number;
  /** This agent has too many pending requests. */
  readonly tooManyRate: number;
  /** For incoming requests: the agent is already handling too many. */
  readonly busyRate: number;
}

export function drawBusMix(random: SimRandom): BusMix {
  const maybe = () => (random.isTrue(0.3) ? random.magnitude(0.002, 0.2) : 0);
  return { noRouteRate: maybe(), tooManyRate: maybe(), busyRate: maybe() };
}

/** Decides which messages the bus of one agent rejects. */
export class BusRefusals {
  readonly #random: SimRandom;
  readonly #mix: BusMix;
  readonly #isFaultPhase: () => boolean;

  constructor(random: SimRandom, mix: BusMix, isFaultPhase: () => boolean) {
    this.#random = random;
    this.#mix = mix;
    this.#isFaultPhase = isFaultPhase;
  }

  get hasRoute(): boolean {
    return !this.#isDrawn(this.#mix.noRouteRate);
  }

  /** The error code for a request that is rejected before it is sent, or null. */
  get ofRequest(): "no-route" | "too-many-requests" | null {
    if (!this.hasRoute) return "no-route";
    return this.#isDrawn(this.#mix.tooManyRate) ? "too-many-requests" : null;
  }

  get isBusy(): boolean {
    return this.#isDrawn(this.#mix.busyRate);
  }

  #isDrawn(rate: number): boolean {
    return rate > 0 && this.#random.isTrue(rate) && this.#isFaultPhase();
  }
}
