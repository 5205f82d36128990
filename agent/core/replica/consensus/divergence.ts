import { hasQuorum, votersOf } from "../../raft/quorum.ts";
import type { Configuration, MemberId } from "../../raft/types.ts";

/**
 * Finds members whose state machine has diverged. Every member folds each result into a running hash, so correct members have the same hash
 * after the same entry. Once two members' hashes differ, they never become equal again. Equal hashes at an index therefore prove agreement
 * up to that index, and different hashes prove a divergence at or before it.
 */

/** The running hash of a member's results after the entry at `index`. */
export interface Digest {
  readonly index: number;
  readonly hash: Uint8Array;
}

/** Every member ends a batch at each index that is a multiple of this number, so all members have a digest there. */
export const DIGEST_STRIDE = 1_024;
/** How many digests of each kind (see `DigestRing`) a member keeps. The leader can thus check a follower up to this many strides behind. */
const KEPT = 256;
/** How many digests of each kind (see `DigestRing`) a member reports to the leader. */
const REPORTED = 16;

/**
 * Keeps two kinds of digests. A busy cluster needs digests at multiples of `DIGEST_STRIDE`, because its members otherwise end their batches
 * at different entries. An idle cluster needs the digests of the latest batches, because it may take days to reach the next multiple.
 */
export class DigestRing {
  #recent: Digest[] = [];
  #strides: Digest[] = [];

  /** Oldest first. */
  get digests(): readonly Digest[] {
    return this.#newest(KEPT);
  }

  /** The digests to send to the leader, oldest first. */
  get reported(): readonly Digest[] {
    return this.#newest(REPORTED);
  }

  record(digest: Digest): void {
    append(this.#recent, digest);
    if (digest.index % DIGEST_STRIDE === 0) append(this.#strides, digest);
  }

  /** Call this when a snapshot has replaced the state. */
  clear(): void {
    this.#recent = [];
    this.#strides = [];
  }

  #newest(count: number): readonly Digest[] {
    const recent = this.#recent.slice(-count);
    const fromIndex = recent[0]?.index ?? 0;
    return [...this.#strides.slice(-count).filter(({ index }) => index < fromIndex), ...recent];
  }
}

function append(digests: Digest[], digest: Digest): void {
  if (digests.at(-1)?.index === digest.index) digests.pop();
  digests.push(digest);
  if (digests.length > KEPT) digests.shift();
}

/** The result of comparing two members' hashes at one index. */
interface Common {
  readonly index: number;
  readonly isSame: boolean;
}

/** True if the hashes are equal at the newest index that both lists have, and that index is at least `minIndex`. */
export function digestsAgree(some: readonly Digest[], others: readonly Digest[], minIndex = 0): boolean {
  const common = allCommon(some, others).at(-1);
  return common?.isSame === true && common.index >= minIndex;
}

/** Oldest first. */
function allCommon(some: readonly Digest[], others: readonly Digest[]): readonly Common[] {
  return some.flatMap(({ index, hash }) => {
    const other = others.find((each) => each.index === index);
    return other === undefined ? [] : [{ index, isSame: Buffer.compare(hash, other.hash) === 0 }];
  });
}

interface DivergenceInput {
  readonly leader: MemberId;
  readonly configuration: Configuration;
  /** The last reported digests of each member, including the leader. */
  readonly digests: ReadonlyMap<MemberId, readonly Digest[]>;
  /** Members that respond to the leader, and so can be expected to report. */
  readonly responsive: ReadonlySet<MemberId>;
  /** The leader's replica has a corrupt page, so its results prove nothing. */
  readonly isLeaderDamaged: boolean;
}

export type Divergence =
  /** These members differ from the leader, and no majority agrees with them. */
  | { readonly kind: "members-diverged"; readonly members: readonly MemberId[] }
  /** A majority of the voters agrees on a state that is not the leader's. `successor` is in that majority, and responsive if possible. */
  | { readonly kind: "leader-diverged"; readonly successor: MemberId }
  /** These members differ from the leader, and more reports are needed to decide who is right. */
  | { readonly kind: "undecided"; readonly members: readonly MemberId[] };

/**
 * Decides which members need a snapshot. The correct state is the one that a majority of the voters shares. If there is no such majority,
 * the leader's state counts as correct, because clients got their results from it. But a leader with a corrupt page is trusted only if
 * another member agrees with it. The decision does not wait for unresponsive voters.
 */
export function findDivergence(input: DivergenceInput): Divergence {
  const { leader, configuration, digests, responsive, isLeaderDamaged } = input;
  const voters = [...votersOf(configuration)];
  const isQuorum = (members: readonly MemberId[]): boolean =>
    hasQuorum(configuration, (member) => members.includes(member));
  const digestsOf = (member: MemberId): readonly Digest[] => digests.get(member) ?? [];
  const commonOf = (one: MemberId, other: MemberId): readonly Common[] =>
    allCommon(digestsOf(one), digestsOf(other));
  // Returns the oldest index at which `member` differs from the leader. A newer index would not do: other voters might never reach it.
  const divergedAt = (member: MemberId): number | null =>
    commonOf(member, leader).find(({ isSame }) => !isSame)?.index ?? null;
  // True if two members agree at `index` or later. Earlier agreement proves nothing, because they may have diverged since.
  const agree = (one: MemberId, other: MemberId, index: number): boolean =>
    one === other || digestsAgree(digestsOf(one), digestsOf(other), index);
  const diverged = [...digests.keys()].filter((member) => divergedAt(member) !== null);
  if (diverged.length === 0) return { kind: "members-diverged", members: [] };

  const right = voters.filter((voter) => {
    const index = divergedAt(voter);
    return index !== null && isQuorum(voters.filter((other) => agree(other, voter, index)));
  });
  const successor = right.find((voter) => responsive.has(voter)) ?? right[0];
  if (successor !== undefined) return { kind: "leader-diverged", successor };

  const decided = diverged.filter((member) => {
    const index = divergedAt(member) ?? 0;
    // Returns true if `voter` could still turn out to agree with `member`, because its digests cannot be compared at `index` yet.
    const isOpen = (voter: MemberId): boolean => {
      if (voter === member || voter === leader || !responsive.has(voter)) return false;
      if ((commonOf(voter, leader).at(-1)?.index ?? -1) < index) return true;
      const common = commonOf(voter, member).at(-1);
      return divergedAt(voter) !== null && (common === undefined || (common.isSame && common.index < index));
    };
    const others = [...digests.keys()].filter((other) => other !== member && other !== leader);
    if (isLeaderDamaged && !others.some((other) => agree(other, leader, index))) return false;
    return isQuorum(voters.filter((voter) => agree(voter, leader, index))) || !voters.some(isOpen);
  });
  return decided.length === 0
    ? { kind: "undecided", members: diverged }
    : { kind: "members-diverged", members: decided };
}
