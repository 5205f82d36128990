import { createHash } from "node:crypto";
import type { BoxReport, FleetReport } from "../../../agent/protocol/reports/report-format.ts";

/** The report of a healthy site that has no documents. */
export const SAMPLE_REPORT: FleetReport = {
  site: "0421",
  at: 1_798_100_060,
  state: "applied",
  health: "ok",
  problems: [],
  etag: "",
  trusts: [],
  seen: { fleet: null, site: null },
  revokedMs: 0,
  cluster: "",
  clusterKey: "0".repeat(16),
  tokenRevision: 0,
  nodes: 3,
  boxes: [],
  voters: 3,
  tolerates: 1,
  agent: "0.1.0",
  failed: 0,
  software: {},
};

export function sampleBox(name: string): BoxReport {
  return { id: createHash("md5").update(name).digest("hex"), name, isVoter: true, agent: "0.1.0" };
}
