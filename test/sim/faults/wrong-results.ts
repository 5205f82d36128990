import type { CommandResult } from "../../../agent/core/store/data/types.ts";
import type { SimRandom } from "../model/sim-random.ts";

/**
 * Occasionally makes a member compute a different result than the others, as a memory error or a library bug would. Only a row ID that
 * clients ignore is changed, so that all other checks still apply.
 */
export class WrongResults {
  readonly #number: number;
  readonly #random: SimRandom;
  readonly #rate: number;
  readonly #mayErr: () => boolean;
  #isForced = false;

  /** `rate` is the share of write results that are wrong while `mayErr` returns true. */
  constructor(options: {
    readonly number: number;
    readonly random: SimRandom;
    readonly rate: number;
    readonly mayErr: () => boolean;
  }) {
    this.#number = options.number;
    this.#random = options.random;
    this.#rate = options.rate;
    this.#mayErr = options.mayErr;
  }

  /** Makes the next eligible result wrong. */
  force(): void {
    this.#isForced = true;
  }

  /** Returns a wrong result to use instead of `result`, or (usually) null. */
  replacementOf(result: CommandResult): CommandResult | null {
    const [batch] = result;
    if (batch?.kind !== "batch" || !batch.results.flat().some(({ kind }) => kind === "changed")) return null;
    const isDrawn = this.#rate > 0 && this.#random.isTrue(this.#rate) && this.#mayErr();
    if (!isDrawn && !this.#isForced) return null;
    this.#isForced = false;
    const results = batch.results.map((write) =>
      write.map((each) => (each.kind === "changed" ? { ...each, lastInsertId: 1 + this.#number } : each)),
    );
    return [{ kind: "batch", results }];
  }
}
