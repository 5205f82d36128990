import { t } from "tap";
import { PartitionedBoxes } from "../../../agent/services/fleet/link/partitioned-boxes.ts";
import { ManualClock } from "../../harness/manual-clock.ts";

t.test(
  "a box that has reached the broker counts as running until it returns, or misses its next try",
  async (t) => {
    const clock = new ManualClock();
    const partitioned = new PartitionedBoxes(clock);
    partitioned.note(["b", "c"]);
    clock.advance(10 * 60_000);
    partitioned.reconcile(["a", "c"]);
    t.match(partitioned.lookFor("b"), /for another 1 min$/);
    t.equal(partitioned.lookFor("c"), null);
    t.equal(partitioned.lookFor("d"), null);
    clock.advance(60_000);
    t.equal(partitioned.lookFor("b"), null);
  },
);
