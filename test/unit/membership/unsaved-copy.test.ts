import { rm } from "node:fs/promises";
import { join } from "node:path";
import { t } from "tap";
import { UnsavedCopy } from "../../../agent/services/backup/unsaved-copy.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { scopeFor } from "../../harness/test-scope.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

t.test("UnsavedCopy reports replaced data that stays, until it is saved", async (t) => {
  const clock = new ManualClock();
  const directory = t.testdir({ replaced: { 7: { "sql.db": "" } } });
  const copy = new UnsavedCopy(scopeFor(t, clock), directory);
  const problemsAfter = async (ms: number) => {
    clock.advance(ms);
    await until("it has looked", DEADLINE_MS, async () => clock.timers > 0 || null);
    return copy.nodeProblems("n1").map(({ id }) => id);
  };
  t.strictSame(await problemsAfter(0), [], "a restore may be saving it");
  t.strictSame(await problemsAfter(600_000), ["replaced-data-is-not-saved"]);
  await rm(join(directory, "replaced/7"), { recursive: true });
  t.strictSame(await problemsAfter(5_000), []);
});
