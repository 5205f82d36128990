import { bool, lenientObject, uint } from "../../platform/encoding/codec.ts";
import type { Peer } from "../bus/mesh/peer-table.ts";

/** Each newcomer (a node without a cluster) announces this in its presence, so that all newcomers choose the same founder. */
export interface FoundingIntent {
  /** The number of nodes needed to found a cluster. */
  readonly expect: number;
  /** True while the node is waiting to join a specific cluster. It then leaves founding to a node that is not waiting, if possible. */
  readonly awaitsCluster: boolean;
}

const FOUNDING_INTENT = lenientObject<FoundingIntent>(
  { expect: uint, awaitsCluster: bool },
  { expect: 1, awaitsCluster: false },
);

export interface Newcomer extends FoundingIntent {
  readonly nodeId: string;
  readonly memberId: string;
}

export function parseNewcomer({ nodeId, presence }: Peer): readonly Newcomer[] {
  if (presence?.memberId == null) return [];
  return [{ nodeId, memberId: presence.memberId, ...FOUNDING_INTENT.read(presence.extra?.["founding"]) }];
}

/** Picks the lowest node ID among the newcomers whose `expect` is met. Nodes that are waiting for a specific cluster come last. */
export function chooseFounder<T extends Omit<Newcomer, "memberId">>(newcomers: readonly T[]): T | undefined {
  const [founder] = newcomers
    .filter(({ expect }) => expect <= newcomers.length)
    .sort((one, other) => Number(one.awaitsCluster) - Number(other.awaitsCluster) || byNodeId(one, other));
  return founder;
}

export function byNodeId(a: Pick<Newcomer, "nodeId">, b: Pick<Newcomer, "nodeId">): number {
  return a.nodeId < b.nodeId ? -1 : 1;
}
