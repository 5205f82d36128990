import { invariant } from "../../../platform/invariant.ts";
import {
  chooseImprovement,
  conditionsOf,
  explainImprovement,
  findImprovements,
  heldMs,
  type Improvement,
  trackConditions,
} from "./choose-improvement.ts";
import { chooseStandbys, chooseVoters } from "./choose-members.ts";
import { describeNames, explainStandbys, explainVoters, explainWaiting, verb } from "./explain.ts";
import type { Plan, PlannerInput, PlannerMemory, PlanStep } from "./plan-types.ts";
import {
  buildRoster,
  type Candidate,
  hasHealthyMajority,
  isHealthy,
  type Roster,
  recordAbsences,
} from "./roster.ts";

/**
 * Chooses the voters, the standbys and the leader. Returns at most one step, in this order of urgency:
 *
 *     1. voters        replace or drop failed voters, promote standbys   immediately, see `chooseVoters`
 *     2. standbys      add missing standbys                              immediately, see `chooseStandbys`
 *     3. surplus       drop replicas that are not needed                 after a delay
 *     4. improvements  replace nodes with better ones                    after a delay, and rarely
 *
 * This is a pure function. The leader calls it every 1 to 5 seconds and executes the step.
 */
export function plan(input: PlannerInput): Plan {
  const { nowMs, policy, leader } = input;
  const memory = input.memory ?? { calmSinceMs: nowMs, heldSinceMs: {}, absences: {} };
  if (!input.seesQuorum) {
    // Without a quorum the leader's view may be stale, so restart the delays of all optional changes.
    const blind = { ...memory, calmSinceMs: nowMs, heldSinceMs: {} };
    return idle("roles cannot change: a majority of the voters is unreachable", blind);
  }

  const absences = recordAbsences(memory.absences, input.nodes, nowMs, policy.graceMs);
  const ineligible = ineligibleMembers(input);
  const heldIneligible = trackConditions(memory.heldSinceMs, ineligible, nowMs);
  const isUnfit = (memberId: string) =>
    heldMs(heldIneligible, ineligibility(memberId), nowMs) >= policy.shrinkMs;
  const roster = buildRoster(input, absences, isUnfit);

  const voters = chooseVoters(roster, leader, policy);
  const { standbys, enough } = chooseStandbys(roster, policy);
  const hasNoSurplus = enough.length >= standbys.length;
  const improvements = findImprovements(roster, leader, hasNoSurplus, policy);
  const conditions = [
    ...ineligible,
    ...(hasNoSurplus ? [] : [SURPLUS]),
    ...improvements.flatMap(conditionsOf),
  ];
  const heldSinceMs = trackConditions(memory.heldSinceMs, conditions, nowMs);
  const next: PlannerMemory = { calmSinceMs: memory.calmSinceMs, heldSinceMs, absences };
  const reason = idleReason(input, roster);
  if (reason !== null) return idle(reason, next);

  const waiting = explainWaiting(roster, policy);
  const isSurplusDue = !hasNoSurplus && heldMs(heldSinceMs, SURPLUS, nowMs) >= policy.swapAfterMs;
  const urgent =
    changeVoters(roster, voters) ??
    changeStandbys(roster, standbys) ??
    (isSurplusDue ? changeStandbys(roster, enough) : null);
  if (urgent !== null) return { step: urgent, memory: next, decision: [urgent.why] };

  const soonest = chooseImprovement(improvements, heldSinceMs, memory.calmSinceMs, nowMs, policy);
  if (soonest === null)
    return { step: null, memory: next, decision: [describePlacement(roster), ...waiting] };
  const why = explainImprovement(soonest);
  if (soonest.dueInMs > 0 || !isHarmless(roster, soonest.improvement))
    return { step: null, memory: next, decision: [why, ...waiting] };
  const step = improve(roster, soonest.improvement, why);
  return { step, memory: { ...next, calmSinceMs: nowMs }, decision: [why] };
}

