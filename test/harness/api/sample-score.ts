import { NOTHING_MEASURED } from "../../../agent/core/placement/measure/measures.ts";
import { computeScore } from "../../../agent/core/placement/score.ts";
import type { AgentScore } from "../../../agent/core/status/agent-status.ts";

/** The score of a good box. */
export function sampleScore(): AgentScore {
  const measures = {
    ...NOTHING_MEASURED,
    syncMs: 0.9,
    runningMs: 30 * 86_400_000,
    cpuSpeed: 60,
    roundTripMs: 2,
  };
  return {
    node: { id: "a1", name: "shop-1" },
    machine: "Raspberry Pi 4 Model B Rev 1.4",
    ...computeScore(measures),
    mayVote: true,
    obstacles: [],
    labels: { domain: "rack-2" },
  };
}
