import { countDomains, type DomainCounts, keepsSpread, swapRelief } from "./choose-members.ts";
import { describeTime } from "./explain.ts";
import type { PlacementPolicy } from "./plan-types.ts";
import { type Candidate, isStandby, mayJoin, mayVote, type Roster } from "./roster.ts";

/**
 * An optional change that improves a placement that already works.
 *
 *     vote     a standby replaces a voter
 *     standby  a spare becomes a standby; if that makes too many, the worst is dropped (see `chooseStandbys`)
 *     lead     another voter becomes the leader
 *
 * Each change either spreads the nodes more evenly over failure domains, or clearly improves the scores without making the spread worse.
 * Changes therefore never undo each other or form a cycle. `present` is the node that has the role now, and `next` is its replacement.
 */
export interface Improvement {
  readonly kind: "vote" | "standby" | "lead";
  readonly present: Candidate;
  readonly next: Candidate;
  /** Positive if the domain of `present` holds a majority of the voters, and the change reduces that majority. See `swapRelief`. */
  readonly relief: number;
}

/** A node's score is raised to this floor before the swap margin is applied, because a percentage of a tiny score is meaningless. */
const SCORE_FLOOR = 10;

/** Lists the possible improvements. It suggests no new standby while the cluster has more replicas than it needs. */
export function findImprovements(
  roster: Roster,
  leader: string,
  hasNoSurplus: boolean,
  policy: PlacementPolicy,
): readonly Improvement[] {
  const voters = roster.voters.filter(({ lostMs }) => lostMs === 0);
  const standbys = roster.standbys.filter(
    (each) => each.ineligible === null && isStandby(each, policy.shrinkMs),
  );
  const swapsWithin =
    (kind: "vote" | "standby", counts: DomainCounts, size: number) =>
    (present: Candidate, next: Candidate) => {
      const relief = swapRelief(counts, size, present, next);
      const isBetter = isClearlyBetter(present, next, policy) && keepsSpread(counts, present, next);
      return relief > 0 || isBetter ? { kind, present, next, relief } : null;
    };
  const votes = swapsWithin("vote", countDomains(roster.voters), roster.voters.length);
  // `chooseVoters` replaces an ineligible voter anyway, so it is not considered here.
  const eligible = voters.filter(({ ineligible }) => ineligible === null);
  const found = pairs(eligible, standbys, votes);
  // Replace the leader only if no other voter can be replaced, because a leader change briefly blocks writes.
  const others = found.filter(({ present }) => present.memberId !== leader);
  const swaps = (others.length > 0 ? others : found).filter(({ next }) => mayVote(next));
  const leads = pairs(
    voters.filter(({ memberId }) => memberId === leader),
    eligible.filter(({ isCaughtUp, mayLead }) => isCaughtUp && mayLead),
    (present, next) =>
      isClearlyBetter(present, next, policy) ? { kind: "lead", present, next, relief: 0 } : null,
  );
  if (!hasNoSurplus) return [...swaps, ...leads];

  const spares = roster.spares.filter((each) => mayJoin(each) && each.probationMs === 0);
  const replicas = countDomains([...voters, ...standbys]);
  // Bring in a spare to spread the voters over more failure domains only if no existing standby can do that.
  const reliefs = found.some(({ relief }) => relief > 0) ? [] : pairs(eligible, spares, votes);
  return [
    ...swaps,
    ...leads,
    ...reliefs.filter(({ relief }) => relief > 0).map((each) => ({ ...each, kind: "standby" as const })),
    ...pairs(standbys, spares, swapsWithin("standby", replicas, Infinity)),
  ];
}

function pairs(
  presents: readonly Candidate[],
  nexts: readonly Candidate[],
  evaluate: (present: Candidate, next: Candidate) => Improvement | null,
): readonly Improvement[] {
  return presents.flatMap((present) =>
    nexts.map((next) => evaluate(present, next)).filter((found) => found !== null),
  );
}

/** Whether `next` outscores `present` by more than the swap margin. False if either score is unknown. */
function isClearlyBetter(
  present: Candidate,
  next: Candidate,
  { swapMarginPercent }: PlacementPolicy,
): boolean {
  if (present.score === null || next.score === null) return false;
  return next.score > Math.max(SCORE_FLOOR, present.score) * (1 + swapMarginPercent / 100);
}

/**
 * An improvement is due once two conditions have held for `swapAfterMs`: `present` could be replaced by some better node, and `next` could
 * replace some worse node. The conditions are tracked separately, because noisy scores may change the best pair during that time.
 */
interface DueImprovement {
  readonly improvement: Improvement;
  /** 0 if the improvement is due now. */
  readonly dueInMs: number;
}

/** Returns the names of the two conditions that must hold for `swapAfterMs` before the improvement is due. See `DueImprovement`. */
export function conditionsOf({ kind, present, next }: Improvement): readonly [string, string] {
  return [`${kind}: ${present.nodeId} is outdone`, `${kind}: ${next.nodeId} outdoes`];
}

/** Returns the improvement that is due first, or null. Ties go to the better spread over failure domains, then to the larger score gain. */
export function chooseImprovement(
  improvements: readonly Improvement[],
  held: HeldSince,
  calmSinceMs: number,
  nowMs: number,
  { swapAfterMs }: PlacementPolicy,
): DueImprovement | null {
  let best: DueImprovement | null = null;
  for (const improvement of improvements) {
    const times = conditionsOf(improvement).map((condition) => heldMs(held, condition, nowMs));
    const dueInMs = Math.max(0, swapAfterMs - Math.min(nowMs - calmSinceMs, ...times));
    const next = { improvement, dueInMs };
    if (best === null || compareDue(next, best) < 0) best = next;
  }
  return best;
}

export function explainImprovement({ improvement, dueInMs }: DueImprovement): string {
  const { kind, present, next, relief } = improvement;
  const scores = `score ${Math.round(next.score ?? 0)} vs ${Math.round(present.score ?? 0)}`;
  const reason = relief > 0 ? `too many voters are in ${present.domain}` : scores;
  const role = { vote: " as a voter", standby: " as a standby", lead: " as the leader" }[kind];
  return dueInMs > 0
    ? `${next.name} is due to replace ${present.name}${role} in ${describeTime(dueInMs)} (${reason})`
    : `${next.name} replaces ${present.name}${role} (${reason})`;
}

function compareDue(one: DueImprovement, other: DueImprovement): number {
  if (one.dueInMs !== other.dueInMs) return one.dueInMs - other.dueInMs;
  const a = one.improvement;
  const b = other.improvement;
  if (a.relief !== b.relief) return b.relief - a.relief;
  return gainOf(b) - gainOf(a);
}

function gainOf({ present, next }: Improvement): number {
  return (next.score ?? 0) - (present.score ?? 0);
}

/** Maps the name of each condition to the time since which it has held continuously. */
type HeldSince = Readonly<Record<string, number>>;

/** Returns the start times of the conditions in `holding`. A condition that is not in `before` starts at `nowMs`. */
export function trackConditions(before: HeldSince, holding: Iterable<string>, nowMs: number): HeldSince {
  const held: Record<string, number> = {};
  for (const condition of holding) held[condition] = before[condition] ?? nowMs;
  return held;
}

/** Returns how long `condition` has held, or 0 if it does not hold. */
export function heldMs(held: HeldSince, condition: string, nowMs: number): number {
  return nowMs - (held[condition] ?? nowMs);
}
