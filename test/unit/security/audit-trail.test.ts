import { t } from "tap";
import type { StreamService } from "../../../agent/core/datastore/stream-service.ts";
import { AuditTrail } from "../../../agent/core/startup/audit-trail.ts";
import { REJECTED_LOGIN } from "../../../agent/platform/logger.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { testScope } from "../../harness/test-scope.ts";
import { runUntil } from "../fleet/lossy-link.ts";

function start() {
  const clock = new ManualClock();
  const found = { clock, hasQuorum: true, lines: [] as string[], events: [] as Record<string, unknown>[] };
  const trail = new AuditTrail(
    { log: (level, message) => level === "audit" && found.lines.push(message) },
    clock,
    "till-1",
  );
  const step: StreamService["step"] = async (given) => {
    if (!found.hasQuorum) throw new TrivetError("no-leader", "There is no leader.");
    for (const { payload } of given.kind === "commit" ? given.messages : [])
      found.events.push(JSON.parse(Buffer.from(payload).toString()));
    return { outcome: "done", owner: 0, exceeded: null };
  };
  trail.start(testScope(clock), { step });
  return Object.assign(found, { trail });
}

t.test("a flood of rejected logins is counted in a few events", async (t) => {
  const { clock, trail, lines, events } = start();
  for (let nth = 0; nth < 10_000; nth++) trail.log("audit", REJECTED_LOGIN, { from: "10.0.0.9" });
  await runUntil(clock, () => clock.nowMs() > 300_000);
  t.strictSame(
    events.map(({ count }) => count),
    [1, 1, 1, 1, 1, 9_995],
  );
  t.match(events[0], { event: "login rejected", node: "till-1", from: "10.0.0.9" });
  t.equal(lines.length, events.length);
});

t.test("events wait for a quorum, and those that do not fit are counted", async (t) => {
  const found = start();
  found.hasQuorum = false;
  for (let nth = 0; nth < 1_200; nth++) found.trail.log("audit", "Audit: request accepted.", { nth });
  await runUntil(found.clock, () => found.clock.nowMs() > 10_000);
  found.hasQuorum = true;
  await runUntil(found.clock, () => found.events.length > 0);
  t.strictSame(
    found.events.slice(0, -1).map(({ nth }) => nth),
    [...Array(1_000).keys()],
  );
  t.match(found.events.at(-1), { event: "events left out", count: 200 });
  t.equal(found.lines.length, 1_201, "the log has them all");
});
