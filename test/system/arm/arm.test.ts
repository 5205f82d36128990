import { execFile } from "node:child_process";
import { symlink } from "node:fs/promises";
import { join } from "node:path";
import { promisify } from "node:util";
import { type Test, t } from "tap";
import { AgentProcess } from "../../harness/agent-process.ts";
import { findNode } from "../../harness/archives.ts";
import { checkKept, createKept, startWriters, stopWriters } from "../../harness/clients/kept-rows.ts";
import { freePorts } from "../../harness/free-ports.ts";
import { newKeyFile } from "../../harness/key-cluster.ts";
import { needPrograms } from "../../harness/programs.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { until } from "../../harness/until.ts";

needPrograms("qemu-aarch64-static", "mmdebstrap");

/** Tests the agent on an emulated ARM CPU, with npm's Node and Debian 13's libraries. An emulated agent is about 20 times slower. */
const DEADLINE_MS = 300_000;
/** Too large for a double. */
const LARGE = "9007199254740993";

/** Starts `size` agents, each with two ports, that know each other's brokers. */
async function startBoxes(t: Test, size: number): Promise<TestCluster> {
  const directory = t.testdir();
  // Nothing is run while these packages are unpacked, so this works for any architecture.
  const root = join(directory, "debian");
  const unpack = [
    "--variant=extract",
    "--mode=chrootless",
    "--include=libatomic1,libstdc++6",
    "--architectures=arm64",
  ];
  await promisify(execFile)("mmdebstrap", [...unpack, "trixie", root]);
  await symlink("usr/lib", join(root, "lib"));

  const key = await newKeyFile(directory);
  const ports = await freePorts(2 * size);
  const brokers = ports.slice(size);
  const agents = brokers.map(
    (mqtt, nth) =>
      new AgentProcess({
        name: `n${nth + 1}`,
        directory: join(directory, `n${nth + 1}`),
        http: ports[nth] ?? 0,
        mqtt,
        node: ["qemu-aarch64-static", "-L", root, findNode("arm64").path],
        args: [
          "--key",
          key,
          "--bootstrap-expect",
          String(size),
          "--election-timeout-ms",
          "5000",
          "--election-timeout-max-ms",
          "30000",
          "--request-timeout-ms",
          "25000",
          ...brokers
            .filter((port) => port !== mqtt)
            .flatMap((port) => ["--peer", `mqtts://127.0.0.1:${port}`]),
        ],
        deadlineMs: DEADLINE_MS,
      }),
  );
  const cluster = await TestCluster.startAll(directory, agents);
  t.teardown(() => cluster.end());
  return cluster;
}

t.test("one agent on arm64 serves", async (t) => {
  const { agents } = await startBoxes(t, 1);
  const [agent] = agents;
  await agent?.execute(["CREATE TABLE sale (id INTEGER PRIMARY KEY)", `INSERT INTO sale VALUES (${LARGE})`]);
  t.strictSame(await agent?.rows("SELECT CAST(id AS TEXT) FROM sale"), [[LARGE]]);
  t.equal(await agent?.stop(), 0);
});

t.test("three agents on arm64 elect a leader, write, and lose nothing to kill -9", async (t) => {
  const cluster = await startBoxes(t, 3);
  await createKept(cluster);
  const leader = await cluster.untilLed();
  const writers = startWriters(cluster.agents);
  t.teardown(() => stopWriters(writers));
  const untilAllWrite = (sinceMs: number, agents: readonly AgentProcess[]): Promise<true> =>
    until("a write through each", DEADLINE_MS, async () => {
      const asked = writers.filter(({ agent }) => agents.includes(agent));
      return asked.every((writer) => writer.firstSentAfter(sinceMs) !== null) ? true : null;
    });
  await untilAllWrite(0, cluster.agents);
  const killedMs = performance.now();
  await leader.kill();
  const survivors = cluster.agents.filter((agent) => agent !== leader);
  await untilAllWrite(killedMs, survivors);
  t.comment(`${Math.round(performance.now() - killedMs)} ms from the kill to a write through both survivors`);
  leader.start();
  await cluster.untilLed();
  await stopWriters(writers);
  await cluster.untilEqual();
  await checkKept(t, cluster.agents, writers);
  t.strictSame([...cluster.termsWithSeveralLeaders()], [], "no term had two leaders");
});
