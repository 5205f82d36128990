import type { RestTiming } from "../../../agent/raft/pace.ts";
import { DEFAULT_RAFT_LIMITS, type RaftLimits } from "../../../agent/raft/types.ts";
import type { SimRandom } from "../model/sim-random.ts";

/** How often they are what an agent has, which a run never comes near. */
const USUAL_RATE = 0.4;

/** For one process. Most leaders rest far sooner than an agent does, so that faults meet pauses between the writes of clients. */
export function drawRest(random: SimRandom): RestTiming {
  return { afterMs: random.magnitude(10, 3_000), heartbeatMs: Math.round(random.magnitude(300, 3_000)) };
}

/** Scaled down: a log is caught up with append by append, windows fill, and a leader has too much that is not committed. */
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
