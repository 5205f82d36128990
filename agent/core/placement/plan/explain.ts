import { HA_VOTERS, shrinkDelayMs } from "./choose-members.ts";
import type { PlacementPolicy } from "./plan-types.ts";
import type { Candidate, Roster } from "./roster.ts";

/** Describes a change of voters: which nodes are replaced, promoted or demoted, and why. */
export function explainVoters(before: readonly Candidate[], after: readonly Candidate[]): string {
  const left = before.filter((each) => !after.includes(each));
  const joined = after.filter((each) => !before.includes(each));
  // Sort faulty voters first, so that the new voters are shown as replacing them. If a healthy voter is left without a replacement, it was
  // demoted to keep the number of voters odd.
  left.sort((one, other) => Number(describeFault(one) === null) - Number(describeFault(other) === null));
  const parts = left.flatMap((voter, nth) => {
    const next = joined[nth];
    return next === undefined ? [] : `${describeScored(next)} replaces ${withFault(voter)}`;
  });
  const added = joined.slice(left.length);
  if (added.length > 0)
    parts.push(`${describeNames(added)} ${verb(added, "becomes a voter", "become voters")}`);
  parts.push(...left.slice(joined.length).map(explainLoss));
  return `${parts.join("; ")} (voters now: ${describeNames(after)})`;
}

export function explainStandbys(before: readonly Candidate[], after: readonly Candidate[]): string {
  const joined = after.filter((each) => !before.includes(each));
  const left = before.filter((each) => !after.includes(each));
  const parts: string[] = [];
  if (joined.length > 0)
    parts.push(`${describeNames(joined)} ${verb(joined, "becomes a standby", "become standbys")}`);
  for (const each of left) {
    parts.push(
      describeFault(each) === null
        ? `${each.name} becomes a spare (there are enough replicas)`
        : `${withFault(each)}, is no longer a standby`,
    );
  }
  return parts.join("; ");
}

function explainLoss(voter: Candidate): string {
  return describeFault(voter) === null
    ? `${voter.name} becomes a standby to keep the number of voters odd`
    : `${withFault(voter)}, loses its vote without a replacement`;
}

function withFault(candidate: Candidate): string {
  const fault = describeFault(candidate);
  return fault === null ? candidate.name : `${candidate.name}, ${fault}`;
}

/** The number of nodes listed per kind of problem. Further nodes are only counted. */
const NODES_MAX = 3;

/** Returns one sentence for each open problem, including when the planner will act on it. */
export function explainWaiting(roster: Roster, policy: PlacementPolicy): readonly string[] {
  const { voters, standbys, spares } = roster;
  const delayMs = shrinkDelayMs(voters, policy);
  const lost = voters.filter(({ lostMs }) => lostMs > 0);
  const refused = voters.filter(({ ineligible }) => ineligible !== null);
  const absent = standbys.filter(({ lostMs, isOver }) => lostMs > 0 && !isOver);
  const copying = standbys.filter(({ lostMs, isCaughtUp }) => lostMs === 0 && !isCaughtUp);
  const others = [...standbys, ...spares].filter(({ lostMs }) => lostMs === 0);
  const barred = others.filter(({ ineligible }) => ineligible !== null);
  const onProbation = others.filter(({ ineligible, probationMs }) => ineligible === null && probationMs > 0);
  return [
    ...each(lost, (voter) =>
      voters.length > HA_VOTERS && voter.lostMs < delayMs
        ? `${voter.name} ${describeLoss(voter)}. Unless a standby replaces it first, it loses its vote in ${describeTime(delayMs - voter.lostMs)}`
        : `${voter.name} ${describeLoss(voter)}. It remains a voter until another node can replace it`,
    ),
    ...each(refused, ({ name, ineligible, isUnfit, isExcluded }) =>
      isUnfit || isExcluded
        ? `${name} remains a voter although ${ineligible}: no other node can replace it`
        : `${name} will lose its vote if this continues and another node can replace it: ${ineligible}`,
    ),
    ...each(absent, (standby) => `${standby.name}, a standby, ${describeLoss(standby)}`),
    ...(copying.length > 0 ? [`${describeNames(copying)} ${verb(copying, "is", "are")} catching up`] : []),
    ...each(barred, ({ name, ineligible }) => `${name} cannot become a voter: ${ineligible}`),
    ...each(
      onProbation,
      ({ name, probationMs }) =>
        `${name} must stay online for another ${describeTime(probationMs)} before it can vote`,
    ),
  ];
}

function each(
  candidates: readonly Candidate[],
  explain: (candidate: Candidate) => string,
): readonly string[] {
  const more = candidates.length - NODES_MAX;
  const lines = candidates.slice(0, NODES_MAX).map(explain);
  return more > 0 ? [...lines, `the same applies to ${more} more`] : lines;
}

/** A longer list of names would not help an operator. */
const NAMES_MAX = 7;

/** Formats a time, such as `7 s`, `3 min 20 s` or `2 h 5 min`. Seconds are rounded up, so remaining time never shows as zero. */
export function describeTime(timeMs: number): string {
  const seconds = Math.ceil(timeMs / 1_000);
  if (seconds < 60) return `${seconds} s`;
  const [whole, unit, rest, restUnit] =
    seconds < 3_600
      ? [Math.floor(seconds / 60), "min", seconds % 60, "s"]
      : [Math.floor(seconds / 3_600), "h", Math.floor((seconds % 3_600) / 60), "min"];
  return rest === 0 ? `${whole} ${unit}` : `${whole} ${unit} ${rest} ${restUnit}`;
}

/** Formats a list of names, such as `a`, `a and b`, `a, b and c` or `a, b, c, d, e, f, g and 990 more`. */
export function describeNames(candidates: readonly Candidate[]): string {
  const names = candidates.slice(0, NAMES_MAX).map(({ name }) => name);
  const more = candidates.length - names.length;
  const last = more > 0 ? `${more} more` : names.pop();
  return names.length === 0 ? `${last}` : `${names.join(", ")} and ${last}`;
}

function describeScored({ name, score }: Candidate): string {
  return score === null ? name : `${name} (score ${Math.round(score)})`;
}

export function verb(candidates: readonly Candidate[], one: string, many: string): string {
  return candidates.length === 1 ? one : many;
}

/** Returns a phrase that follows the node's name and explains why the node is unavailable. */
function describeLoss({ lostMs, isForked }: Candidate): string {
  return `has ${isForked ? "had a diverged log" : "been unreachable"} for ${describeTime(lostMs)}`;
}

/** Returns a clause that follows the node's name and states its fault, or null if it has none. */
function describeFault(candidate: Candidate): string | null {
  const { isOver, lostMs, isUnfit, isExcluded, ineligible } = candidate;
  if (isOver) {
    if (lostMs === Number.POSITIVE_INFINITY) return "which has left the cluster";
    return isUnfit ? "which is leaving the cluster" : "whose data is lost";
  }
  if (lostMs > 0) return `which ${describeLoss(candidate)}`;
  return isUnfit || isExcluded ? `which cannot vote (${ineligible})` : null;
}
