import { execFile } from "node:child_process";
import { promisify } from "node:util";
import { t } from "tap";
import { DataDirectory } from "../../../agent/core/membership/data/data-directory.ts";
import { foundCluster } from "../../../agent/core/replica/consensus/log-startup.ts";
import { NodeStorage } from "../../../agent/core/startup/node-storage.ts";
import type { AgentStatus } from "../../../agent/core/status/agent-status.ts";
import { systemClock as clock } from "../../../agent/platform/clock.ts";
import { systemRandom } from "../../../agent/platform/random.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { assertDescribed } from "../../harness/openapi.ts";
import { plugIn } from "../../harness/plug-in.ts";
import { needPrograms } from "../../harness/programs.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

needPrograms("etcdctl");

const WAIT_MS = 2 * DEADLINE_MS;

const votersIn = ({ members }: AgentStatus): number => members.filter(({ role }) => role === "voter").length;

t.test(
  "two of three nodes are lost for good: the survivor recovers, and returning nodes join it",
  async (t) => {
    const endpoint = `127.0.0.1:${await freePorts(1)}`;
    const etcdctl = async (...args: readonly string[]) => {
      const flags = [`--endpoints=${endpoint}`, "--dial-timeout=60s", "--command-timeout=60s", "-w", "json"];
      return JSON.parse((await promisify(execFile)("etcdctl", [...flags, ...args])).stdout);
    };
    const agents = await plugIn(t, 3, { known: "all", ownArgs: { n3: ["--etcd", endpoint] } });
    const [first, second, third] = agents;
    if (!first || !second || !third) throw new Error("three agents");
    for (const agent of agents) agent.start();
    await until("three voters", WAIT_MS, async () => {
      const statuses = await Promise.all(agents.map((agent) => agent.status().catch(() => null)));
      return statuses.every((status) => status !== null && votersIn(status) === 3) ? true : null;
    });
    t.match(await first.execute(["CREATE TABLE t (x)", "INSERT INTO t VALUES (1)"]), { status: 200 });
    t.match(await third.administer("/cluster/recover"), { status: 409, code: "not-lost" });
    await t.test("the survivor has an etcd key", async (t) => {
      await etcdctl("put", "a", "1");
      t.match(await etcdctl("get", "a"), { header: { revision: 2 } });
    });

    await Promise.all([first.kill(), second.kill()]);
    // While it is still leader it accepts writes, which would reappear from its log after the recovery.
    await third.untilStatus("it has no quorum, and does not lead", ({ cluster, raft }) => {
      return cluster.failuresTolerated < 0 && raft.leader === null;
    });
    t.match(await third.execute(["INSERT INTO t VALUES (2)"], "?timeout=300ms"), { status: 503 });
    // A node that has just started cannot know yet whether the others are really gone.
    await third.kill();
    third.start();
    await third.untilStatus("it is there again", ({ cluster }) => cluster.voters === 3);
    t.match(await third.administer("/cluster/recover"), {
      code: "busy",
      error: /started less than/,
    });
    const headers = third.adminHeaders("GET", "/cluster/recover");
    const plan = await fetch(`${third.url}/cluster/recover`, { headers });
    assertDescribed("GET /cluster/recover", 200, "application/json", await plan.text());
    const recovered = await until("it continues alone", WAIT_MS, async () => {
      const { status, ...body } = await third.administer("/cluster/recover");
      return status === 200 ? body : null;
    });
    assertDescribed("POST /cluster/recover", 200, "application/json", JSON.stringify(recovered));
    t.match(await third.execute(["INSERT INTO t VALUES (3)"]), { status: 200 });
    await t.test("revisions that the lost nodes may have issued are not reused", async (t) => {
      t.match(await etcdctl("get", "a"), { header: { revision: 1_000_000_002 }, count: 1 });
      await t.rejects(etcdctl("get", "a", "--rev=3"), /has been compacted/);
    });

    // According to its log, this node is still a voter of the old cluster.
    second.start();
    await second.untilStatus(
      "it has the new data",
      ({ raft }) => raft.leader?.name === "n3" && raft.appliedIndex > 0,
    );
    t.strictSame((await second.query("SELECT x FROM t ORDER BY x", "linearizable")).results?.[0]?.values, [
      [1],
      [3],
    ]);
    t.ok(second.lines.some((line) => /Quarantined this node's old data/.test(line)));
    first.start();
    await until("three voters again", WAIT_MS, async () => {
      const statuses = await Promise.all(agents.map((agent) => agent.status().catch(() => null)));
      const clusters = new Set(statuses.map((status) => status?.cluster.id));
      return clusters.size === 1 && statuses.every((status) => status !== null && votersIn(status) === 3)
        ? true
        : null;
    });
  },
);

// SQLite commits once a minute, so after a power cut a young cluster has only its log.
t.test("a survivor with a complete log and empty databases can recover", async (t) => {
  const [survivor] = await plugIn(t, 1);
  if (!survivor) throw new Error("one agent");
  const data = await DataDirectory.open(survivor.directory, systemRandom, clock);
  const storage = new NodeStorage({ data, clock, logger: { log: () => undefined } });
  const lost = ["a", "b"].map((digit) => `${digit.repeat(32)}.${digit.repeat(8)}`);
  await foundCluster((await storage.open()).log, [data.memberId, ...lost]);
  await data.joinCluster("c".repeat(32), true);
  await storage.close();
  await data.close();

  survivor.start();
  const { raft } = await survivor.untilStatus("it takes part", ({ cluster }) => cluster.voters === 3);
  t.match(raft, { lastIndex: 1, appliedIndex: 0 });
  t.match(await survivor.administer("/cluster/recover"), { code: "busy", error: /started less than/ });
});
