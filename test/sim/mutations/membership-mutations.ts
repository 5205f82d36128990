import type { Mutation } from "./mutation.ts";

/** Each mutation breaks one of the properties of `runAvailability`. */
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
];
