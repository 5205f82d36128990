import type { Mutation } from "./mutation.ts";

/** Bugs that only the clients of the key space and of the stream can find. Bugs in the change feed, which objects share, are in `REPLICA_MUTATIONS`. */
export const KV_MUTATIONS: readonly Mutation[] = [
  {
    name: "a range is read from a stale replica",
    file: "core/datastore/services/services.ts",
    find: "datastore.read(request, { level,",
    replace: 'datastore.read(request, { level: "none",',
    seeds: 100,
  },
  {
    name: "a spare reads from a stale replica",
    file: "core/datastore/client/remote-datastore.ts",
    find: 'level === "applied" ? "none" : level',
    replace: '"none"',
    seeds: 300,
  },
  {
    name: "a write to the key space is repeated without its session",
    file: "core/datastore/client/leader-client.ts",
    find: "{ ...proposal, session }",
    replace: 'proposal.of === "kv" ? proposal : { ...proposal, session }',
    seeds: 200,
  },
  {
    name: "a message of the stream is repeated without its session",
    file: "core/datastore/client/leader-client.ts",
    find: "{ ...proposal, session }",
    replace: 'proposal.of === "stream" ? proposal : { ...proposal, session }',
    seeds: 400,
  },
  {
    name: "a reader of the stream skips the first message after a loss",
    file: "core/datastore/services/services.ts",
    find: "(page.compactedRevision ?? after + 1) - after - 1",
    replace: "(page.compactedRevision ?? after) - after",
    seeds: 100,
  },
  {
    name: "a page of changes ends within a revision",
    file: "core/store/data/kv.ts",
    find: "isFull && last !== change.revision",
    replace: "isFull",
    seeds: 200,
  },
  {
    name: "a watch includes the end of its range",
    file: "core/datastore/client/change-feed.ts",
    find: "key < end",
    replace: "key <= end",
    seeds: 200,
  },
  {
    name: "a spare does not tell its watchers of a compaction",
    file: "core/datastore/client/remote-datastore.ts",
    find: "return { changes, revision, compactedRevision };",
    replace: "return { changes, revision, compactedRevision: null };",
    seeds: 200,
  },
  {
    name: "a new leader renews no lease",
    file: "core/replica/member/lease-expiry.ts",
    find: "new Set(await this.#findRenewable())",
    replace: "new Set()",
    seeds: 300,
  },
  {
    name: "the timer for leases is not set again",
    stops: true,
    file: "core/replica/member/lease-expiry.ts",
    find: "this.#isWorking = false; this.#plan(pauseMs);",
    replace: "this.#isWorking = false;",
    seeds: 100,
  },
];
