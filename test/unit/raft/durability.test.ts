import t from "tap";
import type { Entry } from "../../../agent/core/raft/types.ts";
import { Conversation, ELECTION_MS, HEARTBEAT_MS, ledByFirst } from "./conversation.ts";
import { bootstrapDisk, type Disk, votersOnly } from "./disk.ts";
import { listen } from "./listen.ts";

t.test("a leader sends before its own write is durable, and counts itself only after it", async (t) => {
  const conversation = ledByFirst("a", "b", "c");
  const says = listen(t, conversation);
  conversation.cutOff("c");
  conversation.holdDisk("a");
  conversation.propose("a", "x");
  says(`
    a: proposes "x"
    a -> b  append-request 2, behind 2/2: 3/2"x", commit 2
    a -x c  append-request 2, behind 2/2: 3/2"x", commit 2
    b disk  term 2, vote a, 3/2"x"
    b -> a  append-response 2, holds 3
  `);
  conversation.releaseDisk("a");
  says(`
    a disk  term 2, vote a, 3/2"x"
    a: commit 3
  `);
});

t.test(
  "two followers commit without the leader's disk, but the leader applies nothing that it could lose",
  async (t) => {
    const conversation = ledByFirst("a", "b", "c");
    conversation.holdDisk("a");
    conversation.propose("a", "x");
    t.match(conversation.raft("a"), { commitIndex: 3, applicableIndex: 2 });
    conversation.releaseDisk("a");
    t.equal(conversation.raft("a").applicableIndex, 3);
  },
);

t.test(
  "a member holds an entry once it is durable there, even before it knows that it is committed",
  async (t) => {
    const conversation = ledByFirst("a", "b", "c");
    const holds = (member: string, term = 2): boolean => conversation.raft(member).holds({ index: 3, term });
    conversation.cutOff("c");
    conversation.holdDisk("a");
    conversation.propose("a", "x");
    t.notOk(holds("a"), "the write is still in flight");
    t.equal(conversation.raft("b").commitIndex, 2);
    t.ok(holds("b"));
    t.notOk(holds("b", 3), "an entry of another term is a different entry");
    t.notOk(holds("c"));
    conversation.releaseDisk("a");
    t.ok(holds("a"));
  },
);

t.test("an append is answered once it is durable, and a heartbeat at once", async (t) => {
  const conversation = ledByFirst("a", "b");
  const says = listen(t, conversation);
  conversation.holdDisk("b");
  conversation.propose("a", "x");
  conversation.run(20);
  conversation.read("a", 1);
  says(`
    a: proposes "x"
    a -> b  append-request 2, behind 2/2: 3/2"x", commit 2
    a disk  term 2, vote a, 3/2"x"
    a -> b  heartbeat-request 2, commit 2, round 0
    b -> a  heartbeat-response 2, round 0
    a -> b  append-request 2, behind 3/2: no entries, commit 2
    a: reads, 1
    a -> b  heartbeat-request 2, commit 2, round 1
    b -> a  heartbeat-response 2, round 1
    a: read 1 is good at 2
  `);
  conversation.releaseDisk("b");
  says(`
    b disk  term 2, vote a, 3/2"x"
    b -> a  append-response 2, holds 3
    a: commit 3
  `);
});

t.test("votes and vote requests are sent only once the vote is durable", async (t) => {
  const conversation = new Conversation({ members: ["a", "b", "c"] });
  const says = listen(t, conversation);
  for (const id of ["a", "b", "c"]) conversation.holdDisk(id);
  conversation.run(1000);
  says(`
    a: pre-candidate, term 1
    a -> b, c  pre-vote-request 2, log ends 1/1
    b -> a  pre-vote-response 2, granted
    c -> a  pre-vote-response 2, granted
    a: candidate, term 2
  `);
  conversation.persistOne("a");
  says(`
    a disk  term 2, vote a, no entries
    a -> b, c  vote-request 2, log ends 1/1
    b: follower of nobody, term 2
    c: follower of nobody, term 2
  `);
  conversation.persistOne("b");
  says(`
    b disk  term 2, vote a, no entries
    b -> a  vote-response 2, granted
    a: leader, term 2
    a -> b, c  heartbeat-request 2, commit 0, round 0
    a -> b, c  append-request 2, behind 1/1: 2/2, commit 0
    b: follower of a, term 2
    b -> a  heartbeat-response 2, round 0
    c: follower of a, term 2
  `);
});

