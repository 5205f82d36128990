import type { Peer } from "../bus/mesh/peer-table.ts";
import { bool, lenientObject, uint } from "../platform/codec.ts";

/** A newcomer announces this so that all newcomers agree on the founder. */
export interface FoundingIntent {
  /** The number of nodes needed to found a cluster. */
  readonly expect: number;
  /** True while the node is waiting for a specific cluster. It then leaves founding to other nodes if possible. */
  readonly isPatient: boolean;
}

const FOUNDING_INTENT = lenientObject<FoundingIntent>(
  { expect: uint, isPatient: bool },
  { expect: 1, isPatient: false },
);

export interface Newcomer extends FoundingIntent {
  readonly nodeId: string;
  readonly memberId: string;
}

export function newcomerOf({ nodeId, presence }: Peer): readonly Newcomer[] {
  if (presence === null) return [];
  return [{ nodeId, memberId: presence.memberId, ...FOUNDING_INTENT.read(presence.extra?.["founding"]) }];
}

/** Picks the founder: the lowest node ID among the newcomers that are not waiting for more nodes. Patient newcomers come last. */
export function founderAmong<T extends Omit<Newcomer, "memberId">>(newcomers: readonly T[]): T | undefined {
  const [founder] = newcomers
    .filter(({ expect }) => expect <= newcomers.length)
    .sort((one, other) => Number(one.isPatient) - Number(other.isPatient) || byNodeId(one, other));
  return founder;
}

export function byNodeId(a: Pick<Newcomer, "nodeId">, b: Pick<Newcomer, "nodeId">): number {
  return a.nodeId < b.nodeId ? -1 : 1;
}
