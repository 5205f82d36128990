import { randomUUID } from "node:crypto";
import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { t } from "tap";
import { AgentProcess } from "../../harness/agent-process.ts";
import { withoutMulticast } from "../../harness/bus/loopback-multicast.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const VOTE_DEADLINE_MS = 2 * DEADLINE_MS;

t.test("agents without configured peers", { skip: await withoutMulticast() }, async (t) => {
  const directory = await mkdtemp(join(tmpdir(), "trivet-test-"));
  /** The name is unique because other clusters may be running on this machine. */
  const cluster = `discovery-${randomUUID()}`;
  const onFreePorts = async (): Promise<readonly AgentProcess[]> => {
    const ports = await freePorts(6);
    return ["n1", "n2", "n3"].map((name, nth) => {
      const [http = 0, mqtt = 0] = ports.slice(2 * nth);
      const args = ["--cluster", cluster, "--discovery", "mdns"];
      return new AgentProcess({ name, directory: join(directory, name), http, mqtt, args });
    });
  };
  let agents = await onFreePorts();
  t.teardown(async () => {
    await Promise.all(agents.filter((agent) => agent.isRunning).map((agent) => agent.kill()));
    await rm(directory, { recursive: true, force: true });
  });

  await t.test("become one cluster of three voters", async (t) => {
    const [first, ...others] = agents;
    if (first === undefined) throw new Error("three agents");
    first.start();
    await first.untilStatus("it leads alone", ({ raft }) => raft.role === "leader");
    t.match(await first.execute(["CREATE TABLE t (x)", "INSERT INTO t VALUES (1)"]), { status: 200 });
    for (const agent of others) agent.start();
    await until("three voters", VOTE_DEADLINE_MS, async () => {
      const statuses = await Promise.all(agents.map((agent) => agent.status().catch(() => null)));
      const areVoters = statuses.map(
        (status) => status?.members.filter(({ role }) => role === "voter").length,
      );
      return areVoters.every((count) => count === 3) ? true : null;
    });
  });

  await t.test("find each other again after all their ports change at once", async (t) => {
    await Promise.all(agents.map((agent) => agent.kill()));
    agents = await onFreePorts();
    const again = await TestCluster.startAll(directory, agents);
    const leader = await again.untilLed();
    t.match(await leader.execute(["INSERT INTO t VALUES (2)"]), { status: 200 });
    t.strictSame((await leader.query("SELECT x FROM t ORDER BY x", "linearizable")).results?.[0]?.values, [
      [1],
      [2],
    ]);
  });
});
