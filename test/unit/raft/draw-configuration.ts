import type { Configuration } from "../../../agent/core/raft/types.ts";
import type { Rng } from "../../harness/rng.ts";

/** Draws an initial configuration: one to five voters, sometimes with a learner, and sometimes in the middle of a change. */
export function drawConfiguration(rng: Rng): Configuration {
  const voters = rng.pick([["a"], ["a", "b"], ["a", "b", "c"], ["a", "b", "c"], ["a", "b", "c", "d", "e"]]);
  const learners = rng.float() < 0.3 ? ["x"] : [];
  // A joint configuration, in which c is replacing d.
  if (voters.length === 3 && rng.float() < 0.2) return { voters, outgoing: ["a", "b", "d"], learners };
  return { voters, outgoing: [], learners };
}
