import { t } from "tap";
import { Deadline } from "../../../agent/core/replica/deadline.ts";
import { checkProposal, PROPOSE_REQUEST } from "../../../agent/core/replica/proposal.ts";
import { COMMAND } from "../../../agent/core/store/command.ts";
import { POSITION } from "../../../agent/core/store/data/codecs.ts";
import type { SqlStatement } from "../../../agent/core/store/data/types.ts";
import { pause, systemClock } from "../../../agent/platform/clock.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";
import { runQuery } from "../../harness/store/query.ts";
import { type ServiceNode, ServiceTrio } from "../../harness/store/service-trio.ts";
import { sqlWrite } from "../../harness/store/store-node.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

/** Tests writes that a follower forwards to the leader: each is applied once, and only before its deadline. */

const OPTIONS = { transaction: false, timeoutMs: DEADLINE_MS } as const;

const insert = (id: number): readonly SqlStatement[] => [
  { sql: "INSERT INTO kept VALUES (?)", parameters: [id] },
];

const trio = await ServiceTrio.start(t);
const leader = trio.get(0);
const follower = trio.get(1);
await follower.sql.execute([{ sql: "CREATE TABLE kept (id)", parameters: [] }], OPTIONS);

async function count(id: number): Promise<unknown> {
  const statement = { sql: "SELECT count(*) FROM kept WHERE id = ?", parameters: [id] };
  const [result] = await runQuery(trio.get(2).sql, [statement], {
    level: "linearizable",
    timeoutMs: DEADLINE_MS,
  });
  return result?.kind === "rows" ? result.values[0]?.[0] : result;
}

function untilLeads({ replica }: ServiceNode): Promise<true> {
  return until("it leads", DEADLINE_MS, async () => (replica.leadership.isLeader ? true : null));
}

t.test(
  "a duplicate of a forwarded write has no effect if it arrives after its leader was re-elected",
  async (t) => {
    const session = await follower.sql.openSession(OPTIONS);
    const { term } = leader.replica.raft;
    const send = (id: number): Promise<Uint8Array> => {
      const guard = { id: session, sequence: id };
      const proposal = { kind: "batch", session: guard, of: "sql", writes: [sqlWrite(insert(id))] } as const;
      const transport = trio.network.transportOf(follower.nodeId);
      const options = { timeoutMs: DEADLINE_MS, signal: new AbortController().signal };
      return transport.request(
        leader.nodeId,
        "command/propose",
        PROPOSE_REQUEST.encode({ term, proposal }),
        options,
      );
    };
    await send(1);
    t.equal(await count(1), 1);

    await leader.replica.leadership.handOver(DEADLINE_MS, follower.replica.raft.id);
    await t.rejects(send(1), { code: "not-leader" });
    await t.rejects(send(2), { code: "not-leader" });
    await follower.replica.leadership.handOver(DEADLINE_MS, leader.replica.raft.id);
    await untilLeads(leader);
    await t.rejects(send(2), { code: "not-leader" }, "its sender knows that nothing was done");
    await t.rejects(send(1), { code: "not-leader" });
    t.strictSame([await count(1), await count(2)], [1, 0]);
  },
);

t.test("a forwarded write does not enter the log after its deadline", async (t) => {
  // A write waits for an earlier schema change to be applied, because that may add triggers.
  leader.replica.pauseStoring();
  const made = leader.sql.execute([{ sql: "CREATE TABLE other (id)", parameters: [] }], OPTIONS);
  const late = (node: ServiceNode, id: number): Promise<unknown> =>
    t.rejects(node.sql.execute(insert(id), { ...OPTIONS, timeoutMs: 100 }), {
      code: /timeout|store-busy|overloaded/,
    });
  await late(follower, 2);
  // Let the deadline pass on the leader too, which received the write slightly later.
  await late(leader, 3);
  leader.replica.resumeStoring();
  await made;
  await follower.sql.execute(insert(4), OPTIONS);
  t.strictSame([await count(2), await count(3), await count(4)], [0, 0, 1]);
});

t.test("a write that times out while its node opens a session is reported as not applied", async (t) => {
  leader.replica.pauseStoring();
  // This node has not forwarded a write yet, so it has no session.
  const write = trio.get(2).sql.execute(insert(8), { ...OPTIONS, timeoutMs: 200 });
  await t.rejects(write, { code: "store-busy", message: /was not applied/ });
  leader.replica.resumeStoring();
  t.equal(await count(8), 0);
});

t.test("a forwarded write that its sender has abandoned holds no slot on the leader", async (t) => {
  leader.replica.pauseStoring();
  await t.rejects(follower.sql.execute(insert(6), { ...OPTIONS, timeoutMs: 1_000 }), { code: "timeout" });
  const isLet = async (): Promise<true | null> => (trio.network.responsive === 0 ? true : null);
  await until("no request is being handled", DEADLINE_MS, isLet);
  leader.replica.resumeStoring();
  await follower.sql.execute(insert(7), OPTIONS);
  t.equal(await count(6), 1, "it was in the log");
});

