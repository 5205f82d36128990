import { t } from "tap";
import { type Measures, NOTHING_MEASURED } from "../../../agent/core/placement/measure/measures.ts";
import {
  computeScore,
  describeBytes,
  describeMs,
  describeSpan,
} from "../../../agent/core/placement/score.ts";
import {
  describeObstacle,
  NO_NOTE,
  type ObstacleCode,
  parseScoreNote,
  voteObstacles,
} from "../../../agent/core/placement/score-note.ts";
import { fc } from "../../harness/fast-check.ts";

const HOUR_MS = 3_600_000;
const DAY_MS = 24 * HOUR_MS;
const MIB = 1024 ** 2;
const GIB = 1024 ** 3;

/** A Raspberry Pi 5 with an NVMe disk that has run for a month. */
const PI_5: Measures = {
  machine: "Raspberry Pi 5 Model B Rev 1.0",
  syncMs: 1,
  freeBytes: 200 * GIB,
  fileSystem: "sound",
  lifeLeftPercent: null,
  runningMs: 30 * DAY_MS,
  uncleanRestarts: 0,
  lostLinks: 0,
  cpuSpeed: 70,
  cores: 4,
  cpuLeft: 0.97,
  unthrottled: 1,
  celsius: 52.4,
  roundTripMs: 1.5,
  memoryBytes: 6 * GIB,
  isOnBattery: null,
};

t.test("computeScore() ranks boxes as a person would", async (t) => {
  const table: readonly (readonly [string, Partial<Measures>, number])[] = [
    ["a Pi 5 with NVMe, a month old", {}, 93],
    ["the same without other nodes", { roundTripMs: null }, 94],
    ["the same, new", { runningMs: 0 }, 78],
    ["the same after a power cut", { uncleanRestarts: 1 }, 90],
    ["the same, which goes down twice a day", { uncleanRestarts: 60 }, 58],
    ["the same, which goes down every few minutes", { runningMs: DAY_MS, uncleanRestarts: 300 }, 38],
    ["the same, slowed down by heat half of the time", { unthrottled: 0.5 }, 90],
    ["the same behind a mobile link", { roundTripMs: 80 }, 78],
    ["a Pi 4 with a good SD card", { syncMs: 8, cpuSpeed: 30 }, 77],
    ["a Pi 4 with a bad SD card", { syncMs: 150, cpuSpeed: 30 }, 53],
    ["a Pi 5 whose disk is dying", { syncMs: 900 }, 34],
    ["a Pi 5 with errors in its file system", { fileSystem: "errors" }, 59],
    ["a Pi 5 whose eMMC is worn out", { lifeLeftPercent: 0 }, 53],
    ["a Pi 5 whose CPU is busy with another program", { cpuLeft: 0.1 }, 78],
  ];
  const found = table.map(([name, change]) => [
    name,
    Math.round(computeScore({ ...PI_5, ...change }).score ?? -1),
  ]);
  t.strictSame(
    found,
    table.map(([name, , score]) => [name, score]),
  );
});

t.test(
  "computeScore() explains each figure: its value, scale and mark, and what would improve it",
  async (t) => {
    const { score, dimensions } = computeScore({ ...PI_5, syncMs: 40, uncleanRestarts: 2, lostLinks: 1 });
    const [disk, uptime] = dimensions;
    t.match(disk, { name: "disk", weight: 0.35 });
    t.match(disk?.figures[0], {
      name: "write latency (4 KiB, p95)",
      value: 40,
      shown: "40 ms",
      worst: "500 ms",
      best: "0.5 ms",
      advice: /faster disk/,
    });
    t.match(uptime?.figures[0], { shown: "10 days (up 30 days, 2 failures, disconnected once)" });
    const gain = disk?.figures[0]?.gain ?? 0;
    t.equal(
      Math.round((score ?? 0) + gain),
      Math.round(computeScore({ ...PI_5, syncMs: 0.1, uncleanRestarts: 2, lostLinks: 1 }).score ?? 0),
    );
  },
);

