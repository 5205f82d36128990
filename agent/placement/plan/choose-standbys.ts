import { votersWanted } from "./choose-voters.ts";
import type { PlacementPolicy } from "./plan-types.ts";
import { type Candidate, isStandby, mayJoin, type Roster } from "./roster.ts";
import { compareScores, pickSpread } from "./spread.ts";

/** Caps the list when nodes keep joining and failing. It is far more than needed, but still fits into one datagram. */
const STANDBYS_MAX = 16;

interface StandbyChoice {
  /** The standbys to configure now. Missing replicas have been added and permanently lost members removed. */
  readonly standbys: readonly Candidate[];
  /** The standbys that are sufficient. This is a subset of `standbys` if there are surplus replicas. */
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
  const lacking = pickSpread(able, wanted - useful.length, beside, compareScores);
  const joining = lacking.length > 0 || hasSecondReplica(roster, policy) ? lacking : anySpare(roster);
  const freeSlots = Math.max(0, STANDBYS_MAX - useful.length - joining.length);
  const standbys = [...useful, ...useless.slice(0, freeSlots), ...joining];

  // An offline standby stays until another node needs its place, because it can catch up quickly when it returns.
  const kept = Math.max(0, wanted, replicasWanted(countEligible(roster), policy) - roster.voters.length);
  const best = pickSpread(useful, kept, voters, compareScores);
  const forked = useless.filter(({ isForked }) => isForked);
  const isSpread = beside.length > 1;
  const others = useless
    .filter(({ isUnfit, isForked }) => !isForked && !(isUnfit && isSpread))
    .slice(0, Math.max(0, kept - best.length));
  return { standbys, enough: useful.length < wanted ? standbys : [...best, ...forked, ...others] };
}

/** Returns the target number of voters plus standbys. There is one more standby than the number of voters that may fail. */
function replicasWanted(able: number, policy: PlacementPolicy): number {
  const voters = votersWanted(able, policy);
  return voters + (voters - 1) / 2 + 1;
}

/** Counts offline nodes too. */
function countEligible({ voters, standbys, spares }: Roster): number {
  return [...voters, ...standbys, ...spares].filter(
    ({ isOver, ineligible }) => !isOver && ineligible === null,
  ).length;
}

function hasSecondReplica({ voters, standbys }: Roster, { shrinkMs }: PlacementPolicy): boolean {
  return [...voters, ...standbys].filter(({ isOver, lostMs }) => !isOver && lostMs < shrinkMs).length > 1;
}

/** Picks a fallback spare. A second replica on an ineligible or flapping node is better than none. */
function anySpare({ spares }: Roster): readonly Candidate[] {
  const there = spares.filter(({ memberId, lostMs, isOver }) => memberId !== null && lostMs === 0 && !isOver);
  const eligible = there.filter(({ ineligible }) => ineligible === null);
  return pickSpread(eligible.length > 0 ? eligible : there, 1, [], compareScores);
}

/** Sorts forked nodes first, since they may hold unique data, and unfit nodes last. Otherwise the shorter absence comes first. */
function compareLoss(one: Candidate, other: Candidate): number {
  if (one.isForked !== other.isForked) return one.isForked ? -1 : 1;
  if (one.isUnfit !== other.isUnfit) return one.isUnfit ? 1 : -1;
  return one.lostMs === other.lostMs ? compareScores(one, other) : one.lostMs - other.lostMs;
}
