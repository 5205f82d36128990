import { gzipSync } from "node:zlib";
import { Observer } from "../../../agent/core/api/observer.ts";
import type { AgentStatus } from "../../../agent/core/status/agent-status.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { testScope } from "../test-scope.ts";
import { sampleScore } from "./sample-score.ts";
import { sampleStatus } from "./sample-status.ts";

export function sampleObserver(
  status: () => AgentStatus = sampleStatus,
  page: Uint8Array = gzipSync("<p>page</p>"),
): Observer {
  return new Observer({
    scope: testScope(),
    status,
    fullStatus: status,
    score: sampleScore,
    nodes: async () => [],
    journal: { events: [], leaderChanges: 2 },
    page: async () => page,
    bus: () => ({ sent: 5, received: 4, detoured: 0, droppedOldEpoch: 3 }),
    disk: async () => ({ freeBytes: 7_000, files: { "app.db": 4_096 } }),
    services: { status: () => ({}), metrics: (text) => text.counter("trivet_sample_total", "Samples.", 2) },
    clock: systemClock,
  });
}
