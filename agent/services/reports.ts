import type { AgentStatus } from "../core/membership/view/agent-status.ts";
import { type Problem, problemsOf } from "../core/membership/view/problems.ts";
import type { DevicesReport } from "./devices/device-broker.ts";
import type { FailoverReport } from "./failover/failover.ts";
import { describeNote, problemIdOf } from "./fleet/site/fleet-note.ts";
import type { FleetStatus } from "./fleet/site/fleet-service.ts";
import { type KubernetesReport, kubernetesProblems } from "./kubernetes/report.ts";
import { type StreamReport, streamProblems } from "./stream-report.ts";
import type { UpdateReport } from "./update/report.ts";

/** What the services add to `/status` and `/overview`. A service adds its field only while it is loaded. */
export interface ServiceReports {
  readonly fleet?: FleetStatus | null;
  readonly stream?: StreamReport | null;
  readonly devices?: DevicesReport;
  readonly update?: UpdateReport | null;
  readonly kubernetes?: KubernetesReport | null;
  readonly failover?: FailoverReport | null;
}

/** Lists the problems of the cluster and of all services, for `trivet status`, `trivet doctor` and the dashboard. */
export function listProblems(
  { problems }: Pick<AgentStatus["cluster"], "problems">,
  { fleet, update, stream, devices, failover, kubernetes }: ServiceReports,
): readonly Problem[] {
  return [
    ...problems,
    // The fleet's notes include those about updates.
    ...((fleet ?? update)?.notes ?? []).flatMap((note) => {
      const id = problemIdOf(note);
      return id ? [{ id, text: `${fleet ? "Fleet" : "Updates"}: ${describeNote(note)}` }] : [];
    }),
    ...problemsOf("the-stream-misses-changes", stream ? streamProblems(stream) : []),
    ...problemsOf("devices-reach-a-limit", devices?.problems),
    ...problemsOf("failover-does-not-work", failover?.problems),
    ...kubernetesProblems(kubernetes),
  ];
}
