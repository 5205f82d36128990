import t from "tap";
import { PAUSE_MS_MAX } from "../../../agent/core/raft/pace.ts";
import { Conversation, ELECTION_MS, HEARTBEAT_MS } from "./conversation.ts";
import { listen } from "./listen.ts";

/** Longer than any election timeout, so a member that ignores the pause would campaign. */
const REST_MS = 5_000;

function ledByA(members = ["a", "b", "c"], idleHeartbeatMs = REST_MS): Conversation {
  const conversation = new Conversation({ members, idleHeartbeatMs });
  conversation.elect("a");
  return conversation;
}

/** A cluster that a leads, in which a full pause began `sinceMs` ago. */
function resting(sinceMs = 0, members = ["a", "b", "c"]): Conversation {
  const conversation = ledByA(members);
  conversation.run(REST_MS + sinceMs - conversation.nowMs);
  conversation.takeTranscript();
  return conversation;
}

t.test("an idle leader announces a pause, and no follower campaigns during it", async (t) => {
  const conversation = resting();
  const says = listen(t, conversation);
  for (let pause = 0; pause < 3; pause++) {
    conversation.run(REST_MS);
    says(`
      a -> b, c  heartbeat-request 2, commit 2, round 0, rest 5000
      b -> a  heartbeat-response 2, round 0, resting
      c -> a  heartbeat-response 2, round 0, resting
    `);
  }
});

t.test("a quiescent leader needs no tick before the pause ends, even when it is alone", async (t) => {
  t.equal(resting().raft("a").deadlineMs, 2 * REST_MS);
  t.equal(resting(0, ["a"]).raft("a").deadlineMs, 2 * REST_MS);
});

t.test("a write costs an append and a commit notice, and the notice starts a short pause", async (t) => {
  const conversation = resting(2_000);
  conversation.propose("a", "x");
  t.equal(conversation.raft("a").commitIndex, 3);
  t.notMatch(conversation.takeTranscript(), "heartbeat");
  conversation.run(999);
  listen(
    t,
    conversation,
  )(`
    a -> b, c  heartbeat-request 2, commit 3, round 0, rest 999
    b: commit 3
    b -> a  heartbeat-response 2, round 0, resting
    c: commit 3
    c -> a  heartbeat-response 2, round 0, resting
  `);
});

t.test("pauses add no messages to steady writes, at any rate", async (t) => {
  const countMessages = (conversation: Conversation, intervalMs: number): number => {
    conversation.elect("a");
    for (let write = 0; write < 100; write++) {
      conversation.propose("a", "x");
      conversation.run(intervalMs);
    }
    return conversation.takeTranscript().match(/^[bc] -> a/gm)?.length ?? 0;
  };
  const members = ["a", "b", "c"];
  for (const intervalMs of [1, 15, 25, 90, 110, 130, 400]) {
    const paused = countMessages(new Conversation({ members, idleHeartbeatMs: REST_MS }), intervalMs);
    const plain = countMessages(new Conversation({ members }), intervalMs);
    t.ok(paused > 0 && paused <= plain, `every ${intervalMs} ms: ${paused} against ${plain}`);
  }
});

t.test(
  "a busy leader offers no pause, so that a silent failure costs only an election timeout",
  async (t) => {
    const conversation = resting();
    for (let write = 0; write < 6; write++) {
      conversation.propose("a", "x");
      conversation.run(200);
      t.equal(conversation.takeTranscript().includes("resting"), write < 2, `write ${write}`);
    }
    conversation.run(1_000);
    t.match(conversation.takeTranscript(), "resting", "the pauses resume after the last write");
  },
);

t.test("an append ends the followers' pause", async (t) => {
  const conversation = resting(2_000);
  conversation.propose("a", "x");
  conversation.cutOff("a");
  conversation.run(2 * ELECTION_MS);
  t.equal(conversation.raft("b").role, "leader");
});

t.test(
  "a write whose append is lost does not wait for the pause, even if followers accept the pause late",
  async (t) => {
    const conversation = resting();
    conversation.hold({ kind: "heartbeat-response" });
    conversation.run(REST_MS);
    conversation.cutOff("a");
    conversation.propose("a", "x");
    conversation.release();
    conversation.heal();
    conversation.run(HEARTBEAT_MS);
    t.equal(conversation.raft("a").commitIndex, 3);
  },
);

t.test("a read is confirmed at once, and does not end quiescence", async (t) => {
  const conversation = resting(2_000);
  conversation.read("a", 1);
  conversation.run(2_000);
  listen(
    t,
    conversation,
  )(`
    a: reads, 1
    a -> b, c  heartbeat-request 2, commit 2, round 1, rest 3000
    b -> a  heartbeat-response 2, round 1, resting
    c -> a  heartbeat-response 2, round 1, resting
    a: read 1 is good at 2
  `);
});

