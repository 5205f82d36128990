import { type Test, t } from "tap";
import { TXN_REQUEST, type TxnRequest } from "../../../agent/core/store/data/kv-messages.ts";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { below, repeat } from "../../harness/etcd/etcd-client.ts";
import { LONG_ELECTION_TIMEOUT, startEtcdCluster } from "../../harness/etcd/etcd-cluster.ts";
import { parameter } from "../../harness/parameter.ts";

const KEYS = parameter("KEYS", 12_800);
const PUTS_PER_TXN = 128;
const FLOOD = parameter("FLOOD", 30);
/** A sale waits for one expensive write. The response to the one before may still be on its way, and so may be counted too. */
const OVERTAKEN_MAX = 2;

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

  /** Sends `FLOOD` writes, spread over all nodes, and counts how many of them end during each sale. */
  const flood = async (t: Test, send: (agent: AgentProcess, nth: number) => Promise<unknown>) => {
    let ended = 0;
    const writes = Array.from({ length: FLOOD }, async (_, nth) => {
      await send(agents[nth % agents.length] ?? leader, nth);
      ended += 1;
    });
    // On a slow machine, the last writes time out.
    const over = Promise.allSettled(writes);
    await Promise.any(writes);
    for (const [name, sell] of Object.entries(sales)) {
      const before = ended;
      await sell();
      t.ok(ended - before <= OVERTAKEN_MAX, `${name} waited for ${ended - before} of them`);
    }
    t.ok(ended < FLOOD, "the flood lasted for all sales");
    await over;
  };

  await t.test("etcd transactions that each compare many keys", (t) =>
    flood(t, (agent) => txn(agent, { compare: [{ ...below("many"), target: 0, result: 1, version: 0 }] })),
  );

  await t.test("SQL that computes for long, on the same table as the sales", (t) =>
    flood(t, async (agent, nth) => {
      const numbers = `WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ${40 * KEYS + nth})`;
      const sql = `UPDATE stock SET count = (${numbers} SELECT count(*) FROM n) WHERE item = 'rice'`;
      await agent.execute([sql]);
    }),
  );
});
