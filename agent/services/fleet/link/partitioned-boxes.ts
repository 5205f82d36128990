import type { Clock } from "../../../platform/clock.ts";
import { CONTESTED_MS } from "./uplink.ts";

/** A box that still runs connects again within `CONTESTED_MS`. */
const GONE_MS = CONTESTED_MS + 60_000;

/**
 * The boxes that are cut off from this side of the site, but reach the broker. A site has one login, so its sides are never connected at
 * the same time, and cannot ask each other. Instead, a side without a quorum adds its boxes to the retained report, as `cutOff`. The other
 * side finds that when it takes the uplink back. A topic of its own would need a change to the ACL of every broker.
 */
export class PartitionedBoxes {
  readonly #clock: Clock;
  /** Until when each box counts as running, by node id. */
  readonly #untilMs = new Map<string, number>();

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  note(ids: readonly string[]): void {
    for (const id of ids) this.#untilMs.set(id, this.#clock.nowMs() + GONE_MS);
  }

  /** Forgets the boxes that have returned, or have stayed away. */
  reconcile(reachable: readonly string[]): void {
    for (const [id, untilMs] of this.#untilMs)
      if (reachable.includes(id) || untilMs <= this.#clock.nowMs()) this.#untilMs.delete(id);
  }

  /** See `Service.lookFor`. */
  lookFor(nodeId: string): string | null {
    const leftMinutes = Math.ceil(((this.#untilMs.get(nodeId) ?? 0) - this.#clock.nowMs()) / 60_000);
    if (leftMinutes <= 0) return null;
    return `it has reached head office's broker, and counts as running for another ${leftMinutes} min`;
  }
}
