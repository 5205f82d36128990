import type { PlannedNode, PlannerInput } from "../../../agent/core/placement/plan/plan-types.ts";
import type { WorldStep } from "./plan-world.ts";

/** Throws if a step breaks a rule. The rules deliberately do not use the planner's own functions. */
export function checkStep({ atMs, input, step }: WorldStep): void {
  const { voters } = input.configuration;
  if (step.kind === "transfer-leadership") {
    const to = nodeOf(input, step.to);
    expect(voters.includes(step.to) && isSound(to), "leadership goes to a voter that has all data");
    return;
  }
  const next = step.voters;
  expect(
    next.length % 2 === 1 || next.join() === voters.join(),
    `${next.length} new voters are an odd number`,
  );
  expect(
    new Set([...next, ...step.learners]).size === next.length + step.learners.length,
    "each member is listed once",
  );
  expect(hasMajority(input, voters), "the old voters have a quorum");
  expect(hasMajority(input, next), "the new voters have a quorum");
  const joined = next.filter((member) => !voters.includes(member));
  const isDecided = voters.some((member) => isExcluded(nodeOf(input, member)));
  const mayShrink = isDecided || input.policy.voters === 1;
  expect(voters.length < 3 || next.length >= 3 || mayShrink, "only a person leaves fewer than three voters");
  for (const node of joined.map((member) => nodeOf(input, member))) {
    const isLastResort =
      (isDecided || voters.length < 3) && next.length <= 3 && isSound(node) && !isExcluded(node);
    expect(isEntitled(node) || isLastResort, `${node?.name} may get a vote`);
  }
  // A voluntary change need not improve the spread.
  if (isVoluntary({ atMs, input, step }))
    expect(crowding(input, next) <= crowding(input, voters), "the spread gets no worse");
  else checkSpread(input, next, joined);
}

/** Checks that promoting a different standby would not have given a better spread. */
function checkSpread(input: PlannerInput, next: readonly string[], joined: readonly string[]): void {
  const others = input.configuration.learners.filter(
    (member) => !next.includes(member) && isKnown(nodeOf(input, member)),
  );
  const present = crowding(input, next);
  for (const member of joined) {
    for (const other of others) {
      const exchanged = next.map((each) => (each === member ? other : each));
      expect(crowding(input, exchanged) >= present, `${other} instead of ${member} gives no better spread`);
    }
  }
}

/** The sum of the squared voter counts of the domains. Lower means a better spread. */
export function crowding(input: PlannerInput, voters: readonly string[]): number {
  const counts = new Map<string, number>();
  for (const member of voters) {
    const domain = nodeOf(input, member)?.domain ?? `of ${member} alone`;
    counts.set(domain, (counts.get(domain) ?? 0) + 1);
  }
  return [...counts.values()].reduce((sum, count) => sum + count * count, 0);
}

/** True for a step that nothing forced: a leadership transfer, or the replacement of a live and eligible voter. */
export function isVoluntary({ input, step }: WorldStep): boolean {
  if (step.kind === "transfer-leadership") return true;
  const { voters } = input.configuration;
  const left = voters.filter((member) => !step.voters.includes(member));
  return (
    step.voters.length === voters.length &&
    left.some((member) => {
      const node = nodeOf(input, member);
      return node !== undefined && node.lostMs < input.policy.graceMs && isWelcome(node);
    })
  );
}

function hasMajority(input: PlannerInput, voters: readonly string[]): boolean {
  return voters.filter((member) => isSound(nodeOf(input, member))).length * 2 > voters.length;
}

function isSound(node: PlannedNode | undefined): boolean {
  return node !== undefined && node.lostMs === 0 && node.isCaughtUp;
}

/** A node may be promoted if it was never away, or has been up for longer than a box that flaps every 20 s ever is. */
function isEntitled(node: PlannedNode | undefined): boolean {
  if (node === undefined || !isSound(node) || !isWelcome(node)) return false;
  return node.absences === 0 || node.presentMs >= 30_000 * 2 ** (node.absences - 1);
}

function isExcluded(node: PlannedNode | undefined): boolean {
  return node === undefined || node.isLeaving || node.neverVotes;
}

function isWelcome({ ineligible, isLeaving }: PlannedNode): boolean {
  return ineligible === null && !isLeaving;
}

/** True if the node may be promoted even by a leader that was only just elected. */
function isKnown(node: PlannedNode | undefined): boolean {
  return isEntitled(node) && (node?.presentMs ?? 0) >= 30_000;
}

export function nodeOf({ nodes }: PlannerInput, member: string): PlannedNode | undefined {
  return nodes.find(({ memberId }) => memberId === member);
}

function expect(isSo: boolean, what: string): void {
  if (!isSo) throw new Error(`expected that ${what}`);
}