t.test("a candidate requests votes only once the log that it advertises is durable", async (t) => {
  const conversation = ledByFirst("a", "b", "c");
  const says = listen(t, conversation);
  conversation.holdDisk("b");
  conversation.propose("a", "x");
  conversation.crash("a");
  conversation.leaderLost("c", "a", 500);
  conversation.takeTranscript();
  conversation.leaderLost("b", "a", 0);
  says(`
    b: pre-candidate, term 2
    b -> a, c  pre-vote-request 3, log ends 3/2
    c -> b  pre-vote-response 3, granted
    b: candidate, term 3
  `);
  // The first of the two writes holds the entry, and the second the vote.
  conversation.persistOne("b");
  says(`
    b disk  term 2, vote a, 3/2"x"
    b -> a  append-response 2, holds 3
  `);
  conversation.persistOne("b");
  says.first(`
    b disk  term 3, vote b, no entries
    b -> a, c  vote-request 3, log ends 3/2
    c: follower of nobody, term 3
    c disk  term 3, vote b, no entries
    c -> b  vote-response 3, granted
    b: leader, term 3
  `);
});

t.test("a crash loses entries that were not durable, and none of them was acknowledged", async (t) => {
  const conversation = ledByFirst("a", "b", "c");
  const says = listen(t, conversation);
  conversation.holdDisk("b");
  conversation.propose("a", "x");
  t.equal(conversation.raft("b").lastIndex, 3);
  conversation.crash("b");
  conversation.takeTranscript();
  conversation.restart("b");
  t.equal(conversation.raft("b").lastIndex, 2);
  conversation.run(100);
  says(`
    b: starts
    b: follower of nobody, term 2
    b: commit 0
    a -> b  heartbeat-request 2, commit 2, round 0
    a -> c  heartbeat-request 2, commit 3, round 0
    b: follower of a, term 2
    b: commit 2
    b -> a  heartbeat-response 2, round 0
    c: commit 3
    c -> a  heartbeat-response 2, round 0
    a -> b  append-request 2, behind 3/2: no entries, commit 3
    b -> a  append-response 2, rejects 3, try 2/2
    a -> b  append-request 2, behind 2/2: 3/2"x", commit 3
    b: commit 3
  `);
  conversation.releaseDisk("b");
  t.equal(conversation.disk("b").entries.length, 3);
});

t.test("responses for an old term are sent in order when the term changes during writes", async (t) => {
  const conversation = ledByFirst("a", "b", "c");
  const says = listen(t, conversation);
  conversation.holdDisk("c");
  conversation.propose("a", "x");
  // b takes over while c is still writing "x", and c votes for b.
  conversation.campaign("b");
  conversation.takeTranscript();
  conversation.persistOne("c");
  says(`
    c disk  term 2, vote a, 3/2"x"
    c -> a  append-response 2, holds 3
  `);
  conversation.persistOne("c");
  says(`
    c disk  term 3, vote b, no entries
    c -> b  vote-response 3, granted
    c -> b  heartbeat-response 3, round 0
  `);
});

t.test("an entry that is replaced before it is durable does not count as durable", async (t) => {
  const conversation = ledByFirst("a", "b", "c");
  const says = listen(t, conversation);
  conversation.cutOff("a");
  conversation.holdDisk("a");
  conversation.propose("a", "lost");
  conversation.run(1500);
  t.equal(conversation.raft("b").role, "leader");
  conversation.takeTranscript();
  // While it is still writing "lost", a receives the entry that b has put in its place.
  conversation.inject({
    kind: "append-request",
    from: "b",
    to: "a",
    term: 3,
    previousIndex: 2,
    previousTerm: 2,
    entries: conversation.raft("b").entries(3, 3, 1000),
    commit: 3,
  });
  conversation.heal();
  t.match(conversation.raft("a"), { commitIndex: 3, applicableIndex: 2 });
  conversation.persistOne("a");
  t.equal(conversation.raft("a").applicableIndex, 2, "only the replaced entry is durable");
  conversation.persistOne("a");
  t.equal(conversation.raft("a").applicableIndex, 3);
  says(`
    b late a  append-request 3, behind 2/2: 3/3, commit 3
    a: follower of b, term 3
    a: commit 3
    a disk  term 2, vote a, 3/2"lost"
    a disk  term 3, vote none, 3/3
    a -> b  append-response 3, holds 3
  `);
});

