import { hasQuorum } from "../../../agent/core/raft/quorum.ts";
import type { ReplicaWatch } from "../checks/replica-watch.ts";
import { check } from "../checks/violation.ts";
import type { SimNode } from "../model/sim-node.ts";
import type { SimRandom } from "../model/sim-random.ts";

export interface DivergenceDrillOptions {
  readonly random: SimRandom;
  readonly replicas: ReplicaWatch;
  /** Returns the healthy members of the cluster. */
  readonly members: () => readonly SimNode[];
  readonly leader: () => SimNode | undefined;
  /** Resolves once one write has succeeded. */
  readonly write: () => Promise<void>;
  /** Resolves once the condition holds. The run fails if that takes too long. */
  readonly until: (what: string, isMet: () => boolean) => Promise<void>;
  readonly hasConverged: () => boolean;
  readonly log: (text: string) => void;
}

/**
 * Makes one member of the healthy cluster compute a wrong result. The cluster must detect it, quarantine that replica and no other, and
 * replace it with one that matches the rest.
 */
export async function drillDivergence(options: DivergenceDrillOptions): Promise<void> {
  const { random, replicas, members, leader, write, until, hasConverged, log } = options;
  // A replica with an undetected bit flip would be replaced for that reason, and the wrong result would go with it.
  const isSound = () => members().every(({ data }) => !data.files.isFlipped);
  await until("replicas with flipped bits are detected and replaced", () => isSound() && hasConverged());
  const odd = random.pick(members());
  const { memberId } = odd;
  const before = replicas.quarantined.length;
  const right = replicas.taintOf(memberId);
  log(`node ${odd.number} will compute a wrong result`);
  odd.results.force();
  await write();
  // A change that was in flight at healing may remove it.
  const isOut = () => !members().includes(odd);
  const newOnes = () => replicas.quarantined.slice(before);
  // It may have been detected and repaired between two polls.
  const isComputed = () => replicas.taintOf(memberId) !== right || newOnes().length > 0;
  await until("a wrong result is computed", () => isOut() || isComputed());
  const others = members().filter((node) => node !== odd);
  if (isOut() || others.length === 0) return;
  // If no majority can outvote it, the leader is right, because its results were acknowledged (`findDivergence`). A change in flight can
  // bring that about at any time before the verdict.
  let isLeaderTrusted = false;
  const isFound = () => {
    const status = leader()?.process?.replica?.status();
    if (leader() === odd && status !== undefined) {
      const able = new Set(members().flatMap((node) => (node === odd ? [] : [node.memberId])));
      isLeaderTrusted ||= !hasQuorum(status, (member) => able.has(member));
    }
    return newOnes().length > 0;
  };
  const isAlike = () => new Set(members().map((node) => replicas.taintOf(node.memberId))).size === 1;
  // No correct replica is left if the others were removed meanwhile (seed 7295) or got snapshots from the diverged one (seed 6916).
  await until("the diverged replica is quarantined", () => isFound() || isOut() || isAlike());
  if (isOut() || !isFound()) return;
  const isServing = () => members().every(({ process }) => process?.replica?.status().replicaFault === null);
  await until("all replicas are identical again", () => isAlike() && isServing());
  // A member that fetched a snapshot from the diverged one meanwhile has the same wrong result (seed 8930).
  check(
    isLeaderTrusted || newOnes().every((each) => each.memberId === memberId || each.taint !== right),
    () => `${memberId} diverged, but ${newOnes().map((each) => each.memberId)} were quarantined`,
  );
}
