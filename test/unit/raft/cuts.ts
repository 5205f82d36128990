import type { MemberId } from "../../../agent/core/raft/types.ts";
import type { Rng } from "../../harness/rng.ts";

/** The network links that are cut. A link may be cut in one direction only. */
export class Cuts {
  readonly #rng: Rng;
  #links = new Set<string>();

  constructor(rng: Rng) {
    this.#rng = rng;
  }

  isCut(from: MemberId, to: MemberId): boolean {
    return this.#links.has(`${from}>${to}`);
  }

  heal(): void {
    this.#links = new Set();
  }

  /** Cuts all links between `inside` and the rest, and heals all others. */
  separate(ids: readonly MemberId[], inside: ReadonlySet<MemberId>): void {
    this.heal();
    for (const from of ids) {
      for (const to of ids) if (inside.has(from) !== inside.has(to)) this.#links.add(`${from}>${to}`);
    }
  }

  /** Cuts off a random group, sometimes only in the outgoing direction, and heals all other links. */
  draw(ids: readonly MemberId[]): void {
    const inside = new Set(ids.filter(() => this.#rng.float() < 0.4));
    this.separate(ids, inside);
    if (this.#rng.float() >= 0.3) return;
    for (const link of this.#links) if (!inside.has(link.split(">")[0] ?? "")) this.#links.delete(link);
  }

  toString(): string {
    return [...this.#links].join(" ");
  }
}
