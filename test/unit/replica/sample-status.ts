import type { ReplicaStatus } from "../../../agent/core/replica/member/replica-status.ts";

/** The status of a healthy leader that is alone. Tests override the fields that they are about. */
export const LEADER_STATUS: ReplicaStatus = {
  memberId: "a",
  role: "leader",
  term: 1,
  leader: "a",
  firstIndex: 1,
  lastIndex: 0,
  logBytes: 0,
  commitIndex: 0,
  appliedIndex: 0,
  stalledMs: 0,
  hungMs: 0,
  lagMs: 0,
  entryWait: null,
  voters: ["a"],
  outgoing: [],
  learners: [],
  timing: { heartbeatMs: 1, electionMs: 10, electionMaxMs: 10 },
  peers: [],
  snapshot: null,
  snapshotLackBytes: 0,
  replicaFault: null,
  replicaDamage: null,
};
