import { t } from "tap";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { checkKept, createKept, startWriters, stopWriters } from "../../harness/clients/kept-rows.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const RETAIN_BYTES = 64 * 1024;
/** Enough data that a snapshot takes many chunks, so the kills happen mid-transfer. Each row is larger than the log retains. */
const BALLAST_ROWS = 24;
const BALLAST_BYTES = 400_000;

t.test(
  "a member that was down for a long time gets a snapshot under load, even if nodes are killed meanwhile",
  async (t) => {
    const cluster = await TestCluster.start(3, ["--log-retain", String(RETAIN_BYTES)]);
    t.teardown(() => cluster.end());
    const [first] = cluster.agents;
    await createKept(cluster);
    await first?.execute(["CREATE TABLE ballast (id INTEGER PRIMARY KEY, body)"]);

    const leader = await cluster.untilLed();
    const away = cluster.agents.find((agent) => agent !== leader);
    if (away === undefined) throw new Error("a follower");
    const behind = (await away.status()).raft.lastIndex;
    await away.kill();
    for (let row = 0; row < BALLAST_ROWS; row++)
      await leader.execute([["INSERT INTO ballast VALUES (?, ?)", row, `${row} `.repeat(BALLAST_BYTES / 3)]]);
    const writers = startWriters(cluster.agents.filter((agent) => agent !== away));
    t.teardown(() => stopWriters(writers));
    await leader.untilStatus("the log starts after the others' last entry", ({ raft }) => {
      return raft.firstIndex > behind + 1;
    });

    // The receiver dies in the middle, twice.
    for (let kill = 0; kill < 2; kill++) {
      away.start();
      await untilReceiving(away);
      await away.kill();
    }
    // Then kill the sender, which is the leader.
    away.start();
    await untilReceiving(away);
    const source = await leaderAmong(cluster.agents.filter((agent) => agent !== away));
    await source.kill();
    // A majority can only commit once this node has the snapshot.
    await away.untilStatus("the snapshot is installed", ({ raft }) => {
      return raft.replicaFault === null && raft.snapshot === null && raft.appliedIndex > behind;
    });
    source.start();
    await cluster.untilLed();

    const bytes = await Promise.all(
      cluster.agents.map(async (agent) => (await agent.status()).raft.logBytes),
    );
    await stopWriters(writers);
    const statuses = await cluster.untilEqual();
    for (const { raft } of statuses) t.ok(raft.firstIndex > behind, `a log begins at ${raft.firstIndex}`);
    // The log may exceed its limit by one transaction until the next checkpoint frees space.
    t.ok(Math.max(...bytes) < 4 * RETAIN_BYTES, `the logs take ${bytes} bytes`);

    const contents = await Promise.all(cluster.agents.map(contentOf));
    t.equal(new Set(contents).size, 1, "the replicas are identical");
    await checkKept(t, cluster.agents, writers);
    const acknowledged = writers.reduce((sum, writer) => sum + writer.acknowledged.length, 0);
    t.ok(acknowledged > 20, `${acknowledged} rows were written meanwhile`);
    t.strictSame([...cluster.termsWithSeveralLeaders()], [], "no term had two leaders");
  },
);

/** Waits until the agent has received part of a snapshot. */
async function untilReceiving(agent: AgentProcess): Promise<void> {
  await agent.untilStatus("a snapshot is on its way", ({ raft: { snapshot } }) => {
    return snapshot !== null && snapshot.receivedBytes > 0 && snapshot.receivedBytes < snapshot.totalBytes;
  });
}

function leaderAmong(agents: readonly AgentProcess[]): Promise<AgentProcess> {
  return until("a leader", DEADLINE_MS, async () => {
    for (const agent of agents) {
      const status = await agent.status().catch(() => null);
      if (status?.raft.role === "leader") return agent;
    }
    return null;
  });
}

async function contentOf(agent: AgentProcess): Promise<string> {
  const ballast = await agent.rows("SELECT id, length(body), substr(body, 1, 16) FROM ballast ORDER BY id");
  const rows = await agent.rows("SELECT id, writer FROM kept ORDER BY id");
  return JSON.stringify([ballast, rows]);
}
