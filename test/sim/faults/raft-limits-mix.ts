import type { QuiescenceTiming } from "../../../agent/raft/pace.ts";
import { DEFAULT_RAFT_LIMITS, type RaftLimits } from "../../../agent/raft/types.ts";
import type { SimRandom } from "../model/sim-random.ts";

/** The probability of using the agent's default limits, which a run never comes near. */
const USUAL_RATE = 0.4;

/** Drawn per process. Most leaders go quiescent far sooner than an agent does, so that faults hit the pauses between client writes. */
export function drawQuiescence(random: SimRandom): QuiescenceTiming {
  return { afterMs: random.magnitude(10, 3_000), heartbeatMs: Math.round(random.magnitude(300, 3_000)) };
}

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