/** The name of the condition "there are more replicas than needed". */
const SURPLUS = "surplus";

function ineligibility(memberId: string): string {
  return `ineligible: ${memberId}`;
}

function ineligibleMembers({ nodes, configuration }: PlannerInput): readonly string[] {
  const members = new Set([...configuration.voters, ...configuration.learners]);
  return nodes.flatMap(({ memberId, ineligible }) =>
    ineligible !== null && memberId !== null && members.has(memberId) ? [ineligibility(memberId)] : [],
  );
}

/** Returns the reason why the planner cannot take a step now, or null if it can. */
function idleReason({ nodes, configuration, leader }: PlannerInput, roster: Roster): string | null {
  // A node list without the leader is incomplete. Wait, because every missing voter would appear to have left the cluster.
  if (!nodes.some(({ memberId }) => memberId === leader))
    return "waiting for the leader to appear in the node list";
  if (configuration.isChanging) return "a membership change is in progress";
  if (!configuration.voters.includes(leader))
    return "the leader is no longer a voter and is transferring leadership";
  // Every change needs a majority of the current voters.
  return hasHealthyMajority(roster.voters)
    ? null
    : "roles cannot change until a majority of the voters has caught up";
}

function idle(reason: string, memory: PlannerMemory): Plan {
  return { step: null, memory, decision: [reason] };
}

function changeVoters(roster: Roster, voters: readonly Candidate[]): PlanStep | null {
  const { voters: before, standbys } = roster;
  if (isSame(before, voters)) return null;
  // A demoted voter becomes a standby, since it still has a replica and can be promoted again quickly.
  const listening = [...standbys, ...before].filter((each) => !each.isOver && !voters.includes(each));
  return changeMembers(voters, listening, explainVoters(before, voters));
}

function changeStandbys({ voters, standbys }: Roster, next: readonly Candidate[]): PlanStep | null {
  return isSame(standbys, next) ? null : changeMembers(voters, next, explainStandbys(standbys, next));
}

function improve(roster: Roster, { kind, present, next }: Improvement, why: string): PlanStep {
  const { voters, standbys } = roster;
  switch (kind) {
    case "lead":
      return { kind: "transfer-leadership", to: memberIdOf(next), why };
    case "standby":
      return changeMembers(voters, [...standbys, next], why);
    case "vote":
      return changeMembers(replace(voters, present, next), replace(standbys, next, present), why);
  }
}

/** False if the improvement replaces a voter while another voter is unreachable or lagging. The swap is optional, so it can wait. */
function isHarmless({ voters }: Roster, { kind, present }: Improvement): boolean {
  return kind !== "vote" || voters.every((voter) => voter === present || isHealthy(voter));
}

function changeMembers(voters: readonly Candidate[], standbys: readonly Candidate[], why: string): PlanStep {
  return { kind: "change-members", voters: voters.map(memberIdOf), learners: standbys.map(memberIdOf), why };
}

function memberIdOf({ memberId, name }: Candidate): string {
  invariant(memberId !== null, `${name} has no member id, and cannot get a role`);
  return memberId;
}

function replace(
  candidates: readonly Candidate[],
  present: Candidate,
  next: Candidate,
): readonly Candidate[] {
  return candidates.map((each) => (each === present ? next : each));
}

function isSame(one: readonly Candidate[], other: readonly Candidate[]): boolean {
  return one.length === other.length && one.every((each) => other.includes(each));
}

function describePlacement({ voters, standbys }: Roster): string {
  const vote = `${describeNames(voters)} ${verb(voters, "is the only voter", "are voters")}`;
  // An offline standby cannot replace a voter, so it is not listed.
  const present = standbys.filter(({ lostMs }) => lostMs === 0);
  if (present.length === 0) return vote;
  return `${vote}, ${describeNames(present)} ${verb(present, "is a standby", "are standbys")}`;
}
