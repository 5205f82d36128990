import { t } from "tap";
import { describeUncompared } from "../../../agent/core/membership/replica-baselines.ts";

const HOUR_MS = 3_600_000;
const at = (index, sqlite = "3.55.0") => ({ sqlite, index });
const kindsOf = (baselines, forMs) => describeUncompared(baselines, forMs).map(({ severity }) => severity);

t.test("replicas with one baseline have no problem", async (t) => {
  for (const baselines of [[], [at(0)], [at(0), at(0), at(0)], [at(7), at(7)]])
    t.strictSame(kindsOf(baselines, HOUR_MS), []);
});

t.test("replicas that may differ are a notice at first, and a warning if that lasts", async (t) => {
  for (const baselines of [
    [at(null)],
    [at(null), at(null)],
    [at(7), at(7), at(0)],
    [at(7), at(7, "3.56.0")],
  ]) {
    t.strictSame(kindsOf(baselines, HOUR_MS - 1), ["notice"]);
    t.strictSame(kindsOf(baselines, HOUR_MS), ["warning"]);
    t.strictSame(describeUncompared(baselines.toReversed(), 0), describeUncompared(baselines, 0));
  }
});
