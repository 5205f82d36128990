import type { DevicesReport } from "./devices/device-broker.ts";
import type { FailoverReport } from "./failover/failover.ts";
import type { FleetStatus } from "./fleet/fleet-service.ts";
import type { KubernetesReport } from "./kubernetes/report.ts";
import type { StreamReport } from "./stream-report.ts";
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
