import { t } from "tap";
import type { Entry } from "../../../agent/core/raft/types.ts";
import { RaftTime } from "../../../agent/core/replica/consensus/consensus.ts";
import { LogTime } from "../../../agent/core/replica/consensus/log-time.ts";
import { Deadline } from "../../../agent/core/replica/deadline.ts";
import { committedPosition } from "../../../agent/core/replica/member/index-reads.ts";
import { Proposals } from "../../../agent/core/replica/member/proposals.ts";
import { isMisdirected, isResponseLost, toSqlError } from "../../../agent/core/replica/sql-errors.ts";
import { COMMAND } from "../../../agent/core/store/command.ts";
import { Waiters } from "../../../agent/platform/async/waiters.ts";
import type { Clock } from "../../../agent/platform/clock.ts";
import type { ErrorCode } from "../../../agent/platform/errors.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { batchOf } from "../../harness/store/store-node.ts";

t.test("RaftTime follows the clock while nothing is late", async (t) => {
  const time = new RaftTime({ nowMs: 1_000, slackMs: 150 });
  t.equal(time.advance(1_000, 900), 0);
  t.equal(time.advance(1_500, 900), 500);
  t.equal(time.advance(1_900, 900), 900);
});

t.test("RaftTime counts a stall only up to the slack after the deadline", async (t) => {
  const time = new RaftTime({ nowMs: 0, slackMs: 150 });
  t.equal(time.advance(60_000, 900), 1_050, "a minute of SIGSTOP is not a minute of silence");
  t.equal(time.advance(60_100, 2_000), 1_150, "and time continues from there");
});

t.test("RaftTime never goes back", async (t) => {
  const time = new RaftTime({ nowMs: 500, slackMs: 150 });
  t.equal(time.advance(700, 900), 200);
  t.equal(time.advance(600, 900), 200);
  t.equal(time.advance(700, 900), 200, "no time is counted twice");
});

type ReadableLog = Parameters<LogTime["next"]>[0];

function logWith(term: number, timesMs: readonly number[]): ReadableLog {
  const commands = timesMs.map((timeMs, nth): Entry => {
    const command = COMMAND.encode(batchOf(0, [], timeMs));
    return { kind: "command", index: nth + 1, term, command };
  });
  const entries: readonly Entry[] = [...commands, { kind: "noop", index: commands.length + 1, term }];
  return { term, firstIndex: 1, lastIndex: entries.length, entries: (from) => entries.slice(from - 1, from) };
}

const HOUR_MS = 3_600_000;

/** A clock whose wall time can be set without affecting its monotonic time. */
class SetClock extends ManualClock {
  aheadMs = 0;

  override wallMs(): number {
    return this.nowMs() + this.aheadMs;
  }
}

function logTimeOf(clock: Clock) {
  const said: string[] = [];
  const time = new LogTime(clock, { log: (level, text) => said.push(`${level}: ${text}`) });
  /** The timestamp of the next command that enters the log. */
  const next = (log: ReadableLog, appliedMs: number): number => {
    const timeMs = time.next(log, appliedMs);
    time.entered();
    return timeMs;
  };
  return { said, time, next };
}

t.test("a rejected command does not advance the log's time", async (t) => {
  const clock = new SetClock();
  clock.advance(100_000);
  const { time, said, next } = logTimeOf(clock);
  const log = logWith(1, []);
  t.equal(next(log, 0), 100_000);
  clock.advance(3_000);
  t.equal(time.next(log, 0), 103_000);
  clock.aheadMs = -6_000;
  t.equal(next(log, 0), 100_000, "the last time that others may have seen is not that far ahead");
  t.strictSame(said, []);
});

t.test("LogTime runs slowly if the leader's clock is slightly behind the last command", async (t) => {
  const clock = new SetClock();
  clock.advance(5_000);
  const { time, said, next } = logTimeOf(clock);
  t.equal(next(logWith(1, []), 0), 5_000);
  const log = logWith(2, [4_000, 7_000]);
  t.equal(next(log, 0), 7_000, "the last command's time");
  const seen = [1_000, 1_000, 1_000, 1_000].map((ms) => {
    clock.advance(ms);
    return next(log, 0);
  });
  t.strictSame(seen, [7_500, 8_000, 8_500, 9_000], "at half speed until the clock has caught up");
  clock.advance(1_000);
  t.equal(next(log, 0), 10_000);
  clock.aheadMs = -2_000;
  t.equal(next(log, 0), 10_000, "the same if the clock is set");
  clock.advance(60_000);
  t.equal(next(log, 0), 68_000);
  t.strictSame([said, time.steppedBackMs], [[], 0]);
});