t.test("computeScore() leaves out an unknown dimension, and gives no score without the disk", async (t) => {
  const alone = computeScore({ ...PI_5, roundTripMs: null });
  t.strictSame(
    alone.dimensions.map(({ weight }) => weight),
    [0.412, 0.353, 0.235, 0],
  );
  t.match(alone.dimensions.at(-1), { mark: null, figures: [{ shown: "unknown", gain: 0, advice: null }] });
  t.equal(computeScore({ ...PI_5, syncMs: null }).score, null);
  t.equal(computeScore(NOTHING_MEASURED).score, null);
});

const share = fc.double({ min: 0, max: 1, noNaN: true });
const orNull = <T>(values: fc.Arbitrary<T>): fc.Arbitrary<T | null> => fc.option(values, { freq: 8 });
const amount = (max: number): fc.Arbitrary<number | null> => orNull(fc.double({ min: 0, max, noNaN: true }));
const anyMeasures: fc.Arbitrary<Measures> = fc.record({
  machine: orNull(fc.string()),
  syncMs: amount(1e6),
  freeBytes: amount(1e13),
  fileSystem: orNull(fc.constantFrom("sound", "errors", "read-only", "failing")),
  lifeLeftPercent: amount(100),
  runningMs: amount(30 * DAY_MS),
  uncleanRestarts: orNull(fc.nat(10_000)),
  lostLinks: orNull(fc.nat(10_000)),
  cpuSpeed: amount(1e4),
  cores: orNull(fc.integer({ min: 1, max: 256 })),
  cpuLeft: orNull(share),
  unthrottled: orNull(share),
  celsius: amount(120),
  roundTripMs: amount(1e5),
  memoryBytes: amount(1e12),
  isOnBattery: orNull(fc.boolean()),
});

t.test("computeScore() stays between 0 and 100, whatever was measured", async (t) => {
  const isWithin = (measures: Measures): boolean => {
    const { score, dimensions } = computeScore(measures);
    const marks = dimensions.flatMap(({ mark, figures }) => [mark, ...figures.map((figure) => figure.mark)]);
    const gains = dimensions.flatMap(({ figures }) => figures.map(({ gain }) => gain));
    return (
      (score === null) === (measures.syncMs === null) &&
      (score === null || (score > 0 && score <= 100)) &&
      marks.every((mark) => mark === null || (mark > 0 && mark <= 1)) &&
      gains.every((gain) => gain >= 0 && gain <= 100)
    );
  };
  await t.resolves(fc.assert(fc.property(anyMeasures, isWithin), { numRuns: 2_000 }));
});

/** The measures for which more is better, and those for which it is worse. */
const BETTER_WITH = [
  "freeBytes",
  "lifeLeftPercent",
  "runningMs",
  "cpuSpeed",
  "cores",
  "cpuLeft",
  "unthrottled",
] as const;
const WORSE_WITH = ["syncMs", "uncleanRestarts", "lostLinks", "roundTripMs"] as const;

t.test("computeScore() never falls when one measure gets better", async (t) => {
  for (const [keys, sign] of [[BETTER_WITH, 1] as const, [WORSE_WITH, -1] as const]) {
    for (const key of keys) {
      const isMonotone = (measures: Measures, factor: number): boolean => {
        const value = measures[key];
        if (value === null) return true;
        const before = computeScore(measures).score ?? 0;
        const after = computeScore({ ...measures, [key]: value * factor + 0.01 }).score ?? 0;
        return sign * (after - before) >= 0;
      };
      const property = fc.property(anyMeasures, fc.double({ min: 1, max: 1_000, noNaN: true }), isMonotone);
      await t.resolves(fc.assert(property, { numRuns: 500 }), key);
    }
  }
});

