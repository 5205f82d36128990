import { t } from "tap";
import { runIllness } from "../../sim/illness-run.ts";
import { runSeed } from "../../sim/run-seed.ts";
import { runSimulator } from "../../sim/run-simulator.ts";

t.test("a seed replays exactly", async (t) => {
  const logs: string[][] = [[], []];
  const runs = [
    await runSeed(11, (line) => logs[0]?.push(line)),
    await runSeed(11, (line) => logs[1]?.push(line)),
  ];
  t.strictSame(runs[0], runs[1]);
  t.strictSame(logs[0], logs[1]);
  t.ok((logs[0]?.length ?? 0) > 100);
  const quiet = await runSeed(11, null);
  t.equal(quiet.traceHash, runs[0]?.traceHash, "and does not depend on its log");
  const other = await runSeed(5, null);
  t.not(other.traceHash, quiet.traceHash);
  const { code, lines } = await runSimulator("--seed", "5");
  t.equal(code, 0);
  t.match(lines.at(-2), new RegExp(`"traceHash":${other.traceHash},`), "--seed, in a process of its own");
});

/** Each of these seeds once exposed a bug. It reproduces that scenario only while the fault mix is unchanged. */
const REGRESSIONS = {
  1099: "a log that an open snapshot has held is not compacted once the snapshot is closed",
  782: "a bug in the simulator itself",
  3517: "a refused write is mistaken for a retry after a clock jump",
};
for (const [seed, bug] of Object.entries(REGRESSIONS)) {
  t.test(`seed ${seed} still passes: ${bug}`, async (t) => {
    const { violation } = await runSeed(Number(seed), null);
    t.equal(violation, null);
  });
}

const ILLNESS_REGRESSIONS = {
  61: "a leader that has resigned campaigns as early as the sound voters",
  179: "two voters on a slow link split their votes for over a minute",
};
for (const [seed, bug] of Object.entries(ILLNESS_REGRESSIONS)) {
  t.test(`the illness of seed ${seed} still passes: ${bug}`, async (t) => {
    t.equal(await runIllness(Number(seed), null), null);
  });
}
