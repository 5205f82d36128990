import type { PlacementPolicy } from "./plan-types.ts";
import {
  type Candidate,
  hasHealthyMajority,
  isHealthy,
  isStandby,
  mayJoin,
  mayVote,
  type Roster,
} from "./roster.ts";

/**
 * If one more failure would cost the quorum, a lost voter is dropped earlier, after this fraction of `shrinkMs`. That way, even if boxes
 * fail only `shrinkMs` apart, the voter set finishes shrinking before the next failure.
 */
const URGENT_SHARE = 0.75;

const VOTERS_MAX = 5;
/** The fewest voters that tolerate a failure. Only an operator's decision takes a cluster below this number. */
export const HA_VOTERS = 3;

/**
 * Chooses the voters needed for availability. Swaps for a better score are left to `findImprovements`.
 *
 * The number of voters is always odd. Four voters tolerate no more failures than three, and have one more voter that can fail. So with two
 * or four nodes, one node is a standby. The standby can replace the next failed voter, which lets the cluster survive one more failure.
 *
 * Five voters shrink to three if some stay unreachable. Three never shrink for that reason: the one remaining voter could fail next, and
 * the other two nodes could then not elect a leader.
 *
 * Returns the current voters if no change is needed or possible.
 */
export function chooseVoters(roster: Roster, leader: string, policy: PlacementPolicy): readonly Candidate[] {
  const { voters, standbys } = roster;
  const staying = voters.filter(({ isExcluded }) => !isExcluded);
  const present = staying.filter(({ lostMs }) => lostMs < policy.graceMs);
  const lost = staying
    .filter((each) => !present.includes(each))
    .sort((one, other) => one.lostMs - other.lostMs);
  const entitled = standbys.filter(mayVote);
  // As the third voter, even a standby on probation or on battery is better than none.
  const lastResorts = standbys.filter((each) => isHealthy(each) && !each.isExcluded && !mayVote(each));

  const eligible = present.filter(({ ineligible }) => ineligible === null);
  const awaited = lost.filter(({ lostMs }) => lostMs < shrinkDelayMs(voters, policy));
  const reachable = present.length + entitled.length;
  const good = eligible.length + entitled.length;
  // Two good nodes are a quorum of three, so they lose nothing by a doubtful third voter.
  const grown = good === HA_VOTERS - 1 ? Math.min(HA_VOTERS, reachable + lastResorts.length) : good;
  const kept = Math.min(voters.length, reachable + awaited.length);
  // Three voters have a quorum with one lost voter, but not with two.
  const floor = Math.min(voters.length, HA_VOTERS, reachable + lastResorts.length + Math.min(1, lost.length));
  const count = oddUpTo(Math.min(votersMax(policy), Math.max(grown, kept, floor)));

  // Fill the seats in order of preference. Of the lost voters, the one that was seen last comes first.
  const fit = present.filter(({ isUnfit }) => !isUnfit);
  const unfit = present.filter(({ isUnfit }) => isUnfit);
  const next = [...(fit.length <= count ? fit : keepBest(fit, count, leader))];
  for (const group of [entitled, unfit, ...lost.map((voter) => [voter]), lastResorts])
    next.push(...pickSpread(group, count - next.length, next));
  // The change is committed by joint consensus, so the new voters need a healthy majority too.
  return hasHealthyMajority(next) ? next : voters;
}

/** Returns how long one of more than three voters may be unreachable before it loses its vote even without a replacement. */
export function shrinkDelayMs(voters: readonly Candidate[], { graceMs, shrinkMs }: PlacementPolicy): number {
  const present = voters.filter(({ lostMs }) => lostMs < graceMs).length;
  const isUrgent = present - 1 <= voters.length / 2;
  return Math.max(graceMs, isUrgent ? shrinkMs * URGENT_SHARE : shrinkMs);
}

function votersMax({ voters }: PlacementPolicy): number {
  return voters === "auto" ? VOTERS_MAX : voters;
}

function oddUpTo(count: number): number {
  return Math.max(1, count % 2 === 1 ? count : count - 1);
}

/** Picks `count` voters to keep: first the leader, because a leader change briefly blocks writes, and then healthy, eligible voters. */
function keepBest(present: readonly Candidate[], count: number, leader: string): readonly Candidate[] {
  const kept = present.filter(({ memberId }) => memberId === leader);
  const isGood = (each: Candidate) => isHealthy(each) && each.ineligible === null;
  for (const group of [present.filter(isGood), present.filter((each) => !isGood(each))]) {
    const others = group.filter((each) => !kept.includes(each));
    kept.push(...pickSpread(others, count - kept.length, kept));
  }
  return kept;
}

/** Caps the number of standbys when nodes keep joining and failing. Even at this cap, the Raft configuration fits in one datagram. */
const STANDBYS_MAX = 16;

interface StandbyChoice {
  /** The standbys to configure now. Missing replicas have been added and permanently lost members removed. */
  readonly standbys: readonly Candidate[];
  /** The `standbys` list without the replicas that the cluster does not need. */
  readonly enough: readonly Candidate[];
}

