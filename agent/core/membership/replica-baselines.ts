import { nullable, object, text, uint, withDefault } from "../../platform/encoding/codec.ts";
import type { Peer } from "../bus/mesh/peer-table.ts";
import { type ReplicaBaseline, standingOf } from "../replica/health/row-comparison.ts";
import { announcedProblems, mayStandIn } from "../status/node-problems.ts";
import { createProblem, type Problem } from "../status/problems.ts";
import type { Baseline } from "../store/data/types.ts";
import { peersIn } from "./presence.ts";

/** Each node announces its replica's `Baseline`, so every node can tell whether the replicas may differ, whichever release the leader runs. */

/** A release that announces no baseline has an older SQLite than any that does, and cannot compare its rows. */
const ANNOUNCED = withDefault(object<Baseline>({ sqlite: text, index: nullable(uint) }), {
  sqlite: "an older one",
  index: null,
});

/** An update that goes well takes minutes for each box. After this long, it needs a person. */
const UNCOMPARED_MS_MAX = 3_600_000;

/** Returns the baselines of the other members that are up. */
export function announcedBaselines(
  peers: ReadonlyMap<string, Peer>,
  clusterId: string,
): readonly ReplicaBaseline[] {
  return peersIn(peers, clusterId).flatMap((peer) => {
    const { role, memberId: member, extra } = peer.presence;
    if (role === "spare" || member === null) return [];
    return { member, isSound: mayStandIn(announcedProblems(peer)), ...ANNOUNCED.read(extra?.["baseline"]) };
  });
}

/** Returns the problem of replicas that have been mixed or uncompared for `forMs`. Its text is the same on every node. */
export function describeUncompared(baselines: readonly Baseline[], forMs: number): readonly Problem[] {
  const standing = standingOf(baselines);
  if (standing === "compared") return [];
  const versions = [...new Set(baselines.map(({ sqlite }) => sqlite))].sort().join(" and ");
  const text =
    standing === "mixed"
      ? `The boxes run different versions of SQLite (${versions}), so their rows may differ.`
      : "The rows have not been compared since SQLite changed.";
  const id = forMs < UNCOMPARED_MS_MAX ? "the-replicas-are-not-compared" : "the-replicas-may-differ";
  return [createProblem(id, "cluster", text)];
}
