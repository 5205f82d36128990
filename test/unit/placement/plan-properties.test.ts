import t from "tap";
import type { PlacementPolicy } from "../../../agent/core/placement/plan/plan-types.ts";
import { fc } from "../../harness/fast-check.ts";
import { parameter } from "../../harness/parameter.ts";
import { checkStep, crowding, isVoluntary } from "./plan-rules.ts";
import { nameOf, PlanWorld } from "./plan-world.ts";

const RUNS = parameter("RUNS", 2_000);

/** Short delays, so that a cluster becomes stable within a few hundred ticks. */
const FAST = { graceMs: 2_000, shrinkMs: 8_000, swapAfterMs: 5_000 };
/** A cluster is stable when nothing has changed for longer than any delay, including a new node's 30 s of probation. */
const REST_MS = 40_000;
const REST_WITHIN_MS = 600_000;

const NEVER = "its operator said so";

const domains = fc.constantFrom(null, "r1", "r2", "r3", "r4");
const drawnBox = fc.record({
  role: fc.constantFrom("voter", "standby", "spare", "spare"),
  isUp: fc.oneof({ weight: 5, arbitrary: fc.constant(true) }, fc.boolean()),
  score: fc.option(fc.integer({ min: 0, max: 100 }), { freq: 8 }),
  domain: domains,
  ineligible: fc.oneof(
    { weight: 8, arbitrary: fc.constant(null) },
    fc.constantFrom(NEVER, "it is running on battery"),
  ),
  isLeaving: fc.oneof({ weight: 12, arbitrary: fc.constant(false) }, fc.boolean()),
  isStuck: fc.oneof({ weight: 12, arbitrary: fc.constant(false) }, fc.boolean()),
  ageMs: fc.nat({ max: 100_000 }),
});
type DrawnBox = typeof drawnBox extends fc.Arbitrary<infer Box> ? Box : never;
const ticks = fc.constantFrom(1_000, 5_000, 5_000, 5_000, 5_000);
const policies = fc.record({
  voters: fc.constantFrom<PlacementPolicy["voters"][]>("auto", "auto", 1, 3, 5, 7),
});

t.test(
  "plan() on random clusters keeps the quorum, spreads the voters, and reaches the desired state",
  async (t) => {
    const drawClusters = (nodes: number) =>
      fc.property(
        fc.array(drawnBox, { minLength: 1, maxLength: nodes, size: "max" }),
        policies,
        ticks,
        (drawn, policy, tickMs) => {
          const world = new PlanWorld({ ...FAST, ...policy });
          world.onStep = checkStep;
          world.tickMs = tickMs;
          settle(world, drawn);
        },
      );
    await t.test("with up to 12 nodes", async () => {
      await fc.assert(drawClusters(12), { numRuns: RUNS });
    });
    await t.test("with up to 1,000 nodes", async () => {
      // Shrinking a failing case would take hours.
      await fc.assert(drawClusters(1_000), { numRuns: Math.ceil(RUNS / 200), endOnFailure: true });
    });
  },
);

function settle(world: PlanWorld, drawn: readonly DrawnBox[]): void {
  drawn.forEach((box, nth) => {
    world.add(`n${nth}`, { ...box, neverVotes: box.ineligible === NEVER });
  });
  const named = (role: string) => drawn.flatMap((box, nth) => (box.role === role ? [`n${nth}`] : []));
  const voters = named("voter").slice(0, 9);
  const founders = voters.length > 0 ? voters : ["n0"];
  const standbys = named("standby").filter((name) => !founders.includes(name));
  world.found(founders, standbys.slice(0, 20));
  if (world.isWritable) {
    runToRest(world);
    checkRest(world);
    return;
  }
  world.run(20_000);
  if (world.steps.length > 0) throw new Error("a step without a quorum");
}