t.test("a duplicated acceptance of a pause does not delay a read whose round was lost", async (t) => {
  for (const sinceMs of [0, 10]) {
    const conversation = resting(sinceMs);
    conversation.cutOff("a");
    conversation.read("a", 1);
    conversation.heal();
    const answer = { kind: "heartbeat-response", to: "a", term: 2, readContext: 0, sentMs: REST_MS } as const;
    for (const from of ["b", "c"]) conversation.inject({ ...answer, from, isResting: true });
    t.notMatch(conversation.takeTranscript(), "is good");
    conversation.run(HEARTBEAT_MS);
    t.match(conversation.takeTranscript(), "read 1 is good at 2");
  }
});

t.test("a lost heartbeat is repeated at the usual interval, to that follower only", async (t) => {
  const conversation = resting();
  conversation.cutOff("c");
  conversation.run(REST_MS + HEARTBEAT_MS);
  conversation.heal();
  conversation.run(3 * ELECTION_MS);
  listen(
    t,
    conversation,
  )(`
    a -> b  heartbeat-request 2, commit 2, round 0, rest 5000
    a -x c  heartbeat-request 2, commit 2, round 0, rest 5000
    b -> a  heartbeat-response 2, round 0, resting
    a -x c  heartbeat-request 2, commit 2, round 0
    a -> c  heartbeat-request 2, commit 2, round 0
    c -> a  heartbeat-response 2, round 0
    a -> c  heartbeat-request 2, commit 2, round 0, rest 4700
    c -> a  heartbeat-response 2, round 0, resting
  `);
});

t.test("a follower that does not accept a pause gets every heartbeat", async (t) => {
  const conversation = resting(REST_MS - HEARTBEAT_MS);
  conversation.hold({ to: "c" });
  for (let beat = 0; beat < 30; beat++) {
    conversation.run(HEARTBEAT_MS);
    conversation.release((held) => held.map((message) => ({ ...message, pauseMs: 0 })));
  }
  const said = conversation.takeTranscript();
  t.equal(said.match(/^c -> a {2}heartbeat-response 2, round 0$/gm)?.length, 30);
  t.equal(said.match(/^b -> a/gm)?.length, 1);
});

t.test("a follower that lacks entries is offered no pause, and an overlong pause is refused", async (t) => {
  const behind = resting();
  behind.holdDisk("c");
  behind.propose("a", "x");
  behind.run(REST_MS);
  t.notMatch(behind.takeTranscript("c"), ", rest");
  const endless = ledByA(["a", "b"], 2 * PAUSE_MS_MAX);
  endless.run(REST_MS);
  endless.takeTranscript();
  endless.run(REST_MS);
  t.notMatch(endless.takeTranscript(), "resting");
});

t.test("a silent partition is detected one pause later than usual, on both sides", async (t) => {
  const conversation = resting();
  conversation.cutOff("a");
  conversation.run(REST_MS + ELECTION_MS - 1);
  t.notMatch(conversation.takeTranscript(), /candidate|follower/);
  conversation.run(ELECTION_MS + 1);
  t.strictSame(
    ["a", "b"].map((id) => conversation.raft(id).role),
    ["follower", "leader"],
  );
});

t.test("leaderLost() does not wait for the pause", async (t) => {
  const conversation = resting();
  conversation.crash("a");
  conversation.leaderLost("c", "a", 50);
  conversation.leaderLost("b", "a", 0);
  t.equal(conversation.raft("b").role, "leader");
});

t.test("a follower that restarts during a pause finds its leader without deposing it", async (t) => {
  const conversation = resting();
  conversation.crash("b");
  conversation.restart("b");
  conversation.run(2 * ELECTION_MS);
  t.match(conversation.takeTranscript(), "b -> a, c  pre-vote-request");
  t.match(conversation.raft("b"), { leader: "a", term: 2 });
});

t.test("wake() finds a dead follower without waiting for the pause", async (t) => {
  const conversation = resting();
  conversation.crash("c");
  conversation.act("a", (raft) => raft.wake("c"));
  conversation.run(ELECTION_MS + HEARTBEAT_MS);
  t.match(conversation.raft("a").peers, [{ isActive: true }, { isActive: false }]);
});

t.test("a handover ends quiescence, so a lost timeout-now is repeated", async (t) => {
  const conversation = resting();
  conversation.lose({ kind: "timeout-now" });
  conversation.transfer("a", "c");
  conversation.heal();
  conversation.run(HEARTBEAT_MS);
  t.equal(conversation.raft("c").role, "leader");
});
