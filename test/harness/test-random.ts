import type { Random } from "../../agent/platform/random.ts";
import { SimRandom } from "../sim/model/sim-random.ts";
import { SEED } from "./parameter.ts";

/** The randomness of the parts under test, such as their IDs and jitter. All parts in a process share it, so that no two get the same ID. */
export const testRandom: Random = new SimRandom(SEED);
