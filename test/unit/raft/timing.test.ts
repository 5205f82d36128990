import t from "tap";
import { EntryLog } from "../../../agent/core/raft/entry-log.ts";
import { RoundTrips } from "../../../agent/core/raft/latency.ts";
import type { Message } from "../../../agent/core/raft/messages.ts";
import { Pace } from "../../../agent/core/raft/pace.ts";
import { SignsOfLife } from "../../../agent/core/raft/signs-of-life.ts";
import type { Entry } from "../../../agent/core/raft/types.ts";
import { Conversation, ELECTION_MAX_MS, ELECTION_MS, HEARTBEAT_MS, ledByFirst } from "./conversation.ts";

const CONFIGURED = { heartbeatMs: 100, electionMs: 1000, electionMaxMs: 10_000 };

t.test("Pace follows the median of the last writes, within its limits", async (t) => {
  const pace = new Pace(CONFIGURED);
  let nowMs = 0;
  const timingAfter = (...writesMs: readonly number[]) => {
    for (const ms of writesMs) {
      pace.writes.wrote(nowMs, nowMs + ms);
      nowMs += ms;
    }
    pace.follow({ electionMs: 0 }, nowMs);
    return pace.timing;
  };
  t.same(timingAfter(5, 5, 5, 3000, 3000), CONFIGURED, "two stalls are ignored");
  t.match(timingAfter(300, 300, 300), { electionMs: 3000, heartbeatMs: 300 });
  t.match(timingAfter(30_000, 30_000, 30_000), { electionMs: 10_000, heartbeatMs: 1000 });
  t.same(timingAfter(1, 1, 1), CONFIGURED);
  for (let write = 0; write < 10; write++) pace.writes.wrote(nowMs + write, nowMs + 3000);
  t.same(timingAfter(), CONFIGURED, "writes that have waited for the same stall count once");
});

t.test("Pace adopts the timeout that the leader announces, until the next announcement", async (t) => {
  const pace = new Pace(CONFIGURED);
  const followed = [4000, 1_000_000, 0].map((electionMs) => {
    pace.follow({ electionMs }, 0);
    return pace.timing.electionMs;
  });
  t.same(followed, [4000, 10_000, 1000]);
});

t.test("a leader's Pace grows step by step, as far as the others need, and falls at once", async (t) => {
  const pace = new Pace(CONFIGURED);
  const lead = (rttMs: number | null, withoutLeaderMs: number | null) => {
    pace.lead(rttMs, withoutLeaderMs);
    return pace.timing.electionMs;
  };
  t.equal(lead(200, null), 1000, "it does not grow before the others have reported");
  t.equal(lead(200, 5), 1000, "it does not grow if the others are fast");
  t.same(
    Array.from({ length: 4 }, () => lead(200, 300)),
    [1250, 1562.5, 1953.125, 2000],
  );
  t.equal(lead(null, null), 2000, "unknown figures change nothing");
  t.equal(lead(200, 150), 1500);
  t.equal(lead(1, 300), 1000);
});

t.test("RoundTrips counts each message once, and a lost one until the next response", async (t) => {
  const trips = new RoundTrips();
  t.equal(trips.typicalMs, null);
  trips.sent(1000, 100);
  trips.echoed(99_000, 1050);
  trips.echoed(1000, 1080);
  trips.echoed(1000, 90_000);
  trips.echoed(900, 90_000);
  t.equal(trips.typicalMs, 80, "future, duplicated and reordered echoes are ignored");
  trips.sent(2000, 100);
  trips.sent(2100, 100);
  t.equal(trips.waitedMs(2105), 105);
  trips.echoed(2100, 2105);
  t.same([trips.worstMs, trips.waitedMs(2105)], [105, 0]);
  for (let sentMs = 3000; sentMs <= 9000; sentMs += 100) trips.sent(sentMs, 100);
  trips.echoed(9000, 9002);
  t.same([trips.worstMs, trips.hasEnoughSamples], [2, false], "an outage starts the measurement afresh");
});

/** Gives these members a round-trip time of `ms`. */
function slowLinks(conversation: Conversation, ms: number, ...ids: readonly string[]): () => void {
  const waiting: { readonly atMs: number; readonly message: Message }[] = [];
  const isSlow = ({ from, to }: Message) => ids.includes(from) || ids.includes(to);
  const isDelivering = false;
  conversation.fate = (message) => {
    if (!isSlow(message) || isDelivering) return "arrives";
    waiting.push({ atMs: conversation.nowMs + ms / 2, message });
    return "is lost";
  };
  return () => {
    for (let first = waiting[0]; first && first.atMs <= conversation.nowMs; first = waiting[0]) {
      waiting.shift();
      conversation.inject(first.message);
    }
  };
}

t.test("timeouts follow the round trip to a quorum, on the leader and on its followers", async (t) => {
  const conversation = ledByFirst("a", "b", "c");
  const deliver = slowLinks(conversation, 300, "b", "c");
  for (let ms = 0; ms < 10_000; ms += 10) {
    conversation.run(10);
    deliver();
  }
  t.match(conversation.raft("a"), { role: "leader", term: 2 });
  const { electionMs, heartbeatMs } = conversation.raft("a").timing;
  t.ok(electionMs >= 3000 && electionMs < 3300, `${electionMs} ms`);
  t.equal(heartbeatMs, electionMs / 10);
  t.equal(conversation.raft("b").timing.electionMs, Math.ceil(electionMs));
  const [b] = conversation.raft("a").peers ?? [];
  t.ok(b?.rttMs != null && b.rttMs >= 300 && b.rttMs < 330, `${b?.rttMs} ms`);
});

