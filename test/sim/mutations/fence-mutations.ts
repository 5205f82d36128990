import type { Mutation } from "./mutation.ts";

const file = "services/failover/lease.ts";

/** Each mutation breaks one of the rules at the top of that file. */
export const FENCE_MUTATIONS: readonly Mutation[] = [
  {
    name: "count a lease from its response",
    file,
    seeds: 1_500,
    find: "const endMs = fence.uptimeMs() + leaseMs; const stored = await readRecord(store, nodeId);",
    replace: "const stored = await readRecord(store, nodeId); const endMs = fence.uptimeMs() + leaseMs;",
  },
  {
    name: "read the mark from the local replica",
    file: "core/datastore/json-record.ts",
    seeds: 50,
    find: 'level: "linearizable"',
    replace: 'level: "none"',
  },
  {
    name: "take over after one lease",
    file,
    seeds: 1_500,
    find: "const WAIT = 1.5;",
    replace: "const WAIT = 1;",
  },
  {
    name: "take over from a box that is back",
    file,
    seeds: 500,
    find: "return mark?.taken ?? null;",
    replace: "return pods;",
  },
  {
    name: "come back with pods that were taken",
    file,
    seeds: 2_500,
    find: "await pods.delete(mark.taken ?? []);",
    replace: ";",
  },
  {
    name: "start a kubelet on an old cache",
    file,
    seeds: 300,
    find: "return false; await pods.catchUp();",
    replace: "return false;",
    also: [{ file, find: "await pods.catchUp(); return null;", replace: "return null;" }],
  },
  {
    name: "take a longer lease than the record states",
    file,
    seeds: 1_500,
    find: "this.#lengthToState(leaseMs, stored, inForce)",
    replace: "LEASE_MS",
  },
  {
    name: "wait only for a box's first mark",
    file,
    seeds: 2_000,
    find: "known?.mark.id === record.out.id",
    replace: "known !== undefined",
  },
];
