import { t } from "tap";
import { LinkHolder } from "../../../agent/services/fleet/link/site-link.ts";
import { ManualClock } from "../../harness/manual-clock.ts";

const MINUTE_MS = 60_000;

function boxes(reaching: string, all = "abc"): ReadonlyMap<string, boolean> {
  return new Map([...all].map((id) => [id, reaching.includes(id)]));
}

t.test("a box that cannot reach the broker passes the link to the next one, which keeps it", async (t) => {
  const clock = new ManualClock();
  const holder = new LinkHolder({
    clock,
    random: { float: () => 0.5, bytes: (size) => new Uint8Array(size) },
  });
  const after = (ms: number, there: ReadonlyMap<string, boolean>, leader = "b"): string | null => {
    clock.advance(ms);
    holder.choose(there, leader);
    return holder.nodeId;
  };
  t.equal(after(0, boxes("")), "b", "the leader tries first");
  t.equal(after(10 * MINUTE_MS, boxes("b")), "b");
  t.equal(after(MINUTE_MS, boxes("")), "b", "a connection may come back");
  t.equal(after(MINUTE_MS, boxes("")), "c");
  t.equal(after(2 * MINUTE_MS, boxes("")), "a", "that one cannot reach the broker either");
  t.equal(after(10 * MINUTE_MS, boxes("a")), "a");
  holder.follow("a");
  t.equal(after(0, boxes("a"), "c"), "a", "a new leader leaves it there");
  t.equal(after(0, boxes("", "bc"), "c"), "c", "until that box is gone");
});
