import { LEVEL_NAMES } from "../model/sim-disk-space.ts";
import type { SimNode } from "../model/sim-node.ts";
import type { SimRandom } from "../model/sim-random.ts";
import { NOBODY, type World } from "../model/world.ts";
import type { SpaceMix } from "./space-mix.ts";

const LEVELS_MAX = 4;

export interface SpaceChaosOptions {
  readonly world: World;
  readonly random: SimRandom;
  readonly mix: SpaceMix;
  readonly nodes: readonly SimNode[];
  readonly isFaultPhase: () => boolean;
  readonly log: (text: string) => void;
}

/** Gradually fills the file systems of nodes, and frees them again. */
export class SpaceChaos {
  readonly #options: SpaceChaosOptions;

  constructor(options: SpaceChaosOptions) {
    this.#options = options;
  }

  start(): void {
    const { world, random, mix, nodes, isFaultPhase } = this.#options;
    if (!Number.isFinite(mix.fillEveryMs)) return;
    world.at(mix.fillEveryMs * random.between(0.2, 1.8), NOBODY, () => {
      if (!isFaultPhase()) return;
      const victims = random.isTrue(mix.allRate) ? nodes : [random.pick(nodes)];
      for (const victim of victims) this.#fill(victim, 1 + random.below(LEVELS_MAX));
      this.start();
    });
  }

  /** Goes through this many levels of free space, and then frees the disk. */
  #fill(node: SimNode, levels: number): void {
    const { world, random, isFaultPhase, log } = this.#options;
    if (!isFaultPhase()) return;
    const level = levels === 0 ? "ample" : random.pick(LEVEL_NAMES);
    log(`the disk of node ${node.number}: ${level}`);
    node.space.become(level);
    if (levels === 0) return;
    world.at(random.magnitude(300, 8_000), NOBODY, () => this.#fill(node, levels - 1));
  }
}
