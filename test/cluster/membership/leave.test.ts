import { readdir, rm } from "node:fs/promises";
import { basename, join } from "node:path";
import { t } from "tap";
import type { AgentStatus } from "../../../agent/core/status/agent-status.ts";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { areSettled } from "../../harness/are-settled.ts";
import { operate, untilOneKey } from "../../harness/key-cluster.ts";
import { plugIn } from "../../harness/plug-in.ts";
import { problemsIn } from "../../harness/problems.ts";
import { SiteBroker } from "../../harness/site-broker.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const WAIT_MS = 2 * DEADLINE_MS;

/** Resolves with the status of `agent` once the cluster consists of exactly `members`, each with a replica or fetching one. */
function untilMembers(agent: AgentProcess, members: readonly AgentProcess[]): Promise<AgentStatus> {
  const wanted = members.map(({ name }) => name).sort();
  return until(`${agent.name} sees ${wanted}`, WAIT_MS, async () => {
    const status = await agent.status().catch(() => null);
    const names = status?.members.map(({ name }) => name).sort() ?? [];
    const isWhole = status?.raft.leader != null && areSettled(status.members);
    return isWhole && names.join() === wanted.join() ? status : null;
  });
}

t.test("boxes can leave or be removed from the cluster, and rejoin as new members", async (t) => {
  const agents = await plugIn(t, 3);
  const [first, second, third] = agents;
  if (!first || !second || !third) throw new Error("three agents");
  first.start();
  await first.untilStatus("it leads alone", ({ raft }) => raft.role === "leader");
  t.match(
    await first.administer("/cluster/leave"),
    { status: 409, code: "last-node" },
    "the node with the only replica cannot leave",
  );
  second.start();
  third.start();
  const { members } = await untilMembers(first, agents);
  const before = members.find(({ name }) => name === "n3")?.memberId;
  t.match(await first.execute(["CREATE TABLE t (x)", "INSERT INTO t VALUES (1)"]), { status: 200 });

  await until("n1 knows who is there", WAIT_MS, async () =>
    (await first.administer("/cluster/remove?node=n4")).code === "busy" ? null : true,
  );
  t.match(await first.administer("/cluster/remove?node=n3"), { status: 409, code: "node-alive" });
  t.match(await first.administer("/cluster/remove?node=n4"), { status: 404, code: "unknown-node" });
  await third.kill();
  await until("n3 is seen to be gone", WAIT_MS, async () => {
    const answer = await first.administer("/cluster/remove?node=n3");
    return answer.status === 200 ? true : null;
  });
  for (const agent of [first, second]) await untilMembers(agent, [first, second]);
  third.start();
  await third.untilStatus("it knows that it is banned", ({ problems }) =>
    /was removed from its cluster/.test(problemsIn(problems)),
  );
  t.equal((await first.status()).members.length, 2);
  await third.kill();
  await rm(third.directory, { recursive: true });
  third.start();
  const back = await untilMembers(second, agents);
  t.not(back.members.find(({ name }) => name === "n3")?.memberId, before, "it came back as a new member");

  // The leader can leave too, and so can a node without a vote.
  t.match(await first.administer("/cluster/leave"), { status: 200, left: true });
  t.equal(await first.exited(), 0);
  t.match(await second.execute(["INSERT INTO t VALUES (2)"]), { status: 200 });
  await untilMembers(second, [second, third]);
  const files = (await readdir(first.directory, { recursive: true, withFileTypes: true })).filter((entry) =>
    entry.isFile(),
  );
  const kept = files
    .filter(({ parentPath }) => basename(parentPath) !== "measure")
    .map(({ name }) => name.replace(/^app\.db.*/, "app.db"));
  t.strictSame(new Set(kept), new Set(["left", "app.db"]), "it has erased all but the user's tables");
  first.start();
  t.equal(await first.exited(), 78, "it does not rejoin with its key file");
  t.match(first.lines.at(-1), /has left its cluster.*delete .*left/);
  await rm(join(first.directory, "left"));
  first.start();
  await untilMembers(second, agents);
  t.equal(await untilOneKey(agents, 1), 1, "the key has never changed");
  await first.untilStatus("it has its replica", ({ raft }) => raft.leader !== null && raft.appliedIndex > 0);
  t.strictSame((await first.query("SELECT x FROM t ORDER BY x", "linearizable")).results?.[0]?.values, [
    [1],
    [2],
  ]);
});

t.test("the last box that may vote does not leave", async (t) => {
  const [first] = await plugIn(t, 1);
  if (first === undefined) throw new Error("an agent");
  first.start();
  const { node } = await first.untilStatus("it leads alone", ({ raft }) => raft.role === "leader");
  const [other] = await plugIn(t, 1, { args: ["--voter", "never", "--peer", node.broker ?? ""] });
  if (other === undefined) throw new Error("another agent");
  other.start();
  await untilMembers(first, [first, other]);
  const refused = await first.administer("/cluster/leave");
  t.match(refused, { status: 409, code: "last-node", error: /: n1 is configured never to vote\. / });
  t.match(
    await other.administer("/cluster/leave"),
    { status: 200, left: true },
    "a node without a vote can leave",
  );
});

t.test("a box that only another box can reach is not removed", async (t) => {
  const common = await SiteBroker.open();
  const left = await SiteBroker.open();
  const right = await SiteBroker.open();
  const routes = [[left], [left, right], [right]];
  const flagsOf = (_: string, nth: number) =>
    [common, ...(routes[nth] ?? [])].flatMap(({ url }) => ["--peer", url]);
  t.teardown(() => Promise.all([common.close(), left.close(), right.close()]));
  const cluster = await TestCluster.start(3, flagsOf, { hasBrokers: false });
  t.teardown(() => cluster.end());
  const [first, second, third] = cluster.agents;
  if (!first || !second || !third) throw new Error("three agents");
  await untilMembers(first, cluster.agents);
  await until("n2 leads", WAIT_MS, async () =>
    (await second.administer("/cluster/lead")).status === 200 ? true : null,
  );
  await common.close();
  await first.untilStatus(
    "it cannot reach n3, and has run long enough to remove it",
    ({ node, members }) => node.uptimeMs > 10_000 && members.some(({ reachable }) => !reachable),
  );
  await t.rejects(operate(first, "node", "remove", "n3"), /only be cut off: n2 is in contact with its agent/);
  t.match(await operate(first, "node", "remove", "n3", "--force"), /^Removed n3/);
  // These are the signs on which a removed box stops its pods, and on which the site reports its volumes.
  const { node } = await third.untilStatus("it knows", ({ problems }) =>
    problems.some(({ id }) => id === "a-node-was-removed"),
  );
  await second.untilStatus("it hears the removed box", ({ problems }) =>
    problemsIn(problems).includes(`Ignoring messages from ${node.id.slice(0, 8)}`),
  );
});
