import { once } from "node:events";
import { readFile, stat } from "node:fs/promises";
import { createServer } from "node:net";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import t from "tap";
import { DevProcess } from "../../harness/dev-process.ts";
import { runEtcdctl } from "../../harness/etcd/etcd-cluster.ts";
import { needPrograms } from "../../harness/programs.ts";
import { runTrivet } from "../../harness/run-trivet.ts";
import { DEADLINE_MS } from "../../harness/until.ts";

needPrograms("etcdctl");

/** Polls until the process is gone. The kernel only notifies the parent, which may be dead. */
async function untilGone(pid: number): Promise<void> {
  const end = performance.now() + DEADLINE_MS;
  while (isAlive(pid)) {
    if (performance.now() > end) throw new Error(`process ${pid} is still there`);
    await delay(20);
  }
}

function isAlive(pid: number): boolean {
  try {
    return process.kill(pid, 0);
  } catch {
    return false;
  }
}

t.test("trivet dev keeps a cluster running", async (t) => {
  const directory = t.testdir();
  const args = ["--nodes", "2", "--data", directory];
  const dev = new DevProcess(t, args);
  const pids: number[] = [];
  for (const name of ["node-1", "node-2"]) {
    pids.push(Number((await dev.line(new RegExp(`^${name} starting, process (\\d+), API http`)))[1]));
  }
  const [, api = ""] = await dev.line(
    /^all nodes agree on a leader; try: node .*trivet.mjs sql --api (\S+) "/,
  );

  await t.test("the command that it prints works", async (t) => {
    t.match(await runTrivet(["sql", "--api", api, "SELECT 1 AS one"]), { code: 0, stdout: /one/ });
    t.match(await runTrivet(["status", "--api", api]), { code: 0 });
  });

  await t.test("so does the etcdctl command", async (t) => {
    const [, line = ""] = await dev.line(/^or with etcdctl: etcdctl (.*)/);
    const [endpoints = "", ...args] = line.split(" ");
    await runEtcdctl([endpoints, "put", "/greeting", "hello"]);
    t.equal(await runEtcdctl([endpoints, ...args]), "/greeting");
  });

  await t.test("the nodes' logs say when each line was written", async (t) => {
    const lines = (await readFile(join(directory, "node-1.log"), "utf8")).trimEnd().split("\n");
    t.ok(lines.length > 1);
    t.strictSame(
      lines.filter((line) => !/^\d{4}-\d\d-\d\dT[\d:.]+Z (?:error|warn|info) /.test(line)),
      [],
    );
  });

  await t.test("their cluster key is private", async (t) => {
    const path = join(directory, "trivet-key");
    t.equal((await stat(path)).mode & 0o777, 0o600);
    t.match(await readFile(path, "utf8"), /^[0-9a-f]{64}\n$/);
  });

  await t.test("a second instance on the same data is refused, and harms nothing", async (t) => {
    t.match(await runTrivet(["dev", ...args]), { code: 1, stderr: /already running on port \d+/ });
    t.ok(pids.every(isAlive));
  });

  await t.test("a killed node is started again", async () => {
    process.kill(pids[1] ?? 0, "SIGKILL");
    await dev.line(/^node-2 down: killed by SIGKILL; restarting in 250 ms$/);
    pids[1] = Number((await dev.line(/^node-2 starting, process (\d+)/))[1]);
    await dev.line(/^node-2 (?:leader|follower|learner), term/);
  });

  await t.test("Ctrl-C ends everything", async (t) => {
    t.equal(await dev.end("SIGINT"), 0);
    t.notOk(pids.some(isAlive));
  });

  await t.test("a second start reuses the same ports, and reports any that it could not", async (t) => {
    const before = JSON.parse(await readFile(join(directory, "dev.json"), "utf8"));
    const taken = createServer().listen(before.nodes[0].mqtt, "127.0.0.1");
    await once(taken, "listening");
    t.teardown(() => taken.close());
    const again = new DevProcess(t, args);
    await again.line(
      new RegExp(`^node-1: port ${before.nodes[0].mqtt} is in use; using \\d+ for the broker$`),
    );
    const started = [
      await again.line(/^node-1 starting, process (\d+)/),
      await again.line(/^node-2 starting, process (\d+)/),
    ];
    await again.line(/^all nodes agree on a leader; /);
    const after = JSON.parse(await readFile(join(directory, "dev.json"), "utf8"));
    t.equal(after.nodes[0].http, before.nodes[0].http);
    t.same(after.nodes[1], before.nodes[1]);

    // The nodes also exit if it is killed without a chance to stop them.
    await again.end("SIGKILL");
    for (const [, pid] of started) await untilGone(Number(pid));
  });
});

t.test("trivet dev exits with the reason if a node cannot start", async (t) => {
  const directory = t.testdir({ "node-1": { raft: "a file where a directory must be" } });
  const { code, stdout, stderr } = await runTrivet(["dev", "--nodes", "1", "--data", directory]);
  t.equal(code, 1);
  t.match(stdout, /^1 node, data and logs in /);
  t.match(stderr, /^trivet: node-1 cannot start: exited with code \d+: trivet: /);
});
