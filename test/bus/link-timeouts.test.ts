import t from "tap";
import { DEFAULT_BUS_LIMITS } from "../../agent/bus/bus-limits.ts";
import { LinkTimeouts } from "../../agent/bus/mesh/link-timeouts.ts";

t.test("LinkTimeouts back off for a slow box, and not for a dead one", async (t) => {
  const timeouts = new LinkTimeouts(DEFAULT_BUS_LIMITS);
  const after = (wasAccepted: boolean, lastedMs: number): number => {
    timeouts.failed({ wasAccepted, lastedMs });
    return timeouts.limits.keepaliveS;
  };
  t.equal(after(true, 10), 4, "a refusal");
  t.equal(after(false, 3_001), 4, "a cut cable");
  t.equal(after(false, 5_000), 12, "this process was too slow to see the connection");
  t.strictSame([after(true, 30_000), after(true, 30_000), after(true, 30_000)], [24, 40, 40]);
  timeouts.relax();
  t.match(timeouts.limits, { keepaliveS: 20, connectTimeoutMs: 10_000 });
  t.equal(after(false, 1), 4, "nothing is listening");
  t.notOk(timeouts.isRaised);
});