t.test("voters whose round trip is longer than their election timeout still elect a leader", async (t) => {
  const conversation = new Conversation({ members: ["a", "b", "c"] });
  const deliver = slowLinks(conversation, 4 * ELECTION_MS, "a", "b", "c");
  for (let ms = 0; ms < 180_000; ms += 50) {
    conversation.run(50);
    deliver();
  }
  const leaders = ["a", "b", "c"].map((id) => conversation.raft(id).leader);
  t.match(leaders.join(), /^(\w),\1,\1$/);
});

t.test("a leader stays although its first responses take longer than an election timeout", async (t) => {
  const conversation = new Conversation({ members: ["a", "b", "c"] });
  const deliver = slowLinks(conversation, 1.1 * ELECTION_MS, "a", "b", "c");
  const terms = new Set<number>();
  for (let ms = 0; ms < 60_000; ms += 50) {
    conversation.run(50);
    deliver();
    for (const id of ["a", "b", "c"])
      if (conversation.raft(id).role === "leader") terms.add(conversation.raft(id).term);
  }
  t.equal(terms.size, 1);
});

t.test("one slow member does not slow down the others", async (t) => {
  const conversation = ledByFirst("a", "b", "c");
  const deliver = slowLinks(conversation, 600, "c");
  for (let ms = 0; ms < 5000; ms += 10) {
    conversation.run(10);
    deliver();
  }
  t.match(conversation.raft("a"), { role: "leader", term: 2, timing: { electionMs: ELECTION_MS } });
  t.equal(conversation.raft("c").leader, "a");
});

t.test("a follower with slow writes raises only its own election timeout", async (t) => {
  const conversation = ledByFirst("a", "b", "c");
  for (let nth = 0; nth < 15; nth++) {
    conversation.holdDisk("b");
    conversation.propose("a", "x");
    conversation.run(250);
    conversation.releaseDisk("b");
  }
  conversation.run(HEARTBEAT_MS);
  t.equal(conversation.raft("b").timing.electionMs, 2500);
  t.equal(conversation.raft("a").timing.electionMs, ELECTION_MS);
  t.ok(conversation.raft("b").timing.electionMs <= ELECTION_MAX_MS);
});

t.test("a leader whose disk hangs hands over, and follows", async (t) => {
  const conversation = ledByFirst("a", "b", "c");
  conversation.holdDisk("a");
  conversation.propose("a", "x");
  conversation.run(2 * ELECTION_MS - 1);
  t.equal(conversation.raft("a").role, "leader", "a shorter stall is tolerated");
  conversation.takeTranscript();
  conversation.run(1);
  t.match(conversation.takeTranscript(), /a -> b {2}timeout-now 2/);
  t.match(conversation.raft("b"), { role: "leader", commitIndex: 4 });
  conversation.run(10_000);
  t.match(conversation.raft("a"), { role: "follower", leader: "b", applicableIndex: 2 });
  t.equal(conversation.raft("b").role, "leader");
  conversation.releaseDisk("a");
  conversation.run(HEARTBEAT_MS);
  t.equal(conversation.raft("a").applicableIndex, 4);
});

t.test(
  "a leader whose disk hangs steps down even if the handover fails, and does not campaign",
  async (t) => {
    const conversation = ledByFirst("a", "b");
    conversation.holdDisk("a");
    conversation.propose("a", "x");
    conversation.lose({ kind: "timeout-now" });
    conversation.run(3 * ELECTION_MS);
    t.match(conversation.raft("a"), { role: "follower", term: 2 });
    conversation.cutOff("b");
    conversation.run(20_000);
    t.match(conversation.raft("a"), { role: "follower", term: 2 }, "its votes would wait for the disk");
    conversation.heal();
    conversation.releaseDisk("a");
    conversation.run(5000);
    t.ok(["a", "b"].some((id) => conversation.raft(id).role === "leader"));
  },
);

t.test("a lone leader stays despite a hung disk, because it cannot hand over", async (t) => {
  const conversation = ledByFirst("a");
  conversation.holdDisk("a");
  conversation.propose("a", "x");
  conversation.run(10_000);
  t.equal(conversation.raft("a").role, "leader");
  conversation.releaseDisk("a");
  t.equal(conversation.raft("a").commitIndex, 3);
});

t.test("SignsOfLife: after a heartbeat, only newer heartbeats and new entries count", async (t) => {
  const signs = new SignsOfLife();
  const log = new EntryLog({ index: 0, term: 0 }, []);
  const header = { from: "a", to: "b", term: 1 };
  const heartbeat = (sentMs: number) =>
    signs.take(
      {
        ...header,
        kind: "heartbeat-request",
        commit: 0,
        readContext: 0,
        sentMs,
        electionMs: 1000,
        isForked: false,
      },
      log,
      0,
    );
  const append = (...entries: readonly Entry[]) =>
    signs.take(
      { ...header, kind: "append-request", previousIndex: 0, previousTerm: 0, entries, commit: 0 },
      log,
      0,
    );
  const entry: Entry = { kind: "noop", index: 1, term: 1 };
  t.ok(append());
  t.ok(append(), "before the first heartbeat, even a repeat counts");
  t.ok(heartbeat(5));
  t.notOk(heartbeat(5), "duplicated");
  t.notOk(heartbeat(4), "reordered");
  t.ok(heartbeat(6));
  t.notOk(append());
  t.ok(append(entry));
  log.append([entry]);
  t.notOk(append(entry), "the entry is already in the log");
  signs.termBegins();
  t.ok(heartbeat(1), "a new leader has a different clock");
});
