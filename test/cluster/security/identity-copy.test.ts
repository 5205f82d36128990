import { copyFile, cp, mkdir } from "node:fs/promises";
import { join } from "node:path";
import { t } from "tap";
import { openIdentity } from "../../../agent/core/membership/data/identity.ts";
import { NodeDirectory } from "../../../agent/platform/files/node-directory.ts";
import { AgentProcess } from "../../harness/agent-process.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { plugIn } from "../../harness/plug-in.ts";
import { ownProblems, problemsIn } from "../../harness/problems.ts";
import { TestCluster } from "../../harness/test-cluster.ts";

/** Creates an agent that has only the identity key of `node`, and connects to the other nodes. */
async function copyOf(cluster: TestCluster, node: AgentProcess, name: string): Promise<AgentProcess> {
  const directory = join(cluster.directory, name);
  await mkdir(directory);
  await copyFile(join(node.directory, "identity.key"), join(directory, "identity.key"));
  const [http = 0, mqtt = 0] = await freePorts(2);
  const statuses = await Promise.all(cluster.agents.map((agent) => agent.status()));
  const peers = statuses.flatMap((status) => ["--peer", status.node.broker ?? ""]);
  return new AgentProcess({ name, directory, http, mqtt, args: ["--bootstrap-expect", "3", ...peers] });
}

t.test("an agent with a copy of a node's key does not cut that node off", async (t) => {
  const cluster = await TestCluster.start(3);
  t.teardown(() => cluster.end());
  const leader = await cluster.untilLed();
  const node = cluster.agents.find((agent) => agent !== leader);
  if (node === undefined) throw new Error("there is no follower");
  const membersBefore = (await leader.status()).members.map(({ memberId }) => memberId);
  await node.execute(["CREATE TABLE t (x)"]);

  const copy = await copyOf(cluster, node, "copy");
  t.teardown(() => (copy.isRunning ? copy.kill() : null));
  copy.start();
  const duplicateWarning =
    /Another agent has this node's identity key: \S+ at mqtts:\S+\. Stop the duplicate/;
  for (const agent of [node, copy]) {
    const { problems } = await agent.untilStatus("it reports a duplicate identity", (status) =>
      ownProblems(status).some((problem) => duplicateWarning.test(problem)),
    );
    t.match(problemsIn(problems), duplicateWarning);
  }
  await leader.untilStatus("the node is still reachable", ({ cluster }) => cluster.votersReachable === 3);
  t.equal((await node.execute(["INSERT INTO t VALUES (1)"])).status, 200, "a write through it succeeds");

  await copy.stop();
  for (const agent of cluster.agents)
    await agent.untilStatus("it reports no problems", ({ cluster }) =>
      cluster.health.startsWith("HA: yes, 3 of 3"),
    );
  t.strictSame(ownProblems(await node.status()), []);
  t.equal((await node.execute(["INSERT INTO t VALUES (2)"])).status, 200);
  const membersAfter = (await leader.status()).members.map(({ memberId }) => memberId);
  t.strictSame(membersAfter, membersBefore, "the clone has not replaced any member");
});

t.test("an old clone of a whole disk does not evict the original box", async (t) => {
  const cluster = await TestCluster.start(3);
  t.teardown(() => cluster.end());
  const node = await cluster.untilLed();
  await node.execute(["CREATE TABLE t (x)"]);
  await node.kill();
  const directory = join(cluster.directory, "copy");
  // The lock is a socket.
  await cp(node.directory, directory, { recursive: true, filter: (path) => !path.endsWith("/lock") });
  node.start();
  const leader = await cluster.untilLed();
  for (let x = 0; x < 20; x++) await leader.execute([["INSERT INTO t VALUES (?)", x]]);
  const membersBefore = (await leader.status()).members.map(({ memberId }) => memberId);

  const [http = 0, mqtt = 0] = await freePorts(2);
  const peers = await Promise.all(
    cluster.agents.map(async (agent) => (await agent.status()).node.broker ?? ""),
  );
  const args = peers.flatMap((peer) => ["--peer", peer]);
  const copy = new AgentProcess({ name: "copy", directory, http, mqtt, args });
  t.teardown(() => (copy.isRunning ? copy.kill() : null));
  copy.start();
  for (const agent of [node, copy])
    await agent.untilStatus("it reports a duplicate identity", (status) => ownProblems(status).length > 0);
  const endMs = performance.now() + 10_000;
  while (performance.now() < endMs)
    t.equal((await node.execute(["INSERT INTO t VALUES (0)"])).status, 200, "a write through it succeeds");
  const membersAfter = (await leader.status()).members.map(({ memberId }) => memberId);
  t.strictSame(membersAfter, membersBefore, "the clone has not replaced any member");
});

t.test("new nodes do not wait for two nodes that share the lowest ID", async (t) => {
  const agents = await plugIn(t, 4);
  const ids = new Map<AgentProcess, string>();
  for (const agent of agents.slice(1)) {
    await mkdir(agent.directory, { recursive: true });
    ids.set(agent, (await openIdentity(await NodeDirectory.open(agent.directory))).nodeId);
  }
  const [lowest, ...others] = [...ids.keys()].sort((one, other) =>
    (ids.get(one) ?? "") < (ids.get(other) ?? "") ? -1 : 1,
  );
  const [copy] = agents;
  if (lowest === undefined || copy === undefined) throw new Error("four agents");
  await mkdir(copy.directory, { recursive: true });
  await copyFile(join(lowest.directory, "identity.key"), join(copy.directory, "identity.key"));
  for (const agent of agents) agent.start();
  const clusters = await Promise.all(
    others.map((agent) => agent.untilStatus("it has a leader", ({ raft }) => raft.leader !== null)),
  );
  t.equal(new Set(clusters.map(({ cluster }) => cluster.id)).size, 1);
});
