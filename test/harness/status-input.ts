import type { Peer } from "../../agent/core/bus/mesh/peer-table.ts";
import type { StatusInput } from "../../agent/core/membership/build-status.ts";
import { memberIdOf } from "../../agent/core/replica/member-id.ts";

/** The node ids of three voters. Their member ids have the same letters in lower case. */
export const A = "a".repeat(32);
export const B = "b".repeat(32);
export const C = "c".repeat(32);
export const voters = [A, B, C].map((nodeId) => memberIdOf(nodeId, "00000001"));
export const [a = "", b = "", c = ""] = voters;

export function peer(
  nodeId: string,
  memberId: string,
  options: { readonly up?: boolean } = {},
): [string, Peer] {
  const raft = { term: 1, leader: A };
  const known = { version: "1", clusterId: "one", broker: null, role: "voter", raft };
  const presence = { ...known, name: `name-${nodeId[0]}`, memberId, api: `http://${nodeId[0]}` };
  return [nodeId, { nodeId, epoch: 1, presence, up: options.up ?? true, suspect: false }];
}

/** What the leader `a` of three healthy voters knows. */
export function input(peers: readonly [string, Peer][]): StatusInput {
  return {
    node: { version: "1", name: "name-a", api: "http://a", https: null, etcd: null, broker: null },
    identity: { id: A, memberId: a },
    uptimeMs: 1,
    clusterName: "shop",
    clusterId: "one",
    expect: 3,
    size: 0,
    nodeProblems: [],
    serviceProblems: [],
    keys: { inUse: 1, isProvisional: false, isChanging: false, lacking: [] },
    replica: {
      memberId: a,
      role: "leader",
      term: 1,
      leader: a,
      firstIndex: 1,
      lastIndex: 9,
      logBytes: 900,
      commitIndex: 9,
      appliedIndex: 9,
      stalledMs: 0,
      hungMs: 0,
      lagMs: 0,
      voters,
      outgoing: [],
      learners: [],
      snapshot: null,
      replicaFault: null,
      snapshotLackBytes: 0,
      replicaDamage: null,
      entryWait: null,
      timing: { heartbeatMs: 150, electionMs: 900, electionMaxMs: 900 },
      peers: [
        {
          member: b,
          match: 9,
          next: 10,
          state: "replicate",
          isActive: true,
          isResting: false,
          rttMs: 0.3456,
        },
        { member: c, match: 2, next: 3, state: "snapshot", isActive: true, isResting: false, rttMs: null },
      ],
    },
    peers: new Map(peers),
    awayMs: () => null,
    decision: [],
    names: new Map(),
    links: [],
    keyMismatches: [],
  };
}
