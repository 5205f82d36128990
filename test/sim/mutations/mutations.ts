import { FENCE_MUTATIONS } from "./fence-mutations.ts";
import { KV_MUTATIONS } from "./kv-mutations.ts";
import { LOG_MUTATIONS } from "./log-mutations.ts";
import { MEMBERSHIP_MUTATIONS } from "./membership-mutations.ts";
import type { Mutation } from "./mutation.ts";
import { RAFT_MUTATIONS } from "./raft-mutations.ts";
import { REPLICA_MUTATIONS } from "./replica-mutations.ts";
import { TRANSACTION_MUTATIONS } from "./transaction-mutations.ts";
import { UPDATE_LOCK_MUTATIONS } from "./update-lock-mutations.ts";

/** Bugs that are plausible in a home-grown replicated log. The simulator must find each of them. */
export const MUTATIONS: readonly Mutation[] = [
  ...RAFT_MUTATIONS,
  ...LOG_MUTATIONS,
  ...REPLICA_MUTATIONS,
  ...MEMBERSHIP_MUTATIONS,
  ...KV_MUTATIONS,
  ...TRANSACTION_MUTATIONS,
  ...FENCE_MUTATIONS,
  ...UPDATE_LOCK_MUTATIONS,
];

export function findMutation(name: string): Mutation {
  const found = MUTATIONS.find((mutation) => mutation.name === name);
  if (found !== undefined) return found;
  throw new Error(
    `There is no mutation "${name}". There are: ${MUTATIONS.map((each) => each.name).join("; ")}`,
  );
}