t.test("the persisted commit index covers only entries that are already durable", async (t) => {
  const conversation = ledByFirst("a", "b", "c");
  conversation.cutOff("c");
  conversation.propose("a", "x");
  conversation.heal();
  // c receives the entry and its commit together, and both go into one write.
  conversation.run(200);
  t.equal(conversation.raft("c").commitIndex, 3);
  t.match(conversation.disk("c"), { entries: { length: 3 }, hardState: { commit: 2 } });
});

t.test("an entry that is truncated and appended again is durable only after the last write", async (t) => {
  const conversation = ledByFirst("a", "b", "c");
  conversation.holdDisk("b");
  const { lastIndex: previousIndex, term: previousTerm } = conversation.raft("b");
  const index = previousIndex + 1;
  const append = (from: string, term: number, entryTerm: number, commit: number) =>
    conversation.act("b", (raft) => {
      const entries: Entry[] = [{ kind: "noop", index, term: entryTerm }];
      raft.step({
        kind: "append-request",
        from,
        to: "b",
        term,
        previousIndex,
        previousTerm,
        entries,
        commit,
      });
    });
  conversation.fate = () => "is lost";
  append("a", 2, 2, previousIndex);
  append("c", 3, 3, previousIndex);
  append("a", 4, 2, index);
  t.equal(conversation.raft("b").commitIndex, index);
  conversation.persistOne("b");
  t.equal(conversation.raft("b").applicableIndex, previousIndex, "the next write truncates it again");
  conversation.persistOne("b");
  t.equal(conversation.raft("b").applicableIndex, previousIndex, "the disk holds another entry");
  conversation.persistOne("b");
  t.equal(conversation.raft("b").applicableIndex, index);
});

t.test(
  "a vote is sent once it is durable, while the response to earlier entries still waits for them",
  async (t) => {
    const conversation = new Conversation({ members: ["a", "b", "c"] });
    conversation.elect("a");
    conversation.act("b", (raft) => {
      const { lastIndex: previousIndex, term } = raft;
      const entries: Entry[] = [{ kind: "noop", index: previousIndex + 1, term }];
      const place = { previousIndex, previousTerm: term, entries, commit: previousIndex };
      raft.step({ kind: "append-request", from: "a", to: "b", term, ...place });
      const first = raft.takeEffects().write;
      const log = { lastIndex: previousIndex + 1, lastTerm: term };
      raft.step({ kind: "vote-request", from: "c", to: "b", term: term + 1, ...log, transfer: true });
      const second = raft.takeEffects();
      t.strictSame(second.messages, [], "both wait");
      raft.hardStatePersisted(second.write?.sequence ?? 0);
      t.match(raft.takeEffects().messages, [{ kind: "vote-response", to: "c", granted: true }]);
      t.equal(raft.applicableIndex, previousIndex);
      raft.persisted(first?.sequence ?? 0);
      raft.persisted(second.write?.sequence ?? 0);
      const [answer, ...others] = raft.takeEffects().messages;
      t.match(answer, { kind: "append-response", to: "a", index: previousIndex + 1 });
      t.strictSame(others, [], "the vote is not sent twice");
    });
  },
);

t.test("a member that has lost acknowledged entries finds out from the leader, and stops", async (t) => {
  const conversation = ledByFirst("a", "b", "c");
  conversation.propose("a", "x");
  conversation.run(HEARTBEAT_MS);
  conversation.crash("b");
  const disk = conversation.disk("b");
  disk.entries.pop();
  disk.hardState = { ...disk.hardState, commit: 0 };
  conversation.restart("b");
  t.throws(() => conversation.run(HEARTBEAT_MS), {
    name: "LostEntries",
    message: "this member acknowledged entry 3, but its log ends at 2",
  });
});

/**
 * All members lose power. The disk of `a` has lost acknowledged entries and `b` was behind, so these two elect a leader. Then `c` returns
 * with committed entries that they lack.
 */
function forked({ isCompacted = false }: { readonly isCompacted?: boolean } = {}): Conversation {
  // These fractions add up exactly, whenever a member starts.
  const jitter = { a: 0, b: 0.25, c: 0.5 };
  const conversation = new Conversation({ members: ["a", "b", "c"], jitter });
  conversation.elect("a");
  conversation.cutOff("b");
  for (const command of ["1", "2", "3", "4", "5"]) conversation.propose("a", command);
  conversation.run(HEARTBEAT_MS);
  if (isCompacted) conversation.compact("c");
  for (const id of ["a", "b", "c"]) conversation.crash(id);
  conversation.heal();
  loseEnd(conversation.disk("a"), 2);
  conversation.restart("a");
  conversation.restart("b");
  conversation.run(3 * ELECTION_MS);
  conversation.restart("c");
  conversation.run(2 * HEARTBEAT_MS);
  return conversation;
}

