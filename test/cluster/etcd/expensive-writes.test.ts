import { type Test, t } from "tap";
import { TXN_REQUEST, type TxnRequest } from "../../../agent/core/store/data/kv-messages.ts";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { below, repeat } from "../../harness/etcd/etcd-client.ts";
import { LONG_ELECTION_TIMEOUT, startEtcdCluster } from "../../harness/etcd/etcd-cluster.ts";
import { parameter } from "../../harness/parameter.ts";

const KEYS = parameter("KEYS", 12_800);
const PUTS_PER_TXN = 128;
const FLOOD = parameter("FLOOD", 36);
/**
 * A sale waits for one expensive write at the leader. More can end meanwhile: the response to the previous one may be on its way, and the
 * follower may first have to open a session, which is a write too. On a busy machine, the way to the leader takes as long as one more.
 */
const OVERTAKEN_MAX = 4;

t.test("however many expensive writes one client sends, another's write waits for one", async (t) => {
  const { cluster, agents, connect } = await startEtcdCluster(t, LONG_ELECTION_TIMEOUT);
  const leader = await cluster.untilLed();
  const follower = agents.find((agent) => agent !== leader) ?? leader;
  const clients = new Map(agents.map((agent) => [agent, connect(t, agent)]));
  const till = connect(t, follower);
  const txn = (agent: AgentProcess, request: object) =>
    clients.get(agent)?.call("KV/Txn", TXN_REQUEST.encode(request as TxnRequest)) ?? Promise.reject();
  await repeat(KEYS / PUTS_PER_TXN, 4, (nth) => {
    const keys = Array.from({ length: PUTS_PER_TXN }, (_, at) => Buffer.from(`many/${nth}/${at}`));
    return txn(leader, { success: keys.map((key) => ({ put: { key } })) });
  });
  await leader.execute([
    "CREATE TABLE sales (item)",
    "CREATE TABLE stock (item PRIMARY KEY, count)",
    "INSERT INTO stock VALUES ('tea', 100), ('rice', 100)",
  ]);

  const execute = async (sql: string): Promise<void> =>
    void t.match(await follower.execute([sql]), { status: 200, results: [{ rows_affected: 1 }] });
  const sales = {
    "an insert": () => execute("INSERT INTO sales VALUES ('tea')"),
    "an update": () => execute("UPDATE stock SET count = count - 1 WHERE item = 'tea'"),
    "a put": () => till.put("sale"),
  };

  /** Sends `FLOOD` writes, spread over all nodes, and counts how many of them run during each sale. `send` rejects if its write did not run. */
  const flood = async (t: Test, send: (agent: AgentProcess, nth: number) => Promise<unknown>) => {
    let ended = 0;
    // On a slow machine, some writes time out in the queue.
    const errors = new Set<string>();
    const writes = Array.from({ length: FLOOD }, (_, nth) =>
      send(agents[nth % agents.length] ?? leader, nth).then(
        () => ended++,
        (error) => errors.add(String(error)),
      ),
    );
    await Promise.race(writes);
    for (const [name, sell] of Object.entries(sales)) {
      const before = ended;
      await sell();
      t.ok(ended - before <= OVERTAKEN_MAX, `${name} waited for ${ended - before} of them`);
    }
    t.ok(ended < FLOOD, "the flood lasted for all sales");
    await Promise.all(writes);
    t.ok(ended > 0, "the writes are valid", { errors });
  };

  await t.test("etcd transactions that each compare many keys", (t) =>
    flood(t, (agent) => txn(agent, { compare: [{ ...below("many"), target: 0, result: 1, version: 0 }] })),
  );

  const compute = async (agent: AgentProcess, nth: number, name: string): Promise<void> => {
    const numbers = `WITH RECURSIVE ${name}(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM ${name} WHERE i < ${40 * KEYS + nth})`;
    const sql = `UPDATE stock SET count = (${numbers} SELECT count(*) FROM ${name}) WHERE item = 'rice'`;
    const answer = await agent.execute([sql]);
    // On a busy machine, the statement runs for over a second, and the leader cancels it. It has had its turn all the same.
    const hasRun = answer.results?.[0]?.rows_affected === 1 || answer.code === "too-expensive";
    if (!hasRun) throw new Error(JSON.stringify(answer));
  };
  await t.test("SQL that computes for long, on the same table as the sales", (t) =>
    flood(t, (agent, nth) => compute(agent, nth, "numbers")),
  );

  await t.test("such SQL in which every statement is different", async (t) => {
    // These floods can be told only from statements that have run at their normal speed. On a busy machine, one run may be slow.
    for (let round = 0; round < 5; round++) for (const sell of Object.values(sales)) await sell();
    await flood(t, (agent, nth) => compute(agent, nth, `numbers${nth}`));
  });
});
