import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { type Test, t } from "tap";
import { AgentProcess } from "../../harness/agent-process.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { problemsIn } from "../../harness/problems.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

/** Starts two agents that each found a cluster. `meet` restarts the second one so that it sees the first. */
async function twoClusters(t: Test) {
  const directory = await mkdtemp(join(tmpdir(), "trivet-test-"));
  const [http = 0, mqtt = 0, otherHttp = 0, otherMqtt = 0] = await freePorts(4);
  const first = new AgentProcess({ name: "n1", directory: join(directory, "n1"), http, mqtt, args: [] });
  const other = { name: "n2", directory: join(directory, "n2"), http: otherHttp, mqtt: otherMqtt };
  let second = new AgentProcess({ ...other, args: [] });
  t.teardown(async () => {
    await Promise.all([first, second].filter((agent) => agent.isRunning).map((agent) => agent.kill()));
    await rm(directory, { recursive: true });
  });
  for (const agent of [first, second]) {
    agent.start();
    await agent.untilStatus("it leads alone", ({ raft }) => raft.role === "leader");
  }
  const meet = async (): Promise<AgentProcess> => {
    await second.stop();
    second = new AgentProcess({ ...other, args: ["--peer", `mqtts://127.0.0.1:${mqtt}`] });
    second.start();
    return second;
  };
  return { first, second, meet };
}

const clusterOf = async (agent: AgentProcess): Promise<string | null | undefined> =>
  (await agent.status().catch(() => null))?.cluster.id;

t.test("clusters with the same name merge when they meet, if one of them is empty", async (t) => {
  const { first, meet } = await twoClusters(t);
  t.match(await first.execute(["CREATE TABLE t (x)", "INSERT INTO t VALUES (1)"]), { status: 200 });
  const before = await clusterOf(first);
  // Clients must not be able to write the object that dissolves a cluster.
  const forged = await fetch(`${first.url}/objects/cluster/-/dissolved`, {
    method: "PUT",
    body: '{"index":9}',
  });
  t.equal(forged.status, 403);
  const second = await meet();
  await second.untilStatus("it has the data of the first", ({ raft }) => raft.leader?.name === "n1");
  t.equal(await clusterOf(second), before, "the cluster with data survives");
  t.strictSame((await second.query("SELECT x FROM t", "linearizable")).results?.[0]?.values, [[1]]);
});

t.test("if both are empty, one survives", async (t) => {
  const { first, meet } = await twoClusters(t);
  const second = await meet();
  await until("both are in one cluster, and follow one leader", DEADLINE_MS, async () => {
    const statuses = await Promise.all([first, second].map((agent) => agent.status().catch(() => null)));
    const clusters = new Set(statuses.map((status) => status?.cluster.id ?? ""));
    const leaders = new Set(statuses.map((status) => status?.raft.leader?.nodeId ?? ""));
    return clusters.size === 1 && leaders.size === 1 && !clusters.has("") && !leaders.has("") ? true : null;
  });
});

t.test("if both have data, they do not merge, and both report it", async (t) => {
  const { first, second: before, meet } = await twoClusters(t);
  for (const agent of [first, before]) t.match(await agent.execute(["CREATE TABLE t (x)"]), { status: 200 });
  const ids = [await clusterOf(first), await clusterOf(before)];
  const second = await meet();
  // A node that has just restarted sees the other cluster before it serves its own.
  await second.untilStatus("it leads again", ({ raft }) => raft.role === "leader");
  await Promise.all(
    [first, second].map((agent) =>
      agent.untilStatus("it reports the other cluster", ({ problems }) =>
        /is in another cluster with the same name/.test(problemsIn(problems)),
      ),
    ),
  );
  for (const { url } of [first, second])
    t.match(await runTrivet(["status", "--check", "--api", url]), {
      code: 3,
      stdout: /#there-are-two-clusters$/m,
    });
  await until("it logs the other cluster", DEADLINE_MS, async () =>
    first.lines.some((line) => /Another cluster has the same name/.test(line)) ? true : null,
  );
  t.strictSame([await clusterOf(first), await clusterOf(second)], ids);
  t.match(await second.execute(["INSERT INTO t VALUES (1)"]), { status: 200 });
});

t.test("all nodes of an empty cluster move to the other cluster", async (t) => {
  const directory = await mkdtemp(join(tmpdir(), "trivet-test-"));
  const ports = await freePorts(6);
  const agentOf = (nth: number, peer?: number): AgentProcess => {
    const name = `n${nth}`;
    const http = ports[2 * nth] ?? 0;
    const mqtt = ports[2 * nth + 1] ?? 0;
    const args = peer === undefined ? [] : ["--peer", `mqtts://127.0.0.1:${ports[2 * peer + 1]}`];
    return new AgentProcess({ name, directory: join(directory, name), http, mqtt, args });
  };
  const first = agentOf(0);
  const second = agentOf(1, 0);
  let other = agentOf(2);
  t.teardown(async () => {
    const agents = [first, second, other];
    await Promise.all(agents.filter((agent) => agent.isRunning).map((agent) => agent.kill()));
    await rm(directory, { recursive: true });
  });
  for (const agent of [first, other]) {
    agent.start();
    await agent.untilStatus("it leads alone", ({ raft }) => raft.role === "leader");
  }
  t.match(await other.execute(["CREATE TABLE t (x)"]), { status: 200 });
  second.start();
  await second.untilStatus(
    "it has a replica",
    ({ raft }) => raft.leader?.name === "n0" && raft.appliedIndex > 0,
  );
  await other.stop();
  other = agentOf(2, 0);
  other.start();
  await until("all are in the cluster with data", DEADLINE_MS, async () => {
    const statuses = await Promise.all(
      [first, second, other].map((agent) => agent.status().catch(() => null)),
    );
    return statuses.every((status) => status?.raft.leader?.name === "n2") ? true : null;
  });
  t.match(await second.execute(["INSERT INTO t VALUES (1)"]), { status: 200 });
});
