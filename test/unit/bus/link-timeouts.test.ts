import t from "tap";
import {
  DEFAULT_BUS_LIMITS,
  limitsAfterFailure,
  withLinkTimeout,
} from "../../../agent/core/bus/bus-limits.ts";

t.test("the timeouts of a link back off for a slow box, and not for a dead one", async (t) => {
  let limits = DEFAULT_BUS_LIMITS;
  const after = (wasAccepted: boolean, lastedMs: number): number => {
    limits = limitsAfterFailure(DEFAULT_BUS_LIMITS, limits, { wasAccepted, lastedMs });
    return limits.keepaliveS;
  };
  t.equal(after(true, 10), 4, "a refusal");
  t.equal(after(false, 3_001), 4, "a cut cable");
  t.equal(after(false, 5_000), 12, "this process was too slow to see the connection");
  t.strictSame([after(true, 30_000), after(true, 30_000), after(true, 30_000)], [24, 40, 40]);
  limits = withLinkTimeout(DEFAULT_BUS_LIMITS, limits.connectTimeoutMs / 2);
  t.match(limits, { keepaliveS: 20, connectTimeoutMs: 10_000 });
  t.equal(after(false, 1), 4, "nothing is listening");
  t.equal(limits, DEFAULT_BUS_LIMITS);
});
