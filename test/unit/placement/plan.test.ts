import t from "tap";
import { plan } from "../../../agent/core/placement/plan/plan.ts";
import type { PlacementPolicy, PlannerInput } from "../../../agent/core/placement/plan/plan-types.ts";
import { type Box, PlanWorld } from "./plan-world.ts";

/** A cluster whose nodes are each named by a letter, and have been up for an hour. `facts` overrides their defaults. */
function clusterOf(
  [voters, standbys = "", spares = ""]: readonly [string, string?, string?],
  facts: Readonly<Record<string, Partial<Box>>> = {},
  policy: Partial<PlacementPolicy> = {},
): PlanWorld {
  const world = new PlanWorld(policy);
  for (const name of [...voters, ...standbys, ...spares])
    world.add(name, { ageMs: 3_600_000, score: 50, ...facts[name] });
  world.found([...voters], [...standbys]);
  return world;
}

t.test("plan() assigns voters and standbys from the available nodes", async (t) => {
  const rows: readonly (readonly [string, string])[] = [
    ["a", "a | "],
    ["ab", "a | b"],
    ["abc", "a b c | "],
    ["abcd", "a b c | d"],
    ["abcde", "a b c d e | "],
    ["abcdefghij", "a b c d e | f g h"],
  ];
  for (const [names, roles] of rows) {
    const world = new PlanWorld();
    for (const name of names) world.add(name);
    world.found(["a"]);
    world.run(6_000);
    t.equal(world.roles, roles, `6 s after ${names.length} nodes start in the same second`);
  }
});

interface Story {
  readonly title: string;
  readonly world: PlanWorld;
  readonly happens: (world: PlanWorld) => void;
  /** The expected steps, with their times. */
  readonly steps: readonly string[];
  /** Voters and standbys at the end. */
  readonly roles: string;
}

const NEVER = { ineligible: "its operator said voter: never", neverVotes: true };
const BATTERY = { ineligible: "it is running on battery" };