/** Makes the disk lose its acknowledged entries after `lastIndex`. */
function loseEnd(disk: Disk, lastIndex: number): void {
  disk.entries = disk.entries.filter(({ index }) => index <= lastIndex);
  const term = disk.entries.at(-1)?.term ?? 0;
  disk.hardState = { term, vote: null, commit: Math.min(disk.hardState.commit, lastIndex) };
}

function leaderOf(conversation: Conversation): "a" | "b" {
  return conversation.raft("a").role === "leader" ? "a" : "b";
}

for (const isCompacted of [false, true]) {
  t.test(
    `a member with committed entries that the leader lacks does not count${isCompacted ? ", even if compacted" : ""}`,
    async (t) => {
      const conversation = forked({ isCompacted });
      const leader = leaderOf(conversation);
      const other = leader === "a" ? "b" : "a";
      const raft = conversation.raft(leader);
      const { isForked, commitIndex } = conversation.raft("c");
      t.ok(isForked);
      t.notOk(conversation.raft(other).isForked);
      conversation.propose(leader, "6");
      t.equal(raft.commitIndex, raft.lastIndex, "the others form a quorum");
      conversation.takeTranscript();

      conversation.cutOff(other);
      const before = raft.commitIndex;
      conversation.propose(leader, "7");
      conversation.read(leader, 1);
      conversation.run(2 * HEARTBEAT_MS);
      t.equal(raft.commitIndex, before, "only one disk holds it");
      t.notMatch(conversation.takeTranscript(), /read 1 is good/);
      t.match(
        raft.peers?.find(({ member }) => member === "c"),
        { state: "forked", match: 0 },
      );
      conversation.run(5 * ELECTION_MS);
      t.equal(raft.leader, null, "it reaches no majority, and gets no vote from the forked member");
      conversation.heal();
      conversation.run(5 * ELECTION_MS);
      t.equal(raft.commitIndex, conversation.raft(other).commitIndex);
      t.ok(raft.commitIndex > before);
      t.match(conversation.raft("c"), { isForked, commitIndex }, "it keeps its entries");
      const { index, term } = { index: 5, term: raft.termAt(5) ?? 0 };
      t.notOk(
        conversation.raft("c").holds({ index, term }),
        "it does not hold the others' entry at that index",
      );
    },
  );
}

for (const isCompacted of [false, true]) {
  const title = "a leader that lacks entries committed by a majority yields to that majority";
  t.test(`${title}${isCompacted ? ", even if its log is compacted" : ""}`, async (t) => {
    const conversation = forked();
    for (const command of ["6", "7"]) conversation.propose(leaderOf(conversation), command);
    const { commitIndex } = conversation.raft("c");
    // c becomes the leader through a vote that no disk remembers.
    const { term } = conversation.raft("c");
    for (const id of ["a", "b", "c"]) conversation.crash(id);
    const disk = conversation.disk("c");
    disk.entries.push({ kind: "noop", index: disk.entries.length + 1, term: term + 1 });
    disk.hardState = { ...disk.hardState, term: term + 1, vote: "c" };
    for (const id of ["c", "a", "b"]) conversation.restart(id);
    if (isCompacted) conversation.compact("c");
    conversation.campaign("c");
    t.equal(conversation.raft("c").role, "leader");
    conversation.run(HEARTBEAT_MS);
    // A real replica detects the fork from the leader's snapshot.
    if (isCompacted) for (const id of ["a", "b"]) conversation.act(id, (raft) => raft.foundForked());
    conversation.run(20 * ELECTION_MS);
    const leader = leaderOf(conversation);
    t.equal(conversation.raft(leader).role, "leader");
    conversation.propose(leader, "6");
    t.equal(conversation.raft(leader).commitIndex, conversation.raft(leader).lastIndex);
    t.match(conversation.raft("c"), { isForked: true, commitIndex });
  });
}

