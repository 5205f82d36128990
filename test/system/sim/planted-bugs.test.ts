import { t } from "tap";
import { MUTATIONS } from "../../sim/mutations/mutations.ts";
import { runSimulator } from "../../sim/run-simulator.ts";

t.test("every planted bug is found", async (t) => {
  const { code, lines } = await runSimulator("--mutations");
  t.equal(code, 0, lines.join("\n"));
  t.match(lines.at(-1), `${MUTATIONS.length} mutations, ${MUTATIONS.length} caught`);
});

t.test("--mutations exits with 1 and names the bug that no seed has found", async (t) => {
  const rare = "trust the last batch that is found after a crash";
  const { code, lines } = await runSimulator("--mutations", "--mutation", rare, "--seeds", "1");
  t.equal(code, 1);
  t.match(lines.at(-1), new RegExp(`^1 mutations, 0 caught, 1 survived in \\d+ s: ${rare}$`));
});

t.test("--mutation exits with 1 and reports the violation when a seed finds the bug", async (t) => {
  const mutation = "read before what was asked for is applied";
  const { code, lines } = await runSimulator("--seeds", "4", "--mutation", mutation);
  t.equal(code, 1);
  t.match(lines.join("\n"), /seed \d+: VIOLATION: /);
  t.match(lines.at(-1), /^4 seeds, [1-9]\d* violations/);
});
