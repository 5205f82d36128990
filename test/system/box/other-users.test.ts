import { once } from "node:events";
import { chmod, chown, mkdir, mkdtemp, rename, rm, writeFile } from "node:fs/promises";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { t } from "tap";
import { HERE } from "../../harness/agent-place.ts";
import { AgentProcess } from "../../harness/agent-process.ts";
import { needRoot } from "../../harness/programs.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { TestCluster } from "../../harness/test-cluster.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

needRoot();

const NOBODY = 65_534;
const ANY_PORTS = ["--http", "127.0.0.1:0", "--mqtt", "127.0.0.1:0"];

t.test("a data directory of another user", async (t) => {
  const shared = await mkdtemp(join(tmpdir(), "trivet-test-"));
  t.teardown(() => rm(shared, { recursive: true, force: true }));
  await chmod(shared, 0o755);
  const foreign = join(shared, "foreign");
  await mkdir(foreign, { mode: 0o700 });
  const options = { uid: NOBODY };
  const answer = await runTrivet(["agent", "--data", foreign, ...ANY_PORTS], options);
  t.match(answer, { code: 78, stderr: /Cannot use the data directory .* \(EACCES\)/ });

  // Recreate what an agent run by root leaves after a kill: a stale socket and its files.
  const killed = createServer().listen(join(foreign, "left"));
  await once(killed, "listening");
  await rename(join(foreign, "left"), join(foreign, "lock"));
  killed.close();
  await writeFile(join(foreign, "keys.json"), "{}", { mode: 0o600 });
  await chown(foreign, options.uid, options.uid);
  const reserved = ["--http", "127.0.0.1:0", "--mqtt", "127.0.0.1:1"];
  const start = () => runTrivet(["agent", "--data", foreign, ...reserved], options);
  const remedy = `belongs to root.*\`chown -R ${options.uid}:\\d+ ${foreign}\``;
  t.match(await start(), { code: 78, stderr: new RegExp(`foreign/lock ${remedy}`) });
  await rm(join(foreign, "lock"));
  t.match(await start(), { code: 78, stderr: new RegExp(`foreign/keys.json ${remedy}`) });
  await rm(join(foreign, "keys.json"));
  t.match(await start(), { stderr: /--mqtt/ }, "then it gets as far as starting its broker");
});

t.test("a running agent", async (t) => {
  const shared = await mkdtemp(join(tmpdir(), "trivet-test-"));
  t.teardown(() => rm(shared, { recursive: true }));
  await chmod(shared, 0o755);
  const socket = join(shared, "api.sock");
  const cluster = await TestCluster.start(1, ["--socket", socket]);
  t.teardown(() => cluster.end());
  const agent = await cluster.untilLed();

  await t.test("closes its socket to other users", async (t) => {
    const command = ["status", "--api", `unix:${socket}`];
    t.match(await runTrivet(command), { code: 0, stdout: /leader/ });
    t.match(await runTrivet(command, { uid: NOBODY }), { code: 1, stderr: /EACCES/ });
  });

  await t.test("holds its lock in another network namespace, too", async (t) => {
    const place = { ...HERE, enter: ["unshare", "--net", ...HERE.enter] };
    const other = new AgentProcess({
      name: "n1",
      directory: agent.directory,
      http: 0,
      mqtt: null,
      args: [],
      place,
    });
    other.start();
    t.teardown(() => other.kill());
    t.equal(await other.exited(), 78);
    t.match(other.lines.join("\n"), /is in use by another agent/);
    await agent.stop();
    other.start();
    t.ok(
      await until(
        "the lock is free there, too",
        DEADLINE_MS,
        async () => other.lines.find((line) => line.includes("Serving.")) ?? null,
      ),
    );
  });
});
