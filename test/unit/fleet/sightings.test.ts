import { t } from "tap";
import { Sightings } from "../../../agent/services/fleet/sightings.ts";
import { ManualClock } from "../../harness/manual-clock.ts";

t.test(
  "a box that has reached the broker counts as running until it returns, or misses its next try",
  async (t) => {
    const clock = new ManualClock();
    const sightings = new Sightings(clock);
    sightings.note(["b", "c"]);
    clock.advance(10 * 60_000);
    sightings.reconcile(["a", "c"]);
    t.match(sightings.lookFor("b"), /for another 1 min$/);
    t.equal(sightings.lookFor("c"), null);
    t.equal(sightings.lookFor("d"), null);
    clock.advance(60_000);
    t.equal(sightings.lookFor("b"), null);
  },
);