t.test("a member is no longer forked once others have followed it", async (t) => {
  const jitter = { a: 0, b: 0.25, c: 0.5 };
  const conversation = new Conversation({ members: ["a", "b", "c"], jitter });
  conversation.elect("a");
  conversation.cutOff("b");
  for (const command of ["1", "2", "3"]) conversation.propose("a", command);
  conversation.run(HEARTBEAT_MS);
  for (const id of ["a", "b", "c"]) conversation.crash(id);
  conversation.heal();
  loseEnd(conversation.disk("a"), 2);
  // The entries that `a` writes as the leader reach no other member, so `b` later votes for `c`.
  conversation.fate = ({ kind, to }) => (kind === "append-request" && to === "b" ? "is lost" : "arrives");
  conversation.restart("a");
  conversation.restart("b");
  conversation.run(3 * ELECTION_MS);
  conversation.restart("c");
  conversation.run(2 * HEARTBEAT_MS);
  t.ok(conversation.raft("c").isForked);
  conversation.crash("a");
  conversation.fate = () => "arrives";
  conversation.run(5 * ELECTION_MS);
  t.equal(conversation.raft("c").role, "leader");
  conversation.cutOff("c");
  conversation.run(5 * ELECTION_MS);
  t.not(conversation.raft("c").role, "leader");
  t.notOk(conversation.raft("c").isForked);
});

t.test("a term that a voter has forgotten is not reused", async (t) => {
  const conversation = new Conversation({
    members: ["a", "b", "c"],
    jitter: { a: 0, b: 0.25, c: 0.5 },
    termLeapMax: 1_000,
  });
  conversation.cutOff("b");
  conversation.campaign("c");
  const { role, term } = conversation.raft("c");
  t.equal(role, "leader");
  conversation.crash("c");
  conversation.crash("a");
  loseEnd(conversation.disk("a"), 1);
  conversation.heal();
  conversation.restart("a");
  conversation.run(3 * ELECTION_MS);
  const leader = conversation.raft(leaderOf(conversation));
  t.equal(leader.role, "leader");
  t.not(leader.term, term);
});

t.test(
  "the sole voter of a forked history cannot override the others' history by electing itself",
  async (t) => {
    const conversation = new Conversation({ members: ["a", "b", "c"], jitter: { a: 0, b: 0.25, c: 0.5 } });
    conversation.elect("c");
    conversation.cutOff("b");
    t.equal(conversation.change("c", ["c"], ["a", "b"]), "proposed");
    conversation.run(HEARTBEAT_MS);
    t.strictSame(conversation.raft("c").configuration.voters, ["c"]);
    for (const id of ["a", "b", "c"]) conversation.crash(id);
    conversation.heal();
    loseEnd(conversation.disk("a"), 2);
    conversation.restart("a");
    conversation.restart("b");
    conversation.run(3 * ELECTION_MS);
    conversation.propose(leaderOf(conversation), "acknowledged");
    conversation.restart("c");
    conversation.run(2 * HEARTBEAT_MS);
    t.ok(conversation.raft("c").isForked);
    const [leader, other] = leaderOf(conversation) === "a" ? (["a", "b"] as const) : (["b", "a"] as const);
    const { lastIndex } = conversation.raft(leader);
    conversation.crash(leader);
    conversation.run(10 * ELECTION_MS);
    t.not(conversation.raft("c").role, "leader");
    t.notOk(conversation.raft(other).isForked);
    conversation.restart(leader);
    conversation.run(10 * ELECTION_MS);
    t.ok(
      (conversation.raft(leaderOf(conversation)).commitIndex ?? 0) > lastIndex,
      "the others continue their own history",
    );
  },
);

t.test("with a single voter, a write also waits for the disk of a learner that keeps up", async (t) => {
  const disk = bootstrapDisk({ ...votersOnly(["a"]), learners: ["b"] });
  const conversation = new Conversation({ members: { a: disk, b: disk } });
  const commit = (): number => conversation.raft("a").commitIndex;
  conversation.elect("a");
  conversation.holdDisk("b");
  conversation.propose("a", "x");
  t.equal(commit(), 2);
  conversation.releaseDisk("b");
  t.equal(commit(), 3);

  await t.test("but not if the learner's disk hangs", async (t) => {
    conversation.holdDisk("b");
    conversation.propose("a", "y");
    conversation.run(ELECTION_MS - HEARTBEAT_MS);
    t.equal(commit(), 3);
    conversation.run(2 * HEARTBEAT_MS);
    t.equal(commit(), 4);
    conversation.propose("a", "z");
    t.equal(commit(), 5, "the leader does not wait for a lagging learner");
  });

  await t.test("nor if the learner is silent", async (t) => {
    conversation.releaseDisk("b");
    conversation.run(HEARTBEAT_MS);
    conversation.cutOff("b");
    conversation.propose("a", "x");
    t.equal(commit(), 5, "the learner had caught up");
    conversation.run(ELECTION_MS + HEARTBEAT_MS);
    t.equal(commit(), 6);
  });
});
