import { t } from "tap";
import { ApplyLag, isBehind } from "../../../agent/core/replica/consensus/applier.ts";
import { ManualClock } from "../../harness/manual-clock.ts";

/** A member that is in contact with its leader. `after` advances the time by `ms` and returns whether the member lags. */
class Lagging {
  readonly #clock = new ManualClock();
  readonly #lag = new ApplyLag(this.#clock);

  after(ms: number, appliedIndex: number, knownCommitIndex: number, hasLeader = true): boolean {
    this.#clock.jump(ms);
    this.#lag.note({ appliedIndex, knownCommitIndex, hasLeader });
    return isBehind({ lagMs: this.#lag.ms, stalledMs: 0 });
  }
}

t.test("a member that has just joined lags until it has applied the existing entries", async (t) => {
  const member = new Lagging();
  t.ok(member.after(0, 0, 363));
  t.ok(member.after(60_000, 362, 400), "however many entries are left");
  t.ok(member.after(0, 363, 400), "it has all entries from a minute ago");
  t.notOk(member.after(1_000, 400, 401), "and now all entries from a second ago");
});

t.test("under load a member is never fully up to date, but does not count as lagging", async (t) => {
  const member = new Lagging();
  member.after(0, 1, 1);
  member.after(1_000, 1, 1);
  for (let index = 100; index < 10_000; index += 100) t.notOk(member.after(300, index, index + 100));
});

t.test("a member that was cut off lags as soon as it learns what it has missed", async (t) => {
  const member = new Lagging();
  member.after(0, 5, 5);
  t.notOk(member.after(2_000, 5, 5));
  t.notOk(member.after(60_000, 5, 5, false), "no leader reports anything");
  t.notOk(member.after(10, 5, 5), "the first heartbeat only covers entries that it has");
  t.ok(member.after(10, 5, 90));
  t.notOk(member.after(100, 90, 90));
});
