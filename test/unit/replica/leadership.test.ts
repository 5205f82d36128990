import { InvariantError } from "../../../agent/platform/invariant.ts";
import { NODES, type Trio, testTrio } from "./consensus-trio.ts";

const TURNS_MAX = 1_000;

testTrio("nodeLost() for the leader elects a new one long before the election timeout", async (t, trio) => {
  await trio.run(300);
  void trio.scopes[0]?.close();
  for (const leadership of trio.leaderships.slice(1)) leadership.nodeLost(NODES[0] ?? "");
  await trio.run(60);
  t.ok(trio.roles().slice(1).includes("leader"), `${trio.roles()}`);
});

testTrio(
  "nodeLost() causes no split vote when messages are slow",
  async (t, trio) => {
    await trio.run(300);
    trio.network.datagramMs = 100;
    void trio.scopes[0]?.close();
    for (const leadership of trio.leaderships.slice(1)) leadership.nodeLost(NODES[0] ?? "");
    await trio.run(2_000);
    t.ok(trio.roles().slice(1).includes("leader"), `${trio.roles()}`);
    trio.network.datagramMs = 1;
    await trio.run(100);
  },
  undefined,
  20_000,
);

testTrio("a mistaken nodeLost() does not depose the leader", async (t, trio) => {
  await trio.run(300);
  const terms = trio.terms();
  trio.leaderships[1]?.nodeLost(NODES[0] ?? "");
  await trio.run(2_000);
  t.strictSame(trio.roles(), ["leader", "follower", "follower"]);
  t.strictSame(trio.terms(), terms);
});

testTrio(
  "handOver() resolves once another member leads and pending proposals are answered",
  async (t, trio) => {
    await trio.run(300);
    trio.hasPendingProposals = true;
    let isOver = false;
    const over = trio.leaderships[0]?.handOver(5_000).then(() => {
      isOver = true;
    });
    await trio.run(600);
    t.not(trio.leaderships[0]?.isLeader, true);
    t.notOk(isOver, "the proposal's response is still pending");
    trio.hasPendingProposals = false;
    await trio.run(600);
    await over;
  },
);

testTrio("yieldTo() makes the given member the leader", async (t, trio) => {
  await trio.run(300);
  const [, , last] = trio.members;
  trio.leaderships[0]?.yieldTo(last?.raft.id ?? "");
  await trio.run(60);
  t.strictSame(trio.roles(), ["follower", "follower", "leader"]);
});

testTrio("handOver() times out if no member takes over", async (t, trio) => {
  await trio.run(300);
  for (const other of NODES.slice(1)) trio.network.cut(NODES[0] ?? "", other);
  const over = trio.leaderships[0]?.handOver(500);
  await trio.run(1_500);
  await t.resolves(over ?? Promise.reject(new Error("no hand-over")));
});

testTrio("handOver() uses one deadline for all its steps", async (t, trio) => {
  await trio.run(300);
  trio.hasPendingProposals = true;
  for (const other of NODES.slice(1)) trio.network.cut(NODES[0] ?? "", other);
  let isOver = false;
  void trio.leaderships[0]?.handOver(800).then(() => {
    isOver = true;
  });
  await trio.run(600);
  trio.network.heal();
  await trio.run(190);
  t.ok(trio.roles().slice(1).includes("leader"), `another one leads: ${trio.roles()}`);
  t.notOk(isOver, "it waits for its pending responses");
  await trio.run(400);
  t.ok(isOver);
});

testTrio("handOver() does not mistake a violated invariant for a timeout", async (t, trio) => {
  await trio.run(300);
  const broken = new InvariantError("broken");
  const [leadership] = trio.leaderships;
  Object.defineProperty(trio, "hasPendingProposals", {
    get: () => {
      throw broken;
    },
  });
  const refused = t.rejects(leadership?.handOver(5_000) ?? Promise.resolve(), broken);
  await trio.run(1_000);
  await refused;
});

testTrio("handOver() stops waiting when its member stops", async (t, trio) => {
  await trio.run(300);
  const over = trio.leaderships[0]?.handOver(5_000) ?? Promise.reject(new Error("no leadership"));
  let isOver = false;
  void over.then(() => {
    isOver = true;
  });
  await trio.run(150);
  t.not(trio.leaderships[0]?.isLeader, true, "another one leads");
  t.notOk(isOver, "it stays to reject requests that are still in flight");
  void trio.scope.close();
  await t.resolves(over);
});

/** Makes the first member the leader of `voters`, without a replica. Counts how often it is woken. */
async function leadWithoutCopy(trio: Trio, voters: readonly number[]): Promise<{ turns: number }> {
  const [leader] = trio.members;
  await trio.run(300);
  const target = { voters: voters.map((nth) => trio.members[nth]?.raft.id ?? ""), learners: [] };
  leader?.changeConfiguration(target);
  await trio.run(300);
  const work = { turns: 0 };
  trio.onProgress = (nth) => {
    if (nth !== 0) return;
    work.turns += 1;
    if (work.turns > TURNS_MAX) throw new Error("It never becomes idle.");
    trio.leaderships[0]?.yieldIfFaulty();
  };
  Object.assign(trio.states[0] ?? {}, { fault: "empty" });
  trio.leaderships[0]?.yieldIfFaulty();
  await trio.run(1_000);
  return work;
}

testTrio("a leader without a replica or another voter waits without spinning", async (t, trio) => {
  const { turns } = await leadWithoutCopy(trio, [0]);
  t.strictSame(trio.members[0]?.raft.configuration.voters.length, 1);
  t.equal(trio.members[0]?.raft.role, "leader");
  t.ok(turns < 50, `${turns} turns of the event loop in a second`);
});

testTrio("a leader without a replica hands over to a reachable voter", async (t, trio) => {
  await leadWithoutCopy(trio, [0, 2]);
  t.strictSame(trio.roles(), ["follower", "follower", "leader"]);
});

testTrio("a leader does not hand over to a member that has reported having no replica", async (t, trio) => {
  const second = trio.members[1]?.raft.id;
  for (const leadership of trio.leaderships) leadership.avoid((member) => member === second);
  await leadWithoutCopy(trio, [0, 1, 2]);
  t.strictSame(trio.roles(), ["follower", "follower", "leader"]);
  Object.assign(trio.states[0] ?? {}, { fault: null });
  const over = trio.leaderships[2]?.handOver(5_000);
  await trio.run(1_000);
  await over;
  t.strictSame(trio.roles(), ["leader", "follower", "follower"], "the same when it stops");
});
