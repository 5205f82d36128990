import type { AgentStatus } from "../../../agent/core/status/agent-status.ts";

/** A healthy node of a cluster of three. */
export function sampleStatus(): AgentStatus {
  return {
    version: "0.1.0",
    problems: [],
    node: {
      id: "a1",
      name: "shop-1",
      memberId: "m1",
      uptimeMs: 65_000,
      api: null,
      https: null,
      etcd: null,
      broker: null,
    },
    cluster: {
      name: "trivet",
      id: "c1",
      health: "HA: yes, 3 of 3 voters, tolerates 1 more failure",
      voters: 3,
      votersReachable: 3,
      failuresTolerated: 1,
      placement: [],
      keys: { inUse: 1, isProvisional: false, isChanging: false, lacking: [] },
    },
    raft: {
      role: "leader",
      term: 3,
      leader: { nodeId: "a1", name: "shop-1", api: null },
      firstIndex: 1,
      lastIndex: 12,
      logBytes: 800,
      commitIndex: 12,
      appliedIndex: 11,
      isStuck: false,
      heartbeatMs: 150,
      electionTimeoutMs: 900,
      snapshot: null,
      replicaFault: null,
      replicaDamage: null,
    },
    etcd: { bytes: 0, fileBytes: 0, isFull: false },
    unready: { leader: null, store: null },
    members: [
      {
        nodeId: "a1",
        memberId: "m1",
        name: "shop-1",
        role: "voter",
        reachable: true,
        awayMs: null,
        host: null,
        api: null,
        https: null,
        etcd: null,
        replication: null,
      },
    ],
    links: [
      { url: "mqtt://127.0.0.1:18831", nodeId: "a1", up: true, reason: "", code: null },
      {
        url: "mqtt://127.0.0.1:18832",
        nodeId: null,
        up: false,
        reason: "connection refused",
        code: "disconnected",
      },
    ],
  };
}