t.test("a retried write is not bound by the deadline of its first attempt", async (t) => {
  const session = { id: await follower.sql.openSession(OPTIONS), sequence: 1 };
  leader.replica.pauseStoring();
  const made = leader.sql.execute([{ sql: "CREATE TABLE third (id)", parameters: [] }], OPTIONS);
  await until(
    "it is in the log",
    DEADLINE_MS,
    async () => leader.replica.proposer.hasPendingProposals || null,
  );
  const first = leader.sql.execute(insert(5), { ...OPTIONS, timeoutMs: 100, session });
  const second = leader.sql.execute(insert(5), { ...OPTIONS, session });
  await t.rejects(first, { code: "store-busy" });
  leader.replica.resumeStoring();
  t.match((await Promise.all([made, second]))[1], [{ kind: "changed", rowsAffected: 1 }]);
  t.equal(await count(5), 1);
});

t.test("a request to a silent leader is retried with a doubled timeout", async (t) => {
  trio.network.answerMs = (method) => (method === "command/read-index" ? DEADLINE_MS : 1);
  const asked = (): number => trio.network.delivered.get("command/read-index") ?? 0;
  const before = asked();
  const read = runQuery(follower.sql, [{ sql: "SELECT 1", parameters: [] }], {
    level: "linearizable",
    timeoutMs: 3_500,
  });
  await t.rejects(read, { code: "timeout" });
  trio.network.answerMs = () => 1;
  t.ok([2, 3].includes(asked() - before), `${asked() - before} times: at once, after 1 s, after 3 s`);
});

t.test("a request that the leader keeps refusing immediately is retried until it succeeds", async (t) => {
  let refusals = 0;
  // Replace the leader's handler, to act like a leader that a partition has left without a quorum.
  trio.network.transportOf(leader.nodeId).handle("command/read-index", async () => {
    if (refusals === 60) return POSITION.encode(leader.replica.reads.committed);
    refusals += 1;
    throw new TrivetError("not-leader", "not now");
  });
  t.strictSame(
    await runQuery(follower.sql, [{ sql: "SELECT 1", parameters: [] }], {
      level: "linearizable",
      timeoutMs: DEADLINE_MS,
    }),
    [
      {
        kind: "rows",
        columns: ["1"],
        types: ["integer"],
        values: [[1]],
        details: { declaredTypes: [null], wholeReals: [], lastInsertId: 0 },
      },
    ],
  );
  t.equal(refusals, 60);
});

t.test("a write that waits for an election needs a session only if another node wins", async (t) => {
  const trio = await ServiceTrio.start(t);
  const gone = trio.get(0);
  const others = [trio.get(1), trio.get(2)];
  await gone.sql.execute([{ sql: "CREATE TABLE kept (id)", parameters: [] }], OPTIONS);
  for (const { sql } of others)
    await runQuery(sql, [{ sql: "SELECT 1", parameters: [] }], {
      level: "linearizable",
      timeoutMs: DEADLINE_MS,
    });
  const from = gone.replica.raft.lastIndex + 1;
  gone.stopReplica();
  // A broker reports a lost node after its last datagram. A heartbeat that arrived later would make it the leader again.
  await pause(systemClock, trio.network.datagramMs);
  for (const { replica } of others) replica.leadership.nodeLost(gone.nodeId);
  await Promise.all(others.map(({ sql }, id) => sql.execute(insert(id), OPTIONS)));
  const { raft } = trio.get(1).replica;
  const unguarded = raft
    .entries(from, raft.lastIndex, Number.POSITIVE_INFINITY)
    .flatMap((entry) => (entry.kind === "command" ? [COMMAND.decode(entry.command)] : []))
    .filter((command) => command.kind === "batch" && command.session === null);
  t.equal(unguarded.length, 1);
});

t.test(
  "the number of writes waiting for an election is limited, and a stop fails them with no leader",
  async (t) => {
    const trio = await ServiceTrio.start(t);
    const { replica, stopReplica, datastore } = trio.get(1);
    await trio.get(0).sql.execute([{ sql: "CREATE TABLE kept (id)", parameters: [] }], OPTIONS);
    for (const index of [0, 2]) trio.get(index).stopReplica();
    await until("there is no leader", DEADLINE_MS, async () =>
      replica.leadership.current === null ? true : null,
    );
    const proposal = checkProposal({ kind: "sql", session: null, transaction: false, statements: insert(1) });
    const deadline = new Deadline(systemClock, DEADLINE_MS);
    const write = (): Promise<unknown> =>
      datastore.write(proposal, deadline).catch(({ code }: TrivetError) => code);
    const waiting = Array.from({ length: 4096 }, write);
    t.equal(await write(), "overloaded");
    stopReplica();
    t.strictSame([...new Set(await Promise.all(waiting))], ["no-leader"]);
  },
);
