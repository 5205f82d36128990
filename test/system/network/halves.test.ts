import { writeFile } from "node:fs/promises";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { type Test, t } from "tap";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { startVirtualCluster } from "./virtual-cluster.ts";
import { bothWays } from "./virtual-network.ts";

/** Over time, brokers are retried less often, and those of nodes outside the cluster are dropped. */
const LONG_OUTAGE_MS = 150_000;
/** Enough for two connection attempts and an election. */
const MEETING_MS = 25_000;

/** Five voters were all seeded with only the first one, which then dies for good. The other four are partitioned into two pairs. */
const HALVES = [
  [1, 2],
  [3, 4],
] as const;
const cuts = HALVES[0].flatMap((one) => HALVES[1].flatMap((other) => bothWays(one, other)));

async function openHalves(test: Test) {
  const { network, cluster } = await startVirtualCluster(test, 5, [], { knows: (_, other) => other === 0 });
  const [first, ...others] = cluster.agents;
  if (first === undefined) throw new Error("five agents");
  test.match(await first.execute(["CREATE TABLE t (x)"]), { status: 200 });
  await cluster.untilEqual();
  const heal = async (): Promise<void> => {
    await network.setFaults({});
    const healedMs = performance.now();
    await cluster.untilLed();
    const tookMs = performance.now() - healedMs;
    test.ok(tookMs < MEETING_MS, `a leader after ${tookMs.toFixed(0)} ms`);
    for (const agent of others)
      test.match(await agent.execute(["INSERT INTO t VALUES (1)"]), { status: 200 });
  };
  return { network, first, others, heal };
}

const untilHalved = (agents: readonly AgentProcess[]) =>
  Promise.all(
    agents.map((agent) =>
      agent.untilStatus("it sees one other", ({ cluster }) => cluster.votersReachable === 2),
    ),
  );

t.test("two halves that start during a partition find each other when it heals", async (t) => {
  const { network, first, others, heal } = await openHalves(t);
  // Write `peers.json` here, because an agent may take five minutes to do so.
  const statuses = await Promise.all(others.map((agent) => agent.status()));
  const known = Object.fromEntries(statuses.map(({ node }) => [node.id, node.broker]));
  await Promise.all([first, ...others].map((agent) => agent.kill()));
  await Promise.all(
    others.map(({ directory }) => writeFile(join(directory, "peers.json"), JSON.stringify(known))),
  );
  await network.setFaults({ cuts });
  for (const agent of others) agent.start();
  await untilHalved(others);
  await heal();
});

t.test("two halves find each other after an outage of minutes", async (t) => {
  const { network, first, others, heal } = await openHalves(t);
  await network.setFaults({ cuts });
  await first.kill();
  await untilHalved(others);
  await delay(LONG_OUTAGE_MS);
  await heal();
});
