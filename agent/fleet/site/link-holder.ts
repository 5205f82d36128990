import type { Clock } from "../../platform/clock.ts";
import type { Random } from "../../platform/random.ts";

/**
 * A node that cannot reach the broker keeps trying for one to two times this long before another node takes over. The jitter keeps all
 * sites from reconnecting at once if the broker itself was down.
 */
const TRIED_MS = 60_000;

/**
 * Selects the node that holds the site's uplink. The leader chooses, and rotates on failure since only one node may have internet access.
 */
export class LinkHolder {
  readonly #clock: Clock;
  readonly #random: Random;
  #nodeId: string | null = null;
  /** When the holder was chosen or last reached the broker. */
  #sinceMs = 0;
  #timeoutMs = TRIED_MS;

  constructor({ clock, random }: { readonly clock: Clock; readonly random: Random }) {
    this.#clock = clock;
    this.#random = random;
  }

  /** Null until a holder has been chosen. */
  get nodeId(): string | null {
    return this.#nodeId;
  }

  /** `reaching` says for each available node whether it can reach the broker. `own` is the leader's id, which is tried first. */
  choose(reaching: ReadonlyMap<string, boolean>, own: string): void {
    const holder = this.#nodeId !== null && reaching.has(this.#nodeId) ? this.#nodeId : own;
    if (holder !== this.#nodeId || reaching.get(holder) === true) this.follow(holder);
    if (this.#clock.nowMs() - this.#sinceMs < this.#timeoutMs) return;
    const ids = [...reaching.keys()].sort();
    this.follow(ids[(ids.indexOf(holder) + 1) % ids.length] ?? own);
  }

  /** Adopts the leader's choice. */
  follow(nodeId: string): void {
    if (nodeId !== this.#nodeId) this.#timeoutMs = TRIED_MS * (1 + this.#random.float());
    this.#nodeId = nodeId;
    this.#sinceMs = this.#clock.nowMs();
  }
}