/** Chooses the nodes that hold a replica in addition to the voters. */
export function chooseStandbys(roster: Roster, policy: PlacementPolicy): StandbyChoice {
  const members = roster.standbys.filter(({ isOver }) => !isOver);
  const useful = members.filter((each) => isStandby(each, policy.shrinkMs));
  const useless = members.filter((each) => !useful.includes(each)).sort(compareLoss);
  const voters = roster.voters.filter(({ isUnfit, lostMs }) => !isUnfit && lostMs < policy.graceMs);
  const able = roster.spares.filter(mayJoin);

  const wanted = replicasWanted(voters.length + useful.length + able.length, policy) - voters.length;
  const beside = [...voters, ...useful];
  const lacking = pickSpread(able, wanted - useful.length, beside);
  const joining = lacking.length > 0 || hasSecondReplica(roster, policy) ? lacking : anySpare(roster);
  const freeSlots = Math.max(0, STANDBYS_MAX - useful.length - joining.length);
  const standbys = [...useful, ...useless.slice(0, freeSlots), ...joining];

  // An offline standby stays until another node needs its place, because it can catch up quickly when it returns.
  const kept = Math.max(0, wanted, replicasWanted(countEligible(roster), policy) - roster.voters.length);
  const best = pickSpread(useful, kept, voters);
  const forked = useless.filter(({ isForked }) => isForked);
  const isSpread = beside.length > 1;
  const others = useless
    .filter(({ isUnfit, isForked }) => !isForked && !(isUnfit && isSpread))
    .slice(0, Math.max(0, kept - best.length));
  return { standbys, enough: useful.length < wanted ? standbys : [...best, ...forked, ...others] };
}

/** Returns how many replicas the cluster should have: the voters, one standby for each voter failure it tolerates, and one more standby. */
function replicasWanted(able: number, policy: PlacementPolicy): number {
  const voters = oddUpTo(Math.min(votersMax(policy), able));
  return voters + (voters - 1) / 2 + 1;
}

/** Counts the nodes that are eligible to vote, including offline ones. */
function countEligible({ voters, standbys, spares }: Roster): number {
  return [...voters, ...standbys, ...spares].filter(
    ({ isOver, ineligible }) => !isOver && ineligible === null,
  ).length;
}

function hasSecondReplica({ voters, standbys }: Roster, { shrinkMs }: PlacementPolicy): boolean {
  return [...voters, ...standbys].filter(({ isOver, lostMs }) => !isOver && lostMs < shrinkMs).length > 1;
}

/** Picks a spare for the second replica if none passes `mayJoin`. A copy on an ineligible or flapping node is better than no copy. */
function anySpare({ spares }: Roster): readonly Candidate[] {
  const there = spares.filter(({ memberId, lostMs, isOver }) => memberId !== null && lostMs === 0 && !isOver);
  const eligible = there.filter(({ ineligible }) => ineligible === null);
  return pickSpread(eligible.length > 0 ? eligible : there, 1, []);
}

/**
 * Sorts standbys from most to least worth keeping. Forked ones come first, because they may hold unique data, and unfit ones come last.
 * Otherwise the shorter absence comes first.
 */
function compareLoss(one: Candidate, other: Candidate): number {
  if (one.isForked !== other.isForked) return one.isForked ? -1 : 1;
  if (one.isUnfit !== other.isUnfit) return one.isUnfit ? 1 : -1;
  return one.lostMs === other.lostMs ? compareScores(one, other) : one.lostMs - other.lostMs;
}

/** The number of candidates in each failure domain. */
export type DomainCounts = ReadonlyMap<string, number>;

export function countDomains(candidates: readonly Candidate[]): DomainCounts {
  const counts = new Map<string, number>();
  for (const { domain } of candidates) counts.set(domain, (counts.get(domain) ?? 0) + 1);
  return counts;
}

/**
 * Picks `count` candidates out of `from`, so that they and the nodes in `beside` are spread as evenly as possible over failure domains.
 * Each pick comes from the domain with the fewest members so far, and the better score breaks a tie.
 */
function pickSpread(
  from: readonly Candidate[],
  count: number,
  beside: readonly Candidate[],
): readonly Candidate[] {
  const counts = new Map(countDomains(beside));
  const crowding = ({ domain }: Candidate): number => counts.get(domain) ?? 0;
  const better = (best: Candidate, each: Candidate): Candidate =>
    (crowding(each) - crowding(best) || compareScores(each, best)) < 0 ? each : best;
  const left = [...from];
  const picked: Candidate[] = [];
  while (picked.length < count && left.length > 0) {
    const best = left.reduce(better);
    left.splice(left.indexOf(best), 1);
    picked.push(best);
    counts.set(best.domain, crowding(best) + 1);
  }
  return picked;
}

/** Whether replacing `present` with `next` leaves the domains at least as balanced as before. */
export function keepsSpread(counts: DomainCounts, present: Candidate, next: Candidate): boolean {
  return (
    present.domain === next.domain || (counts.get(next.domain) ?? 0) + 1 <= (counts.get(present.domain) ?? 0)
  );
}

/**
 * Rates how much replacing the voter `present` with `next` evens out the failure domains. Returns 0 if the domain of `present` has no
 * majority of the voters. Otherwise returns that domain's voter count before the swap, minus the count in the domain of `next` after it.
 */
export function swapRelief(
  counts: DomainCounts,
  voters: number,
  present: Candidate,
  next: Candidate,
): number {
  const held = counts.get(present.domain) ?? 0;
  const isCrowded = held > 1 && held > voters / 2;
  return isCrowded ? Math.max(0, held - (counts.get(next.domain) ?? 0) - 1) : 0;
}

/** Sorts by descending score, with unknown scores last. Node ids break ties, so that the order is deterministic. */
function compareScores(one: Candidate, other: Candidate): number {
  const difference = (other.score ?? -1) - (one.score ?? -1);
  return difference !== 0 ? difference : one.nodeId < other.nodeId ? -1 : 1;
}