const STORIES: readonly Story[] = [
  {
    title: "keeps three voters however long one is away",
    world: clusterOf(["abc"]),
    happens: (world) => {
      world.stop("c");
      world.run(7_200_000);
      world.start("c");
      world.run(60_000);
    },
    steps: [],
    roles: "a b c | ",
  },
  {
    title: "gives a dead voter's place to a new box",
    world: clusterOf(["abc"]),
    happens: (world) => {
      world.stop("c");
      world.run(600_000);
      world.add("d");
      world.run(60_000);
    },
    steps: [
      "601 s: d becomes a standby",
      "630 s: d replaces c, which has been unreachable for 10 min 30 s (voters now: a, b and d)",
    ],
    roles: "a b d | c",
  },
  {
    title: "keeps ineligible voters that no other node can replace",
    world: clusterOf(["abc"], { b: BATTERY, c: BATTERY }),
    happens: (world) => world.run(3_600_000),
    steps: [],
    roles: "a b c | ",
  },
  {
    title: "replaces a dead voter before an ineligible one",
    world: clusterOf(["abc"], { b: BATTERY }),
    happens: (world) => {
      world.stop("c");
      world.run(90_000);
      world.add("d");
      world.run(600_000);
    },
    steps: [
      "91 s: d becomes a standby",
      "120 s: d replaces c, which has been unreachable for 2 min (voters now: a, d and b)",
    ],
    roles: "a b d | c",
  },
  {
    title: "goes down to one voter if the operator says that one of three must never vote",
    world: clusterOf(["abc"], { c: NEVER }),
    happens: (world) => world.run(60_000),
    steps: [
      "1 s: c, which cannot vote (its operator said voter: never), loses its vote without a replacement; b becomes a standby to keep the number of voters odd (voters now: a)",
    ],
    roles: "a | b c",
  },
  {
    title: "gives a removed voter's place to an ineligible standby rather than go down to one voter",
    world: clusterOf(["abc", "d"], { d: BATTERY }),
    happens: (world) => {
      world.remove("c");
      world.run(600_000);
    },
    steps: ["1 s: d (score 50) replaces c.1, which has left the cluster (voters now: a, b and d)"],
    roles: "a b d | ",
  },
  {
    title: "makes an ineligible standby the third voter beside two good ones",
    world: clusterOf(["a", "bc"], { c: BATTERY }),
    happens: (world) => world.run(600_000),
    steps: ["1 s: b and c become voters (voters now: a, b and c)"],
    roles: "a b c | ",
  },
  {
    title: "does not give two ineligible standbys a majority",
    world: clusterOf(["a", "bc"], { b: BATTERY, c: BATTERY }),
    happens: (world) => world.run(50_000),
    steps: [],
    roles: "a | b c",
  },
  {
    title: "replaces a dead voter with a standby, and makes it a standby when it returns",
    world: clusterOf(["abc", "d"]),
    happens: (world) => {
      world.stop("c");
      world.run(60_000);
      world.start("c");
      world.run(600_000);
    },
    steps: ["5 s: d (score 50) replaces c, which has been unreachable for 5 s (voters now: a, b and d)"],
    roles: "a b d | c",
  },
  {
    title: "replaces a forked voter with a standby, and never discards its data",
    world: clusterOf(["abcde", "fghi"]),
    happens: (world) => {
      world.box("c").isForked = true;
      world.run(1_200_000);
    },
    steps: [
      "5 s: f (score 50) replaces c, which has had a diverged log for 5 s (voters now: a, b, d, e and f)",
    ],
    roles: "a b d e f | c g h i",
  },
  {
    title: "shrinks five voters to three as they are lost one by one, and grows them when they return",
    world: clusterOf(["abcde"]),
    happens: (world) => {
      for (const name of "edc") {
        world.stop(name);
        world.run(60_000);
      }
      for (const name of "edc") world.start(name);
      world.run(60_000);
    },
    steps: [
      "60 s: e, which has been unreachable for 1 min, loses its vote without a replacement; d becomes a standby to keep the number of voters odd (voters now: a, b and c)",
      "211 s: d and e become voters (voters now: a, b, c, d and e)",
    ],
    roles: "a b c d e | ",
  },
  {
    title: "demotes two of five voters that are lost at once, before a third can be lost",
    world: clusterOf(["abcde"]),
    happens: (world) => {
      world.stop("d");
      world.stop("e");
      world.run(60_000);
    },
    steps: [
      "45 s: d, which has been unreachable for 45 s, loses its vote without a replacement; e, which has been unreachable for 45 s, loses its vote without a replacement (voters now: a, b and c)",
    ],
    roles: "a b c | d e",
  },
  {
    title: "restores a voter that lost its data, once it has a replica again",
    world: clusterOf(["abc"]),
    happens: (world) => {
      world.replaceDisk("c");
      world.run(60_000);
    },
    steps: [
      "1 s: c becomes a standby",
      "30 s: c (score 50) replaces c, whose data is lost (voters now: a, b and c)",
    ],
    roles: "a b c | ",
  },
  {
    title: "removes the members of nodes that were removed",
    world: clusterOf(["abc", "de"], {}, { voters: 3 }),
    happens: (world) => {
      world.remove("c");
      world.remove("e");
      world.run(60_000);
    },
    steps: ["1 s: d (score 50) replaces c.1, which has left the cluster (voters now: a, b and d)"],
    roles: "a b d | ",
  },
  {
    title: "gives a better standby a vote after five minutes, and leadership after five more",
    world: clusterOf(["abc", "d"], {
      a: { score: 70 },
      b: { score: 64 },
      c: { score: 72 },
      d: { score: 88 },
    }),
    happens: (world) => world.run(3_600_000),
    steps: [
      "301 s: d replaces b as a voter (score 88 vs 64)",
      "602 s: d replaces a as the leader (score 88 vs 70)",
    ],
    roles: "a c d | b",
  },
  {
    title: "skips a better leader that would hand leadership back, and makes the other changes",
    world: clusterOf(["abc", "d"], { b: { score: 90, mayLead: false }, d: { score: 70 } }),
    happens: (world) => world.run(3_600_000),
    steps: [
      "301 s: d replaces c as a voter (score 70 vs 50)",
      "602 s: d replaces a as the leader (score 70 vs 50)",
    ],
    roles: "a b d | c",
  },
  {
    title: "makes only one improvement per five minutes, however many are possible",
    world: clusterOf(["abc", "de"], { d: { score: 90 }, e: { score: 90 } }, { voters: 3 }),
    happens: (world) => world.run(1_000_000),
    steps: [
      "301 s: d replaces b as a voter (score 90 vs 50)",
      "601 s: e replaces c as a voter (score 90 vs 50)",
      "901 s: d replaces a as the leader (score 90 vs 50)",
    ],
    roles: "a d e | b c",
  },
  {
    title: "gives a better spare a replica first, and replaces the leader last",
    world: clusterOf(["abcde", "fgh", "ij"], { j: { score: 95 } }),
    happens: (world) => world.run(900_000),
    steps: [
      "301 s: j replaces f as a standby (score 95 vs 50)",
      "602 s: h becomes a spare (there are enough replicas)",
      "604 s: j replaces b as a voter (score 95 vs 50)",
    ],
    roles: "a c d e j | b f g",
  },
  {
    title: "spreads the voters if one rack needlessly holds a majority",
    world: clusterOf(
      ["abc", "de"],
      {
        a: { domain: "r1" },
        b: { domain: "r1" },
        c: { domain: "r2" },
        d: { domain: "r1" },
        e: { domain: "r3" },
      },
      { voters: 3 },
    ),
    happens: (world) => world.run(3_600_000),
    steps: ["301 s: e replaces b as a voter (too many voters are in domain r1)"],
    roles: "a c e | b d",
  },
  {
    title: "replaces an ineligible leader with an eligible standby",
    world: clusterOf(["abc", "de"], { a: BATTERY, d: NEVER }, { voters: 3 }),
    happens: (world) => world.run(120_000),
    steps: [
      "61 s: e (score 50) replaces a, which cannot vote (it is running on battery) (voters now: b, c and e)",
    ],
    roles: "b c e | a d",
  },
  {
    title: "keeps the last replica, even if its operator says that it must never vote",
    world: clusterOf(["a"], { a: NEVER }),
    happens: (world) => world.run(3_600_000),
    steps: [],
    roles: "a | ",
  },
  {
    title: "keeps ineligible voters rather than rely on one without data",
    world: clusterOf(["abc", "d"], { a: NEVER, b: NEVER, c: { isStuck: true } }),
    happens: (world) => world.run(600_000),
    steps: [],
    roles: "a b c | d",
  },
  {
    title: "immediately replaces a leader that is leaving the cluster",
    world: clusterOf(["abc", "de"]),
    happens: (world) => {
      world.box("a").isLeaving = true;
      world.run(60_000);
    },
    steps: ["1 s: d (score 50) replaces a, which is leaving the cluster (voters now: b, c and d)"],
    roles: "b c d | e",
  },
  {
    title: "removes a standby that is leaving, but keeps the last replica",
    world: clusterOf(["a", "b"]),
    happens: (world) => {
      world.box("b").isLeaving = true;
      world.run(10_000);
      world.box("a").isLeaving = true;
      world.run(60_000);
    },
    steps: ["1 s: b, which is leaving the cluster, is no longer a standby"],
    roles: "a | ",
  },
  {
    title: "changes nothing if all scores are equal",
    world: clusterOf(["abcde", "fgh", "ijklm"]),
    happens: (world) => world.run(4 * 3_600_000),
    steps: [],
    roles: "a b c d e | f g h",
  },
];

