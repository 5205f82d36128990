import { NO_NOTE, type ScoreNote } from "../../../agent/core/placement/score-note.ts";
import type { PlacementMix } from "../faults/placement-mix.ts";
import type { SimDiskSpace } from "./sim-disk-space.ts";
import type { SimRandom } from "./sim-random.ts";
import type { World } from "./world.ts";

/** A random score in place of a measured one. After the fault phase all boxes score the same, and only a nearly full disk is ineligible. */
export class BoxScore {
  readonly #world: World;
  readonly #random: SimRandom;
  readonly #mix: PlacementMix;
  readonly #isFaultPhase: () => boolean;
  readonly #space: SimDiskSpace;
  #note: ScoreNote = NO_NOTE;
  #measuredMs = Number.NEGATIVE_INFINITY;

  constructor(
    world: World,
    random: SimRandom,
    mix: PlacementMix,
    isFaultPhase: () => boolean,
    space: SimDiskSpace,
  ) {
    this.#space = space;
    this.#world = world;
    this.#random = random;
    this.#mix = mix;
    this.#isFaultPhase = isFaultPhase;
  }

  get note(): ScoreNote {
    if (!this.#isFaultPhase())
      return { ...NO_NOTE, score: 50, ineligible: this.#space.isLow ? ["disk-full"] : [] };
    const { measureEveryMs, ineligibleRate } = this.#mix;
    if (this.#world.nowMs - this.#measuredMs < measureEveryMs) return this.#note;
    this.#measuredMs = this.#world.nowMs;
    const ineligible = this.#random.isTrue(ineligibleRate) ? ["disk-broken"] : [];
    this.#note = { ...NO_NOTE, score: 10 + this.#random.below(90), ineligible };
    return this.#note;
  }
}
