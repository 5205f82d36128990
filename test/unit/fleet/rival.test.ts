import { t } from "tap";
import { Rival } from "../../../agent/services/fleet/rival.ts";
import { ManualClock } from "../../harness/manual-clock.ts";

const box = (id: string, agent: string | null) => ({ id, name: `till-${id}`, isVoter: true, agent });
const OTHER = { cluster: "other", boxes: [box("b", "1"), box("c", "1"), box("dead", null)] };

t.test("a report of the same cluster, as from the other side of a split, shows no rival", async (t) => {
  const rival = new Rival(new ManualClock());
  rival.onReport({ ...OTHER, cluster: "01234567" }, "0123456789abcdef");
  t.strictSame(rival.problems, []);
});

t.test("a rival is reported until all of its running boxes have joined this cluster", async (t) => {
  const rival = new Rival(new ManualClock());
  rival.onReport(OTHER, "own");
  rival.reconcile(["a", "b"]);
  t.match(rival.problems, [{ id: "there-are-two-clusters", text: /Its boxes: till-b, till-c\.$/ }]);
  rival.reconcile(["a", "b", "c"]);
  t.strictSame(rival.problems, []);
});

t.test("a rival outlasts its ten minutes of backoff, and is forgotten if it stays away", async (t) => {
  const clock = new ManualClock();
  const rival = new Rival(clock);
  rival.onReport(OTHER, "own");
  clock.advance(11 * 60_000);
  rival.reconcile(["a"]);
  t.equal(rival.problems.length, 1);
  clock.advance(4 * 60_000);
  rival.reconcile(["a"]);
  t.strictSame(rival.problems, []);
});
