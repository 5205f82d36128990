import type { SimRandom } from "../model/sim-random.ts";

/** The kinds of damage in one run, in addition to those in `FaultMix`. */
export interface DamageMix {
  /** The probability that a crash damages the databases. */
  readonly databaseRate: number;
  /** A bit flips in a node's databases, and goes unnoticed until the node verifies the checksums. */
  readonly flipEveryMs: number;
  /** Bits flip in several replicas of the healthy cluster at once: see `drillDamage`. */
  readonly hasDrill: boolean;
  /** At the end, a disk loses acknowledged writes: see `drillLostWrites`. */
  readonly hasLostWrites: boolean;
  /** The probability that a wipe removes only the log, so that the node keeps its identity. */
  readonly logOnlyRate: number;
}

export function drawDamageMix(random: SimRandom, silent: SimRandom, lost: SimRandom): DamageMix {
  return {
    databaseRate: random.isTrue(0.2) ? random.magnitude(0.05, 0.4) : 0,
    flipEveryMs: silent.isTrue(0.2) ? silent.magnitude(500, 10_000) : Number.POSITIVE_INFINITY,
    hasDrill: silent.isTrue(0.2),
    hasLostWrites: lost.isTrue(0.3),
    logOnlyRate: random.pick([0, 0.5, 1]),
  };
}
