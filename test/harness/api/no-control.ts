import type { ClusterControl } from "../../../agent/core/api/routes/cluster-routes.ts";

function none(): never {
  throw new Error("this test has no cluster to change");
}

/** A stub for tests that do not change the membership. */
export const noControl: ClusterControl = {
  leave: none,
  lead: none,
  remove: none,
  recover: none,
  planRecovery: none,
  dismiss: none,
  salvage: none,
  keys: { current: none, rotate: none, createToken: none, tokens: { list: none, revoke: none } },
};
