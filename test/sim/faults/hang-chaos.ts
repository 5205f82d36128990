import type { SimNode } from "../model/sim-node.ts";
import type { SimRandom } from "../model/sim-random.ts";
import { NOBODY, type World } from "../model/world.ts";

/** A leader notices a hang after 10 s. */
const HANG_MS_MIN = 500;
const HANG_MS_MAX = 40_000;

export interface HangChaosOptions {
  readonly world: World;
  readonly random: SimRandom;
  /** Infinite if there are no hangs. */
  readonly everyMs: number;
  readonly nodes: readonly SimNode[];
  readonly isFaultPhase: () => boolean;
  readonly log: (text: string) => void;
}

/** Makes the databases of nodes hang for a while. */
export class HangChaos {
  readonly #options: HangChaosOptions;

  constructor(options: HangChaosOptions) {
    this.#options = options;
  }

  start(): void {
    const { world, random, everyMs, nodes, isFaultPhase } = this.#options;
    if (!Number.isFinite(everyMs)) return;
    world.at(everyMs * random.between(0.2, 1.8), NOBODY, () => {
      if (!isFaultPhase()) return;
      this.#hang(random.pick(nodes));
      this.start();
    });
  }

  #hang(node: SimNode): void {
    const { world, random, isFaultPhase, log } = this.#options;
    const ms = random.magnitude(HANG_MS_MIN, HANG_MS_MAX);
    log(`the database of node ${node.number} hangs for ${Math.round(ms)} ms`);
    node.hang.begin();
    world.at(ms, NOBODY, () => {
      // The recovery phase may have started a hang of its own.
      if (isFaultPhase()) node.hang.end();
    });
  }
}
