import type { Mutation } from "./mutation.ts";

/** Each mutation breaks one of the properties of `runAvailability` or `runIllness`. */
export const MEMBERSHIP_MUTATIONS: readonly Mutation[] = [
  {
    name: "shrink three voters to one",
    file: "core/placement/plan/choose-members.ts",
    seeds: 100,
    stops: true,
    find: "Math.max(grown, kept, floor)",
    replace: "Math.max(grown, kept)",
  },
  {
    name: "take a starting node for one that has lost its data",
    file: "core/membership/controller/planner-view.ts",
    seeds: 100,
    find: "return responding ?? configured.at(-1) ?? candidate;",
    replace: "return responding ?? (announced === null ? undefined : (configured.at(-1) ?? candidate));",
  },
  {
    name: "leave a blank cluster whose other voters may return",
    file: "core/membership/lifecycle/node-lifecycle.ts",
    seeds: 600,
    find: "if (this.#mayBeNeeded(member, clusterId))",
    replace: "if (false)",
  },
  {
    name: "take the leader's own bad link for a slow network",
    file: "core/raft/pace.ts",
    seeds: 100,
    stops: true,
    find: "Math.min(ownMs, timeoutFor(withoutLeaderMs),",
    replace: "Math.min(ownMs,",
  },
  {
    name: "keep leading with a bad link",
    file: "core/raft/slow-voters.ts",
    seeds: 300,
    stops: true,
    find: "this.#peers.quorumRttMs(kind) ?? 0",
    replace: "0",
  },
  {
    name: "keep leading with a slow disk",
    file: "core/raft/slow-voters.ts",
    seeds: 600,
    stops: true,
    find: "Math.max(recentWriteMs,",
    replace: "Math.max(0,",
  },
  {
    name: "depose every leader that its own work slows down",
    file: "core/raft/pace.ts",
    seeds: 300,
    stops: true,
    find: "return nowMs < this.#suspicionEndMs;",
    replace: "return false;",
  },
  {
    name: "never raise the timeout for a slow box that the quorum needs",
    file: "core/raft/slow-voters.ts",
    seeds: 600,
    stops: true,
    find: "roundTrips.waitedMs(nowMs), writeMs",
    replace: "0",
  },
];
