import type { Mutation } from "./mutation.ts";

const file = "core/replica/member/transactions.ts";

export const TRANSACTION_MUTATIONS: readonly Mutation[] = [
  {
    name: "a plain write does not wait for the open transaction",
    file: "core/replica/member/proposer.ts",
    find: "if (!needsWriteLock(request.proposal))",
    replace: "if (true)",
    seeds: 60,
  },
  {
    name: "begin a transaction before the log is applied",
    file: "core/replica/member/proposer.ts",
    find: "await this.settled(term); return this.#stamp();",
    replace: "return this.#stamp();",
    seeds: 60,
  },
  {
    name: "begin a transaction without confirming the leadership",
    file,
    find: "deadline.race(reads.confirmLeadership(), notLeader);",
    replace: "Promise.resolve(void reads);",
    seeds: 600,
  },
  {
    name: "begin a read-only transaction without a read index",
    file: "core/replica/member/read-only-transactions.ts",
    find: "await reads.waitApplied(await deadline.race(reads.readIndex(), readTimeout), deadline.remainingMs);",
    replace: "void reads;",
    seeds: 600,
  },
  {
    name: "a transaction does not wait for the plain writes before it",
    file: "core/replica/member/write-lock.ts",
    find: "this.#sharers === 0",
    replace: "true",
    seeds: 200,
  },
  {
    name: "run a statement again whose response was lost",
    file,
    find: "request.key === owner.key",
    replace: "false",
    also: [{ file, find: "ticket.steps !== owner.steps - 1", replace: "false" }],
    seeds: 200,
  },
  {
    name: "report a commit of an earlier leader as aborted",
    file,
    find: "return results ?? failure(mayBeInLog(this.#options.log, ticket) ? sentBefore() : leaderChanged());",
    replace: "return failure(leaderChanged());",
    seeds: 200,
  },
  {
    name: "acknowledge a commit that was never applied",
    file,
    find: "batch.results[0] ?? null",
    replace: "batch.results[0] ?? []",
    seeds: 200,
  },
];
