import t from "tap";
import { parameter, SEED } from "../../harness/parameter.ts";
import { walk } from "./walk.ts";

/** With `TEST_SEEDS=1`, the test prints the whole trace. */
const SEEDS = parameter("SEEDS", 300);
const TRACE_LINES = 60;

t.test("stays safe through a random walk of faults, and recovers afterwards", async (t) => {
  const seeds = Array.from({ length: SEEDS }, (_, nth) => SEED + nth);
  const results = seeds.map((seed) => {
    try {
      return walk(seed, SEEDS > 1 ? undefined : (line) => console.error(line));
    } catch (error) {
      throw new Error(
        `seed ${seed} (replay it with TEST_SEEDS=1 TEST_SEED=${seed}), ending with\n${traceOf(seed)}`,
        {
          cause: error,
        },
      );
    }
  });
  const total = (count: (result: (typeof results)[number]) => number) =>
    results.reduce((sum, result) => sum + count(result), 0);
  t.comment(
    `${results.length} seeds: ${total(({ elections }) => elections)} elections, ` +
      `${total(({ committed }) => committed)} entries, ${total(({ confirmedReads }) => confirmedReads)} reads, ` +
      `${total(({ crashes }) => crashes)} crashes, ${total(({ changes }) => changes)} membership changes, ` +
      `${total(({ restores }) => restores)} snapshots, slowest recovery ` +
      `${Math.round(Math.max(...results.map(({ recoveryMs }) => recoveryMs)))} ms`,
  );
  // A walk that makes no progress would find no bugs.
  t.ok(total(({ elections }) => elections) > 2 * results.length);
  t.ok(total(({ changes }) => changes) > results.length);
  t.ok(total(({ restores }) => restores) > results.length);
  t.ok(total(({ committed }) => committed) > 20 * results.length);
  t.ok(total(({ confirmedReads }) => confirmedReads) > 8 * results.length);
});

function traceOf(seed: number): string {
  const lines: string[] = [];
  try {
    walk(seed, (line) => {
      lines.push(line);
      if (lines.length > TRACE_LINES) lines.shift();
    });
  } catch {
    return lines.join("\n");
  }
  return "no trace: the failure did not repeat";
}
