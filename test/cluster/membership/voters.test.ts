import { rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { type Test, t } from "tap";
import { DEFAULT_PLACEMENT_POLICY } from "../../../agent/core/placement/plan/plan-types.ts";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { BUNDLE } from "../../harness/bundle.ts";
import { newKeyFile, operate } from "../../harness/key-cluster.ts";
import { type PlugInOptions, plugIn } from "../../harness/plug-in.ts";
import { problemsIn } from "../../harness/problems.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const WAIT_MS = 2 * DEADLINE_MS;
const { graceMs } = DEFAULT_PLACEMENT_POLICY;
const key = await newKeyFile(t.testdir());

/** Starts the first of four boxes, and resolves with all of them once it has a cluster with a table. */
async function openSite(t: Test, options: PlugInOptions = {}) {
  const [a, b, c, d] = await plugIn(t, 4, { ...options, known: "all", args: ["--key", key] });
  if (!a || !b || !c || !d) throw new Error("four agents");
  a.start();
  await untilWritten(a);
  return [a, b, c, d] as const;
}

function untilWritten(agent: AgentProcess): Promise<true> {
  return until(`${agent.name} accepts a write`, agent.deadlineMs, async () => {
    const statements = ["CREATE TABLE IF NOT EXISTS sale (cents)", "INSERT INTO sale VALUES (250)"];
    const response = await agent.execute(statements, "?timeout=2s").catch(() => null);
    return response?.status === 200 || null;
  });
}

function untilHealth(agent: AgentProcess, health: RegExp): Promise<true> {
  return until(`${agent.name} says ${health}`, WAIT_MS, async () => {
    const status = await agent.status().catch(() => null);
    return health.test(status?.cluster.health ?? "") || null;
  });
}

const check = (agent: AgentProcess) => runTrivet(["status", "--check", "--api", agent.url]);

t.test("a site keeps three voters until a person decides otherwise", async (t) => {
  const [a, b, c, d] = await openSite(t);
  b.start();
  c.start();
  for (const agent of [a, b, c]) await untilHealth(agent, /^HA: yes, .* failure$/);

  const { lastIndex } = (await c.status()).raft;
  await c.kill();
  // The planner's own tests show, in simulated time, that it keeps three voters however long one is away.
  await untilHealth(b, /^degraded/);
  t.match(await check(b), { code: 3, stdout: /^degraded: 2 of 3 voters/ });
  // Two boxes that fail at the same moment would rightly raise a doubt about the writes of the one that stays dead.
  await until("the site has recorded that it works without n3", WAIT_MS, async () => {
    const headers = b.adminHeaders("GET", "/objects/cluster");
    const { objects } = await (await fetch(`${b.url}/objects/cluster`, { headers })).json();
    return objects.some(({ name, revision }) => name === "absences" && revision > lastIndex) || null;
  });
  const [leader, survivor] = (await a.status()).raft.role === "leader" ? [a, b] : [b, a];
  await leader.kill();
  c.start();
  await t.resolves(untilWritten(c), "the box that was away makes a quorum with the survivor");

  d.start();
  await t.resolves(
    untilHealth(survivor, /^degraded: 3 of 3 voters, tolerates 1 more failure$/),
    "a new box takes the dead one's place",
  );
  t.match(
    await check(survivor),
    { code: 3, stdout: `${leader.name} is unreachable` },
    "which is a problem until it is removed",
  );
  t.notMatch(await operate(survivor, "node", "remove", leader.name), /Warning/);
  await untilHealth(survivor, /^HA: yes, .* failure$/);
  t.match(await operate(d, "node", "leave"), /^Warning: .* continues with one voter/m);
  await untilHealth(survivor, /^HA: no, 1 of 1 voter, .* failure$/);
  t.strictSame(
    (await survivor.status()).members.map(({ role }) => role),
    ["voter", "learner"],
  );
});

t.test("a standby that starts slowly keeps its replica", async (t) => {
  const program = ["--import", join(import.meta.dirname, "slow-start.ts"), BUNDLE, "agent"];
  const [voter, standby] = await openSite(t, { program });
  standby.start();
  const before = await standby.untilStatus("it has a replica", ({ raft }) => raft.appliedIndex > 0);
  await voter.untilStatus("it has a standby", ({ members }) => members.length === 2);

  await standby.kill();
  await writeFile(`${standby.directory}-slow`, "");
  standby.start();
  await standby.untilStatus("it is connected", ({ links }) => links.some(({ up, nodeId }) => up && nodeId));
  await delay(2 * graceMs);
  t.equal((await standby.status()).raft.role, "waiting", "it is still opening its storage");
  await rm(`${standby.directory}-slow`);
  const after = await standby.untilStatus(
    "it follows the leader",
    ({ raft }) => raft.role === "learner" && raft.leader !== null,
  );
  t.equal(after.node.memberId, before.node.memberId);
});

t.test("status --check fails for three boxes that tolerate no failure", async (t) => {
  const [a, b, c] = await openSite(t, { ownArgs: { n3: ["--voter", "never"] } });
  b.start();
  await a.untilStatus("it has a standby", ({ members }) => members[1]?.reachable === true);
  await untilHealth(a, /^HA: no/);
  c.start();
  for (const agent of [a, b, c]) {
    await agent.untilStatus("it counts three nodes", ({ problems }) =>
      /has 3 nodes/.test(problemsIn(problems)),
    );
    t.match(await check(agent), { code: 3, stdout: /^degraded: 1 of 1 voter/ });
  }
});
