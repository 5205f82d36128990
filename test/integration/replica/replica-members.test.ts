import { isTrivetError } from "../../../agent/platform/trivet-error.ts";
import { DEADLINE_MS } from "../../harness/until.ts";
import { MemberSet, testMembers } from "./member-set.ts";

testMembers(
  "a quarantined leader hands over, and recovers with the new leader's snapshot",
  async (t, members) => {
    await members.write("a", 1, 20);
    const { replica } = members.get("a");
    t.equal(replica.status().role, "leader");
    replica.snapshots.quarantine("diverged");
    t.equal(replica.leadership.leader, null, "no client is directed to it");
    await members.until("a has a replica", () => replica.status().replicaFault === null);
    t.not(replica.status().role, "leader");
    await members.write("a", 21, 5);
    t.equal((await members.ids("a", "linearizable")).length, 25);
  },
);

testMembers("two members without a replica do not pass leadership back and forth", async (t, members) => {
  await members.write("a", 1, 20);
  for (const letter of ["a", "b"]) members.get(letter).replica.snapshots.quarantine("diverged");
  await members.until("both have the third member's snapshot", () =>
    ["a", "b"].every((letter) => members.get(letter).replica.status().replicaFault === null),
  );
  await members.write("a", 21, 5);
  for (const letter of ["a", "b"]) t.equal((await members.ids(letter, "linearizable")).length, 25);
});

testMembers("a quarantined member stops sending its snapshot", async (t, members) => {
  await members.write("a", 1, 120);
  const source = members.get("a").replica;
  const { replica } = members.get("c");
  members.network.alterAnswer = (method, body) => {
    if (method !== "snapshot/read" || source.status().replicaFault !== null) return body;
    t.ok(source.snapshots.server.heldIndex, "it has begun to send");
    source.snapshots.pauseFetching();
    source.snapshots.quarantine("diverged");
    t.equal(source.snapshots.server.heldIndex, null);
    return body;
  };
  replica.snapshots.quarantine("diverged");
  await members.until("c has a replica", () => replica.status().replicaFault === null);
  t.equal(source.status().replicaFault, "diverged");
  const opened = members.network.delivered.get("snapshot/open") ?? 0;
  t.ok(opened > 1, "c had to open another member's snapshot");
  t.equal((await members.ids("c", "linearizable")).length, 120);
});

testMembers(
  "a voter is replaced by a new member in one step, and its ID is never reused",
  async (t, members) => {
    await members.write("a", 1, 120);
    const [a, b, c, d] = ["a", "b", "c", "d"].map(MemberSet.memberId) as [string, string, string, string];
    const { replica: leader } = members.get("a");
    await members.start("d");
    await leader.members.change({ voters: [a, b, c], learners: [d] }, DEADLINE_MS);
    t.equal(leader.status().learners.includes(d), true);
    await members.until("d has caught up through a snapshot", () => {
      const peer = leader.status().peers?.find(({ member }) => member === d);
      return peer?.match === leader.status().lastIndex;
    });
    t.equal(members.get("d").replica.status().role, "learner");
    const asked: (readonly string[])[] = [];
    let areCopied = false;
    leader.members.requireReplicas(async (voters) => {
      asked.push(voters);
      return areCopied;
    });
    await leader.members.change({ voters: [a, b, c], learners: [d] }, DEADLINE_MS);
    t.strictSame(asked, [], "that changes no votes");
    await t.rejects(leader.members.change({ voters: [a, b, d], learners: [] }, DEADLINE_MS), {
      code: "no-replica",
    });
    t.ok(leader.status().voters.includes(c), "nothing was done");
    areCopied = true;
    await leader.members.change({ voters: [a, b, d], learners: [] }, DEADLINE_MS);
    t.strictSame(asked, [
      [a, b, d],
      [a, b, d],
    ]);
    t.strictSame([...leader.status().voters].sort(), [a, b, d]);
    await t.rejects(leader.members.change({ voters: [a, b, c], learners: [] }, DEADLINE_MS), {
      code: "member-retired",
    });
    await t.rejects(leader.members.change({ voters: [], learners: [] }, DEADLINE_MS), {
      code: "failed",
      message: /at least one voter/,
    });
    await t.rejects(members.get("b").replica.members.change({ voters: [a], learners: [] }, 1_000), {
      code: "not-leader",
    });
    await leader.members.change({ voters: [a, b, d], learners: [] }, DEADLINE_MS);
    await members.get("c").stop();
    await members.get("b").stop();
    await members.write("a", 121, 1);
    t.equal((await members.ids("d", "linearizable")).length, 121, "a and d form a quorum");
  },
);

testMembers("a leader that is removed finishes the change and leaves", async (t, members) => {
  const [a, b, c] = ["a", "b", "c"].map(MemberSet.memberId) as [string, string, string];
  const { replica: leader } = members.get("a");
  // If a new leader takes over before the change completes, the removed member never learns the outcome.
  await leader.members.change({ voters: [b, c], learners: [] }, 5_000).catch((error: unknown) => {
    if (!isTrivetError(error, "outcome-unknown") && !isTrivetError(error, "timeout")) throw error;
  });
  await members.until("another leads", () => {
    const { leader: next } = members.get("b").replica.leadership;
    return next === b || next === c;
  });
  t.not(leader.status().role, "leader");
  await members.get("a").stop();
  await members.write("b", 1, 3);
  t.equal((await members.ids("c", "linearizable")).length, 3);
  t.notOk(members.get("b").replica.status().voters.includes(a));
});

testMembers(
  "a replica whose files a crash left at different entries recovers without other members",
  async (t, members) => {
    await members.write("a", 1, 10);
    await members.get("a").stop();
    const old = await members.database("a", "state.db");
    await members.start("a");
    await members.until("there is a leader", () => members.get("a").replica.leadership.leader !== null);
    await members.write("a", 11, 10);
    const { lastIndex } = members.get("a").replica.status();
    await members.until("a has applied", () => members.get("a").replica.status().appliedIndex >= lastIndex);
    await members.get("a").stop();
    await members.database("a", "state.db", old);
    members.cutOff("a");
    await members.start("a");
    const { replica } = members.get("a");
    await members.until("both files are at the same entry", () => replica.status().appliedIndex >= lastIndex);
    t.equal((await members.ids("a")).length, 20);
  },
);

testMembers("after a power cut, a local read waits until the log has been replayed", async (t, members) => {
  await members.write("a", 1, 20);
  await members.until("c has all entries", () => {
    const [a, c] = ["a", "c"].map((letter) => members.get(letter).replica.status());
    return a?.appliedIndex === c?.appliedIndex;
  });
  for (const letter of ["a", "b", "c"]) await members.get(letter).stop();
  // Lose everything that SQLite had not synced.
  await members.emptyDatabases("c");
  let replay = (): void => undefined;
  const replaying = new Promise<void>((resolve) => {
    replay = resolve;
  });
  members.applyAfter("c", replaying);
  const { replica } = await members.start("c");
  const read = members.ids("c");
  replay();
  // Without a leader, the outcome of the last write is unknown.
  await members.until("c has what it knows to be committed", () => {
    const { appliedIndex, commitIndex } = replica.status();
    return appliedIndex > 0 && appliedIndex === commitIndex;
  });
  await members.start("a");
  t.equal((await read).length, 20);
  await members.start("b");
});