t.test("plan()", async (t) => {
  for (const { title, world, happens, steps, roles } of STORIES) {
    await t.test(title, async (t) => {
      happens(world);
      t.strictSame(world.story(), steps);
      t.equal(world.roles, roles);
    });
  }
});

t.test("plan() says what it waits for", async (t) => {
  const facts = { a: { score: 64 }, d: { score: 88 }, e: NEVER };
  const world = clusterOf(["abc", "d", "e"], facts, { voters: 3 });
  world.run(101_000);
  t.strictSame(world.decision, [
    "d is due to replace b as a voter in 3 min 20 s (score 88 vs 50)",
    "e cannot become a voter: its operator said voter: never",
  ]);
  world.stop("b");
  world.box("d").isStuck = true;
  world.run(12_000);
  t.match(
    world.decision.join("\n"),
    /b has been unreachable for 12 s\. It remains a voter until another node can replace it/,
  );
});

t.test("plan() does not count on a standby that is gone", async (t) => {
  const world = clusterOf(["abc", "d"]);
  world.run(2_000);
  t.strictSame(world.decision, ["a, b and c are voters, d is a standby"]);
  world.stop("d");
  world.run(60_000);
  t.strictSame(world.decision, ["a, b and c are voters", "d, a standby, has been unreachable for 1 min"]);
});

t.test("a new leader learns from the nodes' own records which of them are flapping", async (t) => {
  const world = clusterOf(["abc", "d"]);
  for (let nth = 0; nth < 4; nth++) world.box("d").returnsMs.push(world.nowMs);
  world.box("d").upSinceMs = world.nowMs;
  world.stop("c");
  world.run(40_000);
  t.strictSame(world.story(), [], "d was away four times, and has to stay for 4 minutes");
  world.run(10_000);
  t.equal(world.roles, "a b c | d");
  world.run(200_000);
  t.equal(world.roles, "a b d | c");
});

t.test(
  "plan() does nothing without a majority, during a change, or without the leader in the list",
  async (t) => {
    const world = clusterOf(["abc", "d"]);
    world.stop("c");
    world.run(4_000);
    world.nowMs += 2_000;
    const input = { ...world.input("a.1"), memory: null };
    const { configuration, nodes } = input;
    const alive = nodes.map((node) => (node.name === "c" ? node : { ...node, lostMs: 0 }));
    const reasonOf = (changed: Partial<PlannerInput>) => {
      const { step, decision } = plan({ ...input, nodes: alive, ...changed });
      return step === null ? decision.join() : step.kind;
    };
    t.equal(reasonOf({}), "change-members");
    t.match(reasonOf({ seesQuorum: false }), /majority of the voters is unreachable/);
    t.match(reasonOf({ configuration: { ...configuration, isChanging: true } }), /in progress/);
    t.match(reasonOf({ nodes: alive.slice(1) }), /appear in the node list/);
    t.match(reasonOf({ leader: "d.1" }), /transferring leadership/);
  },
);