t.test("LogTime steps back immediately if the last command's time was wrong, and reports it", async (t) => {
  const clock = new SetClock();
  clock.advance(5_000);
  const { time, said, next } = logTimeOf(clock);
  t.equal(next(logWith(1, [10 * HOUR_MS]), 0), 5_000, "another leader's clock was ahead");
  t.match(said, [/^warn: Cluster time moved back/]);
  t.equal(time.steppedBackMs, 10 * HOUR_MS - 5_000);
  clock.advance(HOUR_MS);
  t.equal(time.steppedBackMs, 0, "the step back is no longer reported");
  clock.aheadMs = 60_000;
  t.equal(next(logWith(1, []), 0), HOUR_MS + 65_000);
  clock.aheadMs = 0;
  t.equal(next(logWith(1, []), 0), HOUR_MS + 5_000, "this leader's own clock was ahead");
  t.equal(said.length, 2);
});

t.test("LogTime reports how far the clock jumped, not how much time has passed", async (t) => {
  const clock = new SetClock();
  clock.advance(5_000);
  const { time, next } = logTimeOf(clock);
  const log = logWith(1, []);
  t.equal(time.leapMs(log, 0), 0, "no entry has a timestamp yet");
  next(log, 0);
  clock.advance(50 * HOUR_MS);
  t.equal(time.leapMs(log, 0), 0);
  clock.aheadMs = 30 * HOUR_MS;
  t.equal(time.leapMs(log, 0), 30 * HOUR_MS);
  next(log, 0);
  t.equal(time.leapMs(log, 0), 0, "reported once");
  clock.aheadMs = 0;
  t.equal(time.leapMs(log, 0), -30 * HOUR_MS);
  next(log, 0);
  t.equal(
    time.leapMs(logWith(2, [clock.nowMs() - 9 * HOUR_MS]), 0),
    9 * HOUR_MS,
    "relative to the previous leader's time",
  );
});

t.test("LogTime reports a clock change of one minute, so that no lease expires early or late", async (t) => {
  const clock = new SetClock();
  clock.advance(HOUR_MS);
  const { time, next } = logTimeOf(clock);
  const log = logWith(1, []);
  next(log, 0);
  for (const ms of [60_000, -60_000]) {
    clock.aheadMs += ms;
    t.equal(time.leapMs(log, 0), ms);
    next(log, 0);
  }
  t.equal(time.leapMs(logWith(2, [clock.nowMs() + 60_000]), 0), 0, "the jump to that clock was not followed");
  t.equal(time.leapMs(logWith(3, [clock.nowMs() + 3_000]), 0), 0, "log time only slows down");
  t.equal(
    time.leapMs(logWith(4, [clock.nowMs() - 60_000]), 0),
    0,
    "there may just have been no writes for a minute",
  );
});

t.test("LogTime continues from the database's time if the last command has been compacted", async (t) => {
  const clock = new ManualClock();
  clock.advance(5_000);
  const { next } = logTimeOf(clock);
  t.equal(next({ ...logWith(3, []), firstIndex: 1 }, 8_000), 8_000);
});

t.test("Proposals whose entries a snapshot has skipped do not wait forever", async (t) => {
  const proposals = new Proposals();
  const skipped = proposals.wait(5, 1);
  const cut = proposals.wait(9, 1);
  const open = proposals.wait(9, 3);
  proposals.restored({ index: 7, term: 2 });
  await t.rejects(skipped, { code: "outcome-unknown" }, "it may have happened");
  await t.rejects(cut, { code: "not-leader" }, "no entry of term 1 can follow an entry of term 2");
  t.equal(proposals.size, 1);
  proposals.applied(9, 3, []);
  t.strictSame((await open).position, { index: 9, term: 3 });
});

t.test("Proposals report the outcome of each proposal", async (t) => {
  const proposals = new Proposals();
  const first = proposals.wait(1, 1);
  const second = proposals.wait(2, 1);
  const third = proposals.wait(3, 2);
  const result = [{ kind: "changed", lastInsertId: 1, rowsAffected: 1 }] as const;
  proposals.applied(1, 1, result);
  t.strictSame(await first, { position: { index: 1, term: 1 }, result });
  proposals.applied(2, 2, []);
  await t.rejects(
    second,
    { code: "not-leader" },
    "another leader's entry has that index, so it will never be applied",
  );
  proposals.fail(new TrivetError("outcome-unknown", "stopped"));
  await t.rejects(third, { code: "outcome-unknown" });
  t.equal(proposals.size, 0);
});