t.test("computeScore() changes little when all measures are off by 5 %", async (t) => {
  const noise = fc.array(fc.double({ min: 0.95, max: 1.05, noNaN: true }), { minLength: 14, maxLength: 14 });
  const isSteady = (measures: Measures, factors: readonly number[]): boolean => {
    const noisy = Object.entries(measures).map(([key, value], nth) => [
      key,
      typeof value === "number" ? value * (factors[nth] ?? 1) : value,
    ]);
    const a = computeScore(measures).score ?? 0;
    const b = computeScore(Object.fromEntries(noisy) as Measures).score ?? 0;
    return Math.abs(a - b) <= 3;
  };
  await t.resolves(fc.assert(fc.property(anyMeasures, noise, isSteady), { numRuns: 3_000 }));
});

t.test("voteObstacles() says why a box must not vote, and what to do", async (t) => {
  const policy = { voter: "auto", diskWatermarkBytes: 64 * MIB } as const;
  const codes = (change: Partial<Measures>, before: readonly ObstacleCode[] = []): readonly string[] =>
    voteObstacles({ ...PI_5, ...change }, policy, before).map(({ code }) => code);
  t.strictSame(codes({}), []);
  t.strictSame(voteObstacles(NOTHING_MEASURED, policy, []), [], "an unknown value is no obstacle");
  t.strictSame(codes({ memoryBytes: 50 * MIB, isOnBattery: true }), ["memory-low", "on-battery"]);
  t.strictSame(codes({ fileSystem: "read-only", freeBytes: 0 }), ["disk-fault", "disk-nearly-full"]);
  t.match(voteObstacles({ ...PI_5, freeBytes: 100 * MIB }, policy, []), [
    { text: "Disk nearly full: 100 MiB free, but a voter needs 128 MiB. Free some space." },
  ]);
  const [returning] = voteObstacles({ ...PI_5, freeBytes: 141 * MIB }, policy, ["disk-nearly-full"]);
  t.ok(Number(returning?.text.match(/needs (\d+)/)?.[1]) > 141, "it names what a box needs to vote again");
  t.strictSame(codes({ memoryBytes: 70 * MIB }), []);
  t.strictSame(
    codes({ memoryBytes: 70 * MIB }, ["memory-low"]),
    ["memory-low"],
    "a little more is not enough",
  );
  t.match(voteObstacles(PI_5, { ...policy, voter: "never" }, []), [{ code: "voter-never" }]);
  t.strictSame(voteObstacles({ ...PI_5, freeBytes: 1 }, { ...policy, diskWatermarkBytes: 0 }, []), []);
});

t.test("parseScoreNote() tolerates any note from another version", async (t) => {
  const note = {
    machine: "Raspberry Pi 5",
    score: 71,
    ineligible: ["on-battery"],
    labels: { domain: "rack-2" },
    freeBytes: 5_000_000,
  };
  t.strictSame(parseScoreNote(JSON.parse(JSON.stringify(note))), note);
  t.strictSame(parseScoreNote({ score: 101, ineligible: ["too-old", 7], labels: { a: 1, b: "c" } }), {
    ...NO_NOTE,
    ineligible: ["too-old"],
    labels: { b: "c" },
  });
  t.strictSame(
    [describeObstacle("on-battery"), describeObstacle("toString")],
    ["is running on battery", "is not eligible to vote (toString)"],
  );
  t.strictSame(parseScoreNote(undefined), NO_NOTE);
  await t.resolves(
    fc.assert(fc.property(fc.anything(), (value) => parseScoreNote(value).score !== undefined)),
  );
});

t.test("figures are formatted for people", async (t) => {
  t.strictSame([0.2412, 9.14, 17.6, 2_540].map(describeMs), ["0.24 ms", "9.1 ms", "18 ms", "2.5 s"]);
  const spans = [50_000, 40 * 60_000, 1.5 * HOUR_MS, 47 * HOUR_MS, 12.4 * DAY_MS];
  t.strictSame(spans.map(describeSpan), ["50 s", "40 min", "1.5 h", "47 h", "12 days"]);
  t.strictSame([0, 100 * MIB, 76.2 * GIB].map(describeBytes), ["0 KiB", "100 MiB", "76 GiB"]);
});
