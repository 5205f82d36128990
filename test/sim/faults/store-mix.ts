import type { WorkKind } from "../model/model-work.ts";
import type { SimRandom } from "../model/sim-random.ts";

/** The store's faults in one run, in addition to those in `FaultMix`. */
export interface StoreFaultMix {
  /** The probability that a task of each kind fails. */
  readonly rates: Readonly<Record<WorkKind, number>>;
  /** The extra delay for each chunk of a snapshot, so that a lot can happen during a transfer. */
  readonly transferMs: number;
  /** The maximum factor by which some stores are slower than the others. 0 means that none is. */
  readonly slowestFactor: number;
  /** The mean interval between hangs. Infinite if there are none. */
  readonly hangEveryMs: number;
  /** The duration of the pass over the files that opens a snapshot. */
  readonly openMs: number;
  /** The probability that the process dies between installing a snapshot and syncing the log. Crashes at random times rarely hit that gap. */
  readonly diesAfterInstallRate: number;
}

export function drawStoreFaultMix(random: SimRandom): StoreFaultMix {
  const maybe = (probability: number, low: number, high: number) =>
    random.isTrue(probability) ? random.magnitude(low, high) : 0;
  return {
    rates: {
      change: maybe(0.2, 0.0002, 0.005),
      read: maybe(0.3, 0.005, 0.2),
      transfer: maybe(0.3, 0.005, 0.2),
    },
    transferMs: maybe(0.4, 5, 500),
    slowestFactor: maybe(0.4, 3, 100),
    hangEveryMs: random.isTrue(0.25) ? random.magnitude(3_000, 30_000) : Number.POSITIVE_INFINITY,
    openMs: maybe(0.3, 500, 20_000),
    diesAfterInstallRate: maybe(0.15, 0.1, 0.6),
  };
}