function runToRest(world: PlanWorld): void {
  const endMs = world.nowMs + REST_WITHIN_MS;
  while (world.nowMs - Math.max(world.steps.at(-1)?.atMs ?? 0, endMs - REST_WITHIN_MS) < REST_MS) {
    world.run(world.tickMs);
    if (!world.isWritable) throw new Error("the quorum is lost although no node failed");
    if (world.nowMs > endMs)
      throw new Error(
        `no end: ${world.steps
          .slice(-6)
          .map(({ step }) => step.why)
          .join(" / ")}`,
      );
  }
}

/** Checks the final state, in which all replicas are complete and no node is on probation. */
function checkRest(world: PlanWorld): void {
  const boxes = [...world.boxes.values()];
  if (boxes.some(({ isUp, isStuck }) => isUp && isStuck)) return;
  const able = boxes.filter(({ isUp, ineligible, isLeaving }) => isUp && ineligible === null && !isLeaving);
  if (able.length === 0) return;
  const most = world.policy.voters === "auto" ? 5 : world.policy.voters;
  const count = Math.min(most, able.length);
  const wanted = count % 2 === 1 ? count : count - 1;
  const state = `${world.roles} of ${able.map(({ name }) => name).join(" ")}`;
  const voters = world.voters.map((member) => world.box(nameOf(member)));
  if (voters.length < wanted || voters.length > most) throw new Error(`${wanted} voters wanted: ${state}`);
  const standing = world.learners.filter((member) => able.some(({ name }) => name === nameOf(member)));
  const standbys = Math.min(able.length - voters.length, (wanted - 1) / 2 + 1);
  if (standing.length < standbys) throw new Error(`${standbys} standbys wanted: ${state}`);
  if (voters.some((box) => !able.includes(box)) && able.some((box) => !voters.includes(box)))
    throw new Error(`a voter is dead or not eligible, and could be replaced: ${state}`);
  if (voters.some(({ isUp, neverVotes }) => neverVotes || (!isUp && voters.length > 3)))
    throw new Error(`a voter should have lost its vote: ${state}`);
  const leaving = [...world.voters, ...world.learners].filter(
    (member) => world.box(nameOf(member)).isLeaving,
  );
  if (leaving.length > 0) throw new Error(`${leaving.map(nameOf)} should have left: ${state}`);
  checkNoMajorityDomain(
    world,
    able.map(({ name }) => world.memberOf(name)),
  );
}

/** Checks that no domain holds a majority that swapping a single voter could reduce. */
function checkNoMajorityDomain(world: PlanWorld, able: readonly string[]): void {
  if (world.leader === null) return;
  const input = world.input(world.leader);
  const largest = (voters: readonly string[]) => {
    const counts = new Map<string, number>();
    for (const member of voters) {
      const domain = world.box(nameOf(member)).domain ?? member;
      counts.set(domain, (counts.get(domain) ?? 0) + 1);
    }
    return Math.max(...counts.values());
  };
  if (world.voters.length === 1 || largest(world.voters) * 2 < world.voters.length) return;
  for (const member of world.voters) {
    for (const other of able.filter((each) => !world.voters.includes(each))) {
      const exchanged = world.voters.map((each) => (each === member ? other : each));
      if (
        largest(exchanged) < largest(world.voters) &&
        crowding(input, exchanged) < crowding(input, world.voters)
      )
        throw new Error(`${nameOf(other)} instead of ${nameOf(member)} would spread ${world.roles} better`);
    }
  }
}

t.test("plan() on clusters that lose a node every minute", async (t) => {
  await t.test("keeps them writable at every moment, down to two", async () => {
    const losses = fc.array(fc.nat({ max: 1_000 }), { minLength: 12, maxLength: 12 });
    await fc.assert(
      fc.property(
        fc.integer({ min: 3, max: 10 }),
        losses,
        fc.nat({ max: 999 }),
        (size, victims, offsetMs) => {
          const world = new PlanWorld();
          world.onStep = checkStep;
          for (let nth = 0; nth < size; nth++) world.add(`n${nth}`, { heardMs: world.nowMs, score: 50 });
          world.found(["n0"]);
          const isWritable = () => {
            if (!world.isWritable) throw new Error(`not writable with ${world.roles}`);
          };
          world.run(120_000, isWritable);
          world.nowMs += offsetMs;
          for (const victim of victims.slice(0, size - 2)) {
            const living = [...world.boxes.values()].filter(({ isUp }) => isUp);
            world.stop(living[victim % living.length]?.name ?? "");
            isWritable();
            world.run(60_000, isWritable);
          }
        },
      ),
      { numRuns: Math.ceil(RUNS / 100) },
    );
  });
});

