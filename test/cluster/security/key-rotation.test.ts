import { mkdtemp, readFile, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { t } from "tap";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { checkKept, createKept, startWriters, stopWriters } from "../../harness/clients/kept-rows.ts";
import { newKeyFile, operate, untilOneKey } from "../../harness/key-cluster.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

async function showKey({ directory }: AgentProcess): Promise<string> {
  return (await runTrivet(["key", "show", "--data", directory])).stdout.trim();
}

t.test("the cluster key is rotated under load", async (t) => {
  const keys = await mkdtemp(join(tmpdir(), "trivet-test-"));
  const key = await newKeyFile(keys);
  const cluster = await TestCluster.start(3, ["--cluster", "rotating", "--key", key]);
  t.teardown(async () => {
    await cluster.end();
    await rm(keys, { recursive: true });
  });
  const { agents } = cluster;
  const [first, second, third] = agents;
  if (!first || !second || !third) throw new Error("three agents");
  await createKept(cluster);
  let inUse = await untilOneKey(agents, 1);
  const isRecorded = ({ lines }: AgentProcess): boolean =>
    lines.some((line) => line.includes("stored the current key"));
  await until("the key is recorded", DEADLINE_MS, async () => agents.some(isRecorded) || null);

  await t.test("no write fails", async (t) => {
    const writers = startWriters(agents);
    for (let times = 0; times < 4; times++) {
      await operate(agents[times % agents.length] ?? first, "key", "rotate");
      inUse = await untilOneKey(agents, inUse + 1);
    }
    await stopWriters(writers);
    for (const { agent, failures, acknowledged } of writers) {
      t.strictSame([...failures], [], agent.name);
      t.ok(acknowledged.length > 20);
    }
    await cluster.untilEqual();
    await checkKept(t, agents, writers);
    t.equal(cluster.termsWithSeveralLeaders().size, 0);
  });

  await t.test("a node that was down catches up automatically", async () => {
    await third.kill();
    for (let times = 0; times < 2; times++) {
      await operate(first, "key", "rotate");
      const before = inUse;
      await first.untilStatus("the others have another key", (status) => {
        const { inUse: number, isChanging } = status.cluster.keys;
        return number > before && !isChanging;
      });
      inUse += 1;
    }
    third.start();
    await third.untilStatus("it has a leader", ({ raft }) => raft.leader !== null);
    inUse = await untilOneKey(agents, inUse);
  });

  await t.test("a hung node does not block the rotation, and catches up automatically", async () => {
    third.signal("SIGSTOP");
    await operate(first, "key", "rotate");
    inUse += 1;
    await until("the others have another key", DEADLINE_MS, async () => {
      const keys = await Promise.all(
        [first, second].map(async (agent) => (await agent.status()).cluster.keys),
      );
      return keys.every((each) => each.inUse === inUse && !each.isChanging) ? true : null;
    });
    third.signal("SIGCONT");
    inUse = await untilOneKey(agents, inUse);
  });

  for (const step of ["started a key rotation", "switched to the new key", "retired the old key"])
    await t.test(`the rotation completes if the leader dies when it has ${step}`, async () => {
      const leader = await cluster.untilLed();
      const said = (): number => leader.lines.filter((line) => line.includes(step)).length;
      const before = said();
      await operate(leader, "key", "rotate");
      await until(step, DEADLINE_MS, async () => (said() > before ? true : null));
      await leader.kill();
      leader.start();
      inUse = await untilOneKey(agents, inUse + 1);
    });

  await t.test("a changed key file takes effect", async (t) => {
    await Promise.all(agents.map((agent) => agent.stop()));
    await newKeyFile(keys);
    for (const agent of agents) agent.start();
    await cluster.untilLed();
    inUse = await untilOneKey(agents, inUse + 1);
    t.equal(await showKey(first), await readFile(key, "utf8"));
  });

  await t.test(
    "`trivet key show` prints the current key for a user who can read the node's data",
    async (t) => {
      const shown = new Set(await Promise.all(agents.map(showKey)));
      t.equal(shown.size, 1);
      t.match([...shown][0], /^[0-9a-f]{64}$/);
      t.match(await first.post("/cluster/key/rotate", ""), { status: 403, code: "not-operator" });
    },
  );
});
