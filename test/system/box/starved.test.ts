import { setTimeout as delay } from "node:timers/promises";
import { t } from "tap";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { until } from "../../harness/until.ts";

/** Each agent runs for a moment and then waits, as on a box where other programs take all of the CPU. */
const RUN_MS = 100;
const WAITS_MS = [3_100, 4_300, 4_900];
const WRITES = 10;

async function starve(agent: AgentProcess, waitMs: number, signal: AbortSignal): Promise<void> {
  while (!signal.aborted) {
    agent.signal("SIGSTOP");
    await delay(waitMs);
    agent.signal("SIGCONT");
    await delay(RUN_MS);
  }
}

t.test("a cluster that is starved of CPU keeps its links, and takes writes", async (t) => {
  const cluster = await TestCluster.start(3);
  const ending = new AbortController();
  t.teardown(() => {
    ending.abort();
    return cluster.end();
  });
  const { agents } = cluster;
  await agents[0]?.execute(["CREATE TABLE t (a)"]);
  for (const [nth, agent] of agents.entries()) void starve(agent, WAITS_MS[nth] ?? 0, ending.signal);
  const lostLinks = (): number =>
    agents.flatMap(({ lines }) => lines).filter((line) => /Lost the connection to a broker/.test(line))
      .length;
  await until("the short timeouts are missed", 60_000, async () => (lostLinks() > 0 ? true : null));

  let written = 0;
  const write = (agent: AgentProcess) =>
    until(`${WRITES} writes`, 400_000, async () => {
      const answer = await agent.execute(["INSERT INTO t VALUES (1)"], "?timeout=20s").catch(() => null);
      if (answer?.status === 200) written += 1;
      return written >= WRITES || ending.signal.aborted ? true : null;
    });
  await Promise.any(agents.map(write));
  t.ok(lostLinks() <= 2 * 6, `each of six links was lost twice at most: ${lostLinks()} in all`);
});

t.test("a starved node that has fallen behind the log gets a snapshot", async (t) => {
  const cluster = await TestCluster.start(3, ["--log-retain", "65536"]);
  const ending = new AbortController();
  t.teardown(() => {
    ending.abort();
    return cluster.end();
  });
  const leader = await cluster.untilLed();
  const behind = cluster.agents.find((agent) => agent !== leader) ?? leader;
  const { lastIndex } = (await behind.status()).raft;
  await behind.kill();
  await leader.execute(["CREATE TABLE t (a)"]);
  // A snapshot of only a few chunks could get through by luck.
  for (let row = 0; row < 30; row++)
    await leader.execute([["INSERT INTO t VALUES (?)", "x".repeat(100_000)]]);
  await leader.untilStatus("the log is compacted", ({ raft }) => raft.firstIndex > lastIndex + 1);

  for (const [nth, agent] of cluster.agents.entries()) void starve(agent, WAITS_MS[nth] ?? 0, ending.signal);
  behind.start();
  await until("the snapshot is installed", 500_000, async () => {
    const status = await behind.status().catch(() => null);
    return status !== null && status.raft.appliedIndex > lastIndex ? true : null;
  });
  t.pass("it has caught up");
});
