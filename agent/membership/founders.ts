import type { Peer } from "../bus/mesh/peer-table.ts";
import { bool, lenientObject, uint } from "../platform/codec.ts";

/** What a newcomer tells the others, so that all agree on who founds. */
export interface FoundingWish {
  /** How many nodes found a cluster together. */
  readonly expect: number;
  /** It looks for a certain cluster for a while, and founds none if another one can. */
  readonly isPatient: boolean;
}

const FOUNDING_WISH = lenientObject<FoundingWish>(
  { expect: uint, isPatient: bool },
  { expect: 1, isPatient: false },
);

export interface Newcomer extends FoundingWish {
  readonly nodeId: string;
  readonly memberId: string;
}

export function newcomerOf({ nodeId, presence }: Peer): readonly Newcomer[] {
  if (presence === null) return [];
  return [{ nodeId, memberId: presence.memberId, ...FOUNDING_WISH.read(presence.extra?.["founding"]) }];
}

/** The one with the lowest node id of those that do not wait for more nodes; one that is patient only if all of them are. */
export function founderAmong<T extends Omit<Newcomer, "memberId">>(newcomers: readonly T[]): T | undefined {
  const [founder] = newcomers
    .filter(({ expect }) => expect <= newcomers.length)
    .sort((one, other) => Number(one.isPatient) - Number(other.isPatient) || byNodeId(one, other));
  return founder;
}

export function byNodeId(a: Pick<Newcomer, "nodeId">, b: Pick<Newcomer, "nodeId">): number {
  return a.nodeId < b.nodeId ? -1 : 1;
}
