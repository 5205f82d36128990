import { t } from "tap";
import { IndexReads } from "../../../agent/core/replica/member/index-reads.ts";
import { Waiters } from "../../../agent/platform/async/waiters.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { testScope } from "../../harness/test-scope.ts";

/** A member that has just started. Its log has 9 entries of term 2, of which 7 are known to be committed and none is applied. */
function startedMember() {
  const clock = new ManualClock();
  const waiters = new Waiters(clock);
  const member = { applied: 0, term: 2 };
  const reads = new IndexReads({
    consensus: {
      raft: { termAt: () => member.term } as never,
      read: () => false,
      learnCommitted: () => undefined,
    },
    state: { fault: null, assertServing: () => undefined },
    appliedIndex: () => member.applied,
    hurry: () => undefined,
    replay: { committed: 7, last: { index: 9, term: 2 } },
    scope: testScope(clock),
    waiters,
  });
  const change = (now: Partial<typeof member>): void => {
    Object.assign(member, now);
    waiters.changed();
  };
  return { clock, reads, change };
}

t.test("waitReplayed() waits for the whole log, or until a leader has settled where it ends", async (t) => {
  for (const now of [{ applied: 9 }, { applied: 8, term: 3 }]) {
    const { clock, reads, change } = startedMember();
    const refused = t.rejects(reads.waitReplayed(1_000), { code: "not-serving", message: /entry 7 of 9/ });
    change({ applied: 7 });
    clock.advance(1_000);
    await refused;
    const waits = reads.waitReplayed(1_000);
    change(now);
    await waits;
    change({ applied: 8, term: 2 });
    await reads.waitReplayed(0);
    t.equal(clock.timers, 0);
  }
});

t.test("waitReplayed() settles for the known committed entries if no leader appears", async () => {
  const { clock, reads, change } = startedMember();
  const waits = reads.waitReplayed(60_000);
  change({ applied: 7 });
  clock.advance(30_000);
  await waits;
});
