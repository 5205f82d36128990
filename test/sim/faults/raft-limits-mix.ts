import { DEFAULT_RAFT_LIMITS, type RaftLimits } from "../../../agent/core/raft/types.ts";
import type { SimRandom } from "../model/sim-random.ts";

/** The probability of using the agent's default limits, which a run never comes near. */
const USUAL_RATE = 0.4;

/** The limits are scaled down, so that catching up takes many appends, windows fill, and a leader reaches its limit of uncommitted data. */
export function drawRaftLimits(random: SimRandom): RaftLimits {
  if (random.isTrue(USUAL_RATE)) return DEFAULT_RAFT_LIMITS;
  const { appendBytesMax, inFlightMessagesMax, inFlightBytesMax, gatheredBytesMax } = DEFAULT_RAFT_LIMITS;
  return {
    appendBytesMax: Math.round(random.magnitude(50, appendBytesMax)),
    inFlightMessagesMax: Math.round(random.magnitude(1, inFlightMessagesMax)),
    inFlightBytesMax: Math.round(random.magnitude(100, inFlightBytesMax)),
    gatheredBytesMax: Math.round(random.magnitude(1, gatheredBytesMax)),
    uncommittedBytesMax: Math.round(random.magnitude(300, 300_000)),
  };
}
