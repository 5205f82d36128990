import { t } from "tap";
import { DuplicateClusterDetector } from "../../../agent/services/fleet/link/duplicate-cluster-detector.ts";
import { ManualClock } from "../../harness/manual-clock.ts";

const box = (id: string, agent: string | null) => ({ id, name: `till-${id}`, isVoter: true, agent });
const OTHER = { cluster: "other", boxes: [box("b", "1"), box("c", "1"), box("dead", null)] };

t.test(
  "a report of the same cluster, as from the other side of a split, shows no duplicate cluster",
  async (t) => {
    const detector = new DuplicateClusterDetector(new ManualClock());
    detector.onReport({ ...OTHER, cluster: "01234567" }, "0123456789abcdef");
    t.strictSame(detector.problems, []);
  },
);

t.test(
  "a duplicate cluster is reported until all of its running boxes have joined this cluster",
  async (t) => {
    const detector = new DuplicateClusterDetector(new ManualClock());
    detector.onReport(OTHER, "own");
    detector.reconcile(["a", "b"]);
    t.match(detector.problems, [{ id: "there-are-two-clusters", text: /Its boxes: till-b, till-c\.$/ }]);
    detector.reconcile(["a", "b", "c"]);
    t.strictSame(detector.problems, []);
  },
);

t.test(
  "a duplicate cluster outlasts its ten minutes of backoff, and is forgotten if it stays away",
  async (t) => {
    const clock = new ManualClock();
    const detector = new DuplicateClusterDetector(clock);
    detector.onReport(OTHER, "own");
    clock.advance(11 * 60_000);
    detector.reconcile(["a"]);
    t.equal(detector.problems.length, 1);
    clock.advance(4 * 60_000);
    detector.reconcile(["a"]);
    t.strictSame(detector.problems, []);
  },
);
