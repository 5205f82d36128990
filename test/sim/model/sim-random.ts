import { crc32 } from "node:zlib";
import type { Random } from "../../../agent/platform/random.ts";
import { type Rng, seededRng } from "../../harness/rng.ts";

/** Seeded randomness for the agent and for the simulated world. */
export class SimRandom implements Random, Rng {
  readonly #rng: Rng;

  constructor(seed: number) {
    this.#rng = seededRng(seed);
  }

  /** Returns a stream for one purpose of a run. It is independent of all other draws, including any that are added later. */
  static forPurpose(seed: number, purpose: string): SimRandom {
    return new SimRandom(crc32(`${seed} ${purpose}`));
  }

  float(): number {
    return this.#rng.float();
  }

  below(bound: number): number {
    return this.#rng.below(bound);
  }

  pick<Item>(items: readonly Item[]): Item {
    return this.#rng.pick(items);
  }

  bytes(length: number): Uint8Array {
    return Uint8Array.from({ length }, () => this.below(256));
  }

  isTrue(probability: number): boolean {
    return this.float() < probability;
  }

  between(low: number, high: number): number {
    return low + this.float() * (high - low);
  }

  /** Returns a log-uniform value between two positive numbers. */
  magnitude(low: number, high: number): number {
    return low * (high / low) ** this.float();
  }

  /** Returns an independent stream, so that extra draws in one place do not affect the others. */
  fork(): SimRandom {
    return new SimRandom(this.below(2 ** 31));
  }
}
