import t from "tap";
import { DAMAGE_LOG_MS } from "../../../agent/core/store/data/limits.ts";
import { DamageAlarm } from "../../../agent/core/store/worker/damage.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { testScope } from "../../harness/test-scope.ts";

function logScene() {
  const clock = new ManualClock();
  const counts: unknown[] = [];
  const log = new DamageAlarm({
    scope: testScope(clock),
    logger: { log: (_level, _message, fields) => counts.push(fields?.["findings"]) },
  });
  return { clock, counts, log };
}

t.test("damage to many pages is logged only periodically, and every page is counted", async (t) => {
  const { clock, counts, log } = logScene();
  const pages = 600;
  for (let page = 1; page <= pages; page += 1) {
    log.found(`page ${page}`, 1);
    clock.advance((2.5 * DAMAGE_LOG_MS) / pages);
  }
  t.strictSame([counts.length, counts[0]], [3, 1]);
  clock.advance(DAMAGE_LOG_MS);
  t.equal(counts.at(-1), pages, "the last pages are logged too");
  clock.advance(10 * DAMAGE_LOG_MS);
  t.equal(counts.length, 4, "and then nothing more is logged");
  log.found("page 601", 1);
  t.equal(counts.at(-1), pages + 1, "until more damage is found");
});

t.test("damage in replacement databases is logged immediately, and the count restarts", async (t) => {
  const { clock, counts, log } = logScene();
  log.found("pages 1 and 2", 2);
  log.found("page 3", 1);
  log.clear();
  clock.advance(DAMAGE_LOG_MS);
  log.found("page 4", 1);
  t.strictSame(counts, [2, 1]);
});
