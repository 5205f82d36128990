import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { t } from "tap";
import { AgentProcess } from "../../harness/agent-process.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { parameter } from "../../harness/parameter.ts";
import { SiteBroker } from "../../harness/site-broker.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";
import { type DatagramFaults, MqttProxy } from "./mqtt-proxy.ts";

const WAIT_MS = 2 * DEADLINE_MS;
/** Each datagram passes the proxy twice, so a fifth of them are lost, and a round trip takes 300 ms. */
const FAR_AWAY: DatagramFaults = { loss: 0.106, doubling: 0.05, delay: 0, passMs: 75 };
/** The joining node is killed one step later each time, so that every stage of joining is hit. */
const KILLS = parameter("KILLS", 3);
const KILL_STEP_MS = 3_500 / KILLS;

/** The names of the cluster's node records, as this agent has them. */
async function nodesAt(agent: AgentProcess): Promise<readonly string[]> {
  const response = await fetch(`${agent.url}/objects/node?level=none`, {
    signal: AbortSignal.timeout(DEADLINE_MS),
  });
  const { objects = [] } = (await response.json()) as {
    readonly objects?: readonly { readonly name: string }[];
  };
  return objects.map(({ name }) => name);
}

t.test("nodes join over a slow and lossy link, even if they are killed at every step", async (t) => {
  const broker = await SiteBroker.open();
  t.teardown(() => broker.close());
  const proxy = await MqttProxy.open({ brokerPort: broker.port, seed: 1 });
  t.teardown(() => proxy.close());
  proxy.setFaults(FAR_AWAY);
  const directory = await mkdtemp(join(tmpdir(), "trivet-test-"));
  const agents = (await freePorts(3)).map((http, nth) => {
    const name = `n${nth + 1}`;
    return new AgentProcess({
      name,
      directory: join(directory, name),
      http,
      mqtt: null,
      args: ["--peer", proxy.url],
    });
  });
  t.teardown(async () => {
    await Promise.all(agents.filter((agent) => agent.isRunning).map((agent) => agent.kill()));
    await rm(directory, { recursive: true });
  });
  const [first, second, third] = agents;
  if (!first || !second || !third) throw new Error("three agents");
  first.start();
  await first.untilStatus("it leads alone", ({ raft }) => raft.role === "leader");
  t.match(await first.execute(["CREATE TABLE t (x)"]), { status: 200 });
  for (let kill = 1; kill <= KILLS; kill++) {
    second.start();
    await second.untilStatus("it runs", () => true);
    await delay(kill * KILL_STEP_MS);
    await second.kill();
  }
  second.start();
  third.start();
  const members = await until("three reachable members", WAIT_MS, async () => {
    const statuses = await Promise.all(agents.map((agent) => agent.status().catch(() => null)));
    const leader = statuses.find((status) => status?.raft.role === "leader");
    // Each kill after n2 has joined doubles its probation, so an early join keeps it a standby for longer than the test runs.
    const isOnProbation = /n2 must stay online for another \d+ min/.test(
      leader?.cluster.placement.join() ?? "",
    );
    const isWhole = leader?.members.every(
      ({ role, reachable }) => reachable && (role === "voter" || isOnProbation),
    );
    return isWhole && leader?.members.length === 3 ? leader.members : null;
  });
  const nodes = members.map(({ nodeId }) => nodeId).sort();
  t.equal(new Set(nodes).size, 3, "one member per node");
  t.strictSame(await nodesAt(first), nodes, "and no others are known");
  // Retry until there is a response, as a client would.
  const session = await until("a session", WAIT_MS, async () => {
    const opened = await second.post("/db/session", "");
    return opened.session ?? null;
  });
  await until("a write is acknowledged", WAIT_MS, async () => {
    const written = await second.execute(["INSERT INTO t VALUES (1)"], `?session=${session}&sequence=1`);
    return written.status === 200 || null;
  });
  t.strictSame(await first.rows("SELECT x FROM t"), [[1]], "it was written once");
  t.comment(`datagrams: ${JSON.stringify(proxy.counts)}`);
});
