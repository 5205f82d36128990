import type { PlacementPolicy } from "./plan-types.ts";
import { type Candidate, hasHealthyMajority, isHealthy, mayVote, type Roster } from "./roster.ts";
import { compareScores, pickSpread } from "./spread.ts";

/**
 * The fraction of `shrinkMs` to wait if one more failure would cost the quorum. The voter set must finish shrinking in time when
 * failures are `shrinkMs` apart.
 */
const URGENT_SHARE = 0.75;

const VOTERS_MAX = 5;

/**
 * Chooses the voters needed for availability. Swaps for a better score are left to `findImprovements`. The order of preference
 * is:
 *
 *     1. reachable voters        2. standbys that may vote        3. unreachable voters, for a limited time
 *
 * The number of voters is always odd. An even number tolerates no more failures than one voter fewer, and has more voters that
 * can fail. So with two or four nodes, one is a standby. It can replace the next failed voter, which lets the cluster survive one
 * more failure.
 *
 * Returns the current voters if no change is needed or possible.
 */
export function chooseVoters(roster: Roster, leader: string, policy: PlacementPolicy): readonly Candidate[] {
  const { voters } = roster;
  const entitled = roster.standbys.filter(mayVote);
  const isReplaceable = [...voters, ...entitled].some((each) => isHealthy(each) && each.ineligible === null);
  const fit = voters.filter((voter) => !(voter.isUnfit && isReplaceable));
  const present = fit.filter(({ lostMs }) => lostMs < policy.graceMs);
  const delayMs = shrinkDelayMs(voters, policy);
  const awaited = fit.filter(({ lostMs }) => lostMs >= policy.graceMs && lostMs < delayMs);

  // A voter that is unreachable or about to lose its vote keeps its seat, but does not justify adding seats.
  const able = present.filter(({ ineligible }) => ineligible === null || !isReplaceable);
  const most = votersMax(policy);
  const seatsKept = Math.min(most, voters.length, present.length + entitled.length + awaited.length);
  const count = Math.max(oddUpTo(Math.min(most, able.length + entitled.length)), oddUpTo(seatsKept));

  const kept = present.length <= count ? present : keepBest(present, count, leader);
  const joined = pickSpread(entitled, count - kept.length, kept, compareScores);
  const next = [...kept, ...joined, ...leastSilent(awaited, count - kept.length - joined.length)];
  // The change is committed by joint consensus, so the new voters need a healthy majority too.
  return hasHealthyMajority(next) ? next : voters;
}

/** Returns how long a voter may be unreachable before it loses its vote even without a replacement. */
export function shrinkDelayMs(voters: readonly Candidate[], { graceMs, shrinkMs }: PlacementPolicy): number {
  const present = voters.filter(({ lostMs }) => lostMs < graceMs).length;
  const isUrgent = present - 1 <= voters.length / 2;
  return Math.max(graceMs, isUrgent ? shrinkMs * URGENT_SHARE : shrinkMs);
}

/** Returns the target number of voters when `able` nodes could vote. */
export function votersWanted(able: number, policy: PlacementPolicy): number {
  return oddUpTo(Math.min(votersMax(policy), able));
}

function votersMax({ voters }: PlacementPolicy): number {
  return voters === "auto" ? VOTERS_MAX : voters;
}

function oddUpTo(count: number): number {
  return Math.max(1, count % 2 === 1 ? count : count - 1);
}

/** Keeps the leader if it is in `present`, because a leader change briefly blocks writes. Then prefers healthy, eligible voters. */
function keepBest(present: readonly Candidate[], count: number, leader: string): readonly Candidate[] {
  const kept = present.filter(({ memberId }) => memberId === leader);
  const isGood = (each: Candidate) => isHealthy(each) && each.ineligible === null;
  for (const group of [present.filter(isGood), present.filter((each) => !isGood(each))]) {
    const others = group.filter((each) => !kept.includes(each));
    kept.push(...pickSpread(others, count - kept.length, kept, compareScores));
  }
  return kept;
}

function leastSilent(awaited: readonly Candidate[], count: number): readonly Candidate[] {
  return [...awaited].sort((one, other) => one.lostMs - other.lostMs).slice(0, count);
}
