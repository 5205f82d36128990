import { untilServed } from "../harness/clients/until-served.ts";
import { freePorts } from "../harness/free-ports.ts";
import { Mosquitto } from "../harness/mosquitto.ts";
import { TestCluster } from "../harness/test-cluster.ts";

/**
 * `npm run bench -- broker`: three agents without brokers of their own lose both Mosquittos, and then one returns. Measures the time until
 * each agent has acknowledged a write, and exits with 1 if a round misses the goal.
 */
const GOAL_MS = 1_000;

const brokers = await Promise.all((await freePorts(2)).map((port) => Mosquitto.start({ port, users: null })));
const peers = brokers.flatMap(({ url }) => ["--peer", url]);
const cluster = await TestCluster.start(3, peers, { hasBrokers: false });
try {
  await cluster.agents[0]?.execute(["CREATE TABLE pulse (beat INTEGER)"]);
  const timesMs: number[] = [];
  for (const broker of [...brokers, ...brokers]) timesMs.push(await measureReturn(broker));
  const figures = timesMs.map((ms) => ms.toFixed(0)).join(", ");
  console.log(
    `From a broker's return to a write through each node: ${figures} ms (goal: under ${GOAL_MS} ms)`,
  );
  if (Math.max(...timesMs) >= GOAL_MS) process.exitCode = 1;
} finally {
  await Promise.all([cluster, ...brokers].map((each) => each.end()));
}

async function measureReturn(broker: Mosquitto): Promise<number> {
  const { agents } = cluster;
  await Promise.all(brokers.map((each) => each.kill()));
  await Promise.all(
    agents.map((agent) =>
      agent.untilStatus(
        "no leader, no broker",
        ({ raft, links }) => raft.leader === null && !links.some(({ up }) => up),
      ),
    ),
  );
  await broker.start();
  const startMs = performance.now();
  const servedMs = await Promise.all(
    agents.map((agent) => untilServed(agent, "INSERT INTO pulse VALUES (1)")),
  );
  return Math.max(...servedMs) - startMs;
}
