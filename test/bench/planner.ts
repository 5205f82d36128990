import { plan } from "../../agent/core/placement/plan/plan.ts";
import type { PlannerInput } from "../../agent/core/placement/plan/plan-types.ts";
import { PlanWorld } from "../unit/placement/plan-world.ts";

/**
 * `npm run bench -- planner`: the CPU time that one plan takes on the leader's main thread. It measures a stable cluster, and one in which
 * half of the spares score better than every voter. The goal is under 5 ms for a thousand nodes.
 */
const ROUNDS = 7;
const PLANS = 100;

for (const size of [3, 10, 100, 1_000]) {
  console.log(
    `${size} nodes`.padStart(10),
    describe("at rest", size, 50),
    describe("with better spares", size, 90),
  );
}

function describe(what: string, size: number, score: number): string {
  const input = clusterOf(size, score);
  const times = Array.from({ length: ROUNDS }, () => planMs(input)).sort((one, other) => one - other);
  const least = times[0] ?? 0;
  const median = times[Math.floor(ROUNDS / 2)] ?? 0;
  return `${what} ${median.toFixed(3)} ms (least ${least.toFixed(3)})`.padEnd(50);
}

/** Every second spare gets `score`, and all other nodes get 50. */
function clusterOf(size: number, score: number): PlannerInput {
  const world = new PlanWorld();
  for (let nth = 0; nth < size; nth++) {
    world.add(`n${nth}`, { ageMs: 3_600_000, score: 50, domain: `rack-${nth % 20}` });
  }
  world.found(["n0"]);
  world.run(60_000);
  for (const [nth, box] of [...world.boxes.values()].entries()) {
    if (!world.isMember(box) && nth % 2 === 0) box.score = score;
  }
  world.run(10_000);
  return world.input(world.leader ?? "");
}

function planMs(input: PlannerInput): number {
  const before = process.cpuUsage();
  for (let nth = 0; nth < PLANS; nth++) plan(input);
  const { user, system } = process.cpuUsage(before);
  return (user + system) / 1_000 / PLANS;
}