t.test(
  "Proposals: an entry truncated from the local log may still commit until another is applied at its index",
  async (t) => {
    const proposals = new Proposals();
    // This member led in term 1, lost entries 7 and 8 to the leader of term 2, and led again in term 3 (Raft figure 8, with 5
    // voters).
    const first = proposals.wait(7, 1);
    const second = proposals.wait(8, 1);
    const third = proposals.wait(7, 3);
    // Then the member that held them won term 4 and committed them, followed by its own first entry.
    proposals.applied(7, 1, []);
    proposals.applied(8, 1, []);
    t.strictSame((await first).position, { index: 7, term: 1 });
    t.strictSame((await second).position, { index: 8, term: 1 });
    proposals.applied(9, 4, []);
    await t.rejects(third, { code: "not-leader" }, "no entry of a lower term can follow one of term 4");
    t.equal(proposals.size, 0);
  },
);

t.test("Proposals: the first entry of a new term immediately settles all later proposals", async (t) => {
  const proposals = new Proposals();
  const lost = Array.from({ length: 100 }, (_, nth) => proposals.wait(nth + 5, 1));
  const settled = Promise.allSettled(lost);
  proposals.applied(5, 2, []);
  t.equal(proposals.size, 0);
  for (const each of await settled) t.match(each, { status: "rejected", reason: { code: "not-leader" } });
});

t.test("Waiters are released when the condition holds, at the deadline, or on stop", async (t) => {
  const clock = new ManualClock();
  const waiters = new Waiters(clock);
  let level = 0;
  const late = (): TrivetError => new TrivetError("timeout", "late");
  const met = waiters.until(() => level >= 1, 100, late);
  const missed = waiters.until(() => level >= 9, 100, late);
  const ended = waiters.until(() => level >= 9, 500, late);
  level = 1;
  waiters.changed();
  await met;
  clock.advance(100);
  await t.rejects(missed, { code: "timeout" });
  waiters.fail(new TrivetError("stopping", "the end"));
  await t.rejects(ended, { code: "stopping" });
  t.equal(clock.timers, 0, "no timer is left");
});

t.test("Deadline.race() gives up in time and leaves no timer behind", async (t) => {
  const clock = new ManualClock();
  const deadline = new Deadline(clock, 50);
  const late = (): TrivetError => new TrivetError("timeout", "late");
  t.equal(await deadline.race(Promise.resolve(1), late), 1);
  await Promise.resolve();
  t.equal(clock.timers, 0);
  const never = deadline.race(new Promise<number>(() => undefined), late);
  clock.advance(50);
  await t.rejects(never, { code: "timeout" });
  t.ok(deadline.hasPassed);
  const next = new Deadline(clock, 50);
  const ending = new AbortController();
  const ended = next.race(new Promise<number>(() => undefined), late, ending.signal);
  ending.abort(new TrivetError("stopping", "the end"));
  await t.rejects(ended, { code: "stopping" });
  t.equal(clock.timers, 0, "nor when the wait is abandoned");
  await t.rejects(next.race(Promise.resolve(1), late, ending.signal), { code: "stopping" });
  t.equal(clock.timers, 0);
});

t.test("toSqlError() promises that nothing was done only if that is certain", async (t) => {
  const reported = (code: ErrorCode): unknown => {
    const error = toSqlError(new TrivetError(code, "..."));
    return error instanceof TrivetError ? error.code : error;
  };
  for (const code of ["not-leader", "no-route", "stopping", "unknown-method"] as const) {
    t.ok(isMisdirected(new TrivetError(code, "...")));
    t.equal(reported(code), "no-leader");
  }
  for (const code of ["peer-down", "request-timeout", "request-aborted", "bus-closed"] as const) {
    t.ok(isResponseLost(new TrivetError(code, "...")));
    t.notOk(isMisdirected(new TrivetError(code, "...")));
    t.equal(reported(code), "outcome-unknown");
  }
  for (const code of ["busy", "too-many-requests", "overloaded"] as const)
    t.equal(reported(code), "overloaded");
  t.equal(reported("too-large"), "too-large");
  t.notOk(isMisdirected(new RangeError("not-leader")));
});

t.test("committedPosition() returns the base if the read index has been compacted", async (t) => {
  const terms = new Map([
    [7, 2],
    [8, 3],
  ]);
  const log = { base: { index: 7, term: 2 }, termAt: (index: number) => terms.get(index) };
  t.strictSame(committedPosition(log, 8), { index: 8, term: 3 });
  t.strictSame(committedPosition(log, 7), { index: 7, term: 2 });
  t.strictSame(
    committedPosition(log, 5),
    { index: 7, term: 2 },
    "compacted while the read was being confirmed",
  );
  t.throws(() => committedPosition(log, 9), /no term at 9/);
});