t.test("plan() on clusters with flapping nodes", async (t) => {
  await t.test(
    "makes at most one voluntary change per `swapAfterMs`, and never promotes a flapping node",
    async () => {
      const flapping = fc.record({
        steady: fc.constantFrom(3, 4, 5, 6, 12),
        restless: fc.integer({ min: 2, max: 4 }),
        periodMs: fc.integer({ min: 6, max: 25 }).map((seconds) => seconds * 1_000),
        seed: fc.nat(),
      });
      await fc.assert(
        fc.property(flapping, ({ steady, restless, periodMs, seed }) => {
          const random = seededRandom(seed);
          const world = new PlanWorld();
          world.onStep = checkStep;
          for (let nth = 0; nth < steady; nth++) world.add(`s${nth}`);
          world.found(["s0"]);
          world.run(60_000);
          for (let nth = 0; nth < restless; nth++) world.add(`r${nth}`);
          const scores = new Map([...world.boxes.keys()].map((name) => [name, 20 + 75 * random()]));
          world.run(2 * 3_600_000, () => {
            for (const [nth, box] of [...world.boxes.values()].entries()) {
              box.score = (scores.get(box.name) ?? 0) * (0.95 + 0.1 * random());
              // The steady nodes also go down in turn, for two minutes out of every ten.
              const isSteady = box.name.startsWith("s");
              const turn = Math.floor(world.nowMs / 600_000) % steady;
              const isOn = isSteady
                ? turn !== nth || world.nowMs % 600_000 > 120_000
                : Math.floor((world.nowMs + nth * 3_000) / periodMs) % 2 === 0;
              if (isOn) world.start(box.name);
              else world.stop(box.name);
            }
            if (world.voters.some((member) => member.startsWith("r")))
              throw new Error(`a flapping node became a voter: ${world.roles}`);
          });
          checkCalm(world);
        }),
        { numRuns: 3 + Math.floor(RUNS / 5_000) },
      );
    },
  );

  await t.test("changes nothing if scores differ and fluctuate by only a few percent", async (t) => {
    const world = new PlanWorld();
    for (let nth = 0; nth < 12; nth++) world.add(`n${nth}`, { ageMs: 3_600_000 });
    world.found(["n0"]);
    const random = seededRandom(7);
    const waver = () => {
      for (const [nth, box] of [...world.boxes.values()].entries())
        box.score = (60 + (nth % 9) * 0.75) * (0.98 + 0.04 * random());
    };
    world.run(10_000, waver);
    const settled = world.story();
    world.run(3_600_000, waver);
    t.strictSame(world.story(), settled);
  });
});

function checkCalm({ steps, policy }: PlanWorld): void {
  const voluntary = steps.filter(isVoluntary);
  voluntary.slice(1).forEach((step, nth) => {
    const pauseMs = step.atMs - (voluntary[nth]?.atMs ?? 0);
    if (pauseMs < policy.swapAfterMs) throw new Error(`${step.step.why} after ${pauseMs} ms`);
  });
}

/** A seeded generator of numbers from 0 to 1 (mulberry32). */
function seededRandom(seed: number): () => number {
  let state = seed;
  return () => {
    state = (state + 0x6d2b79f5) | 0;
    let mixed = Math.imul(state ^ (state >>> 15), 1 | state);
    mixed = (mixed + Math.imul(mixed ^ (mixed >>> 7), 61 | mixed)) ^ mixed;
    return ((mixed ^ (mixed >>> 14)) >>> 0) / 4_294_967_296;
  };
}
