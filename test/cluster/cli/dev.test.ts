import { type ChildProcess, spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { chmod, readFile, stat, writeFile } from "node:fs/promises";
import { createServer } from "node:net";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout as delay } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import t, { type Test } from "tap";
import { freePorts } from "../../harness/free-ports.ts";
import { missingPrograms } from "../../harness/programs.ts";
import { until } from "../../harness/until.ts";
import { runEtcdctl } from "../etcd/etcd-cluster.ts";
import { runTrivet } from "./run-trivet.ts";

const MAIN = fileURLToPath(new URL("../../../agent/main.js", import.meta.url));
const DEADLINE_MS = 30_000;

/** `trivet dev` without a terminal, read line by line. */
class DevProcess {
  readonly child: ChildProcess;
  readonly #lines: string[] = [];
  readonly #stderr: string[] = [];
  #wake: () => void = () => undefined;

  /** `enter` is a command prefix to run it under. */
  constructor(t: Test, args: readonly string[], enter: readonly string[] = [], env = process.env) {
    const [program = "", ...rest] = [...enter, process.execPath, MAIN, "dev", ...args];
    this.child = spawn(program, rest, { stdio: ["ignore", "pipe", "pipe"], env });
    const { stdout, stderr } = this.child;
    if (stdout === null || stderr === null) throw new Error("pipes were asked for");
    createInterface({ input: stdout }).on("line", (line) => {
      this.#lines.push(line);
      this.#wake();
    });
    createInterface({ input: stderr }).on("line", (line) => this.#stderr.push(line));
    this.child.once("close", () => this.#wake());
    t.teardown(async () => {
      if (this.child.exitCode === null && this.child.signalCode === null) await this.end("SIGKILL");
    });
  }

  /** Removes lines up to the first that matches, and resolves with what it captured. */
  async line(pattern: RegExp): Promise<RegExpExecArray> {
    const deadline = AbortSignal.timeout(DEADLINE_MS);
    deadline.addEventListener("abort", () => this.#wake());
    for (;;) {
      for (let line = this.#lines.shift(); line !== undefined; line = this.#lines.shift()) {
        const match = pattern.exec(line);
        if (match) return match;
      }
      if (this.child.exitCode !== null || this.child.signalCode !== null || deadline.aborted) {
        throw new Error(`no line ${pattern}; stderr: ${this.#stderr.join("\n")}`);
      }
      await new Promise<void>((resolve) => {
        this.#wake = resolve;
      });
    }
  }

  async end(signal: NodeJS.Signals): Promise<number | null> {
    this.child.kill(signal);
    await once(this.child, "close");
    return this.child.exitCode;
  }
}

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

t.test("trivet dev keeps a cluster running", { timeout: 120_000 }, async (t) => {
  const directory = t.testdir();
  const args = ["--nodes", "2", "--data", directory];
  const dev = new DevProcess(t, args);
  const pids: number[] = [];
  for (const name of ["node-1", "node-2"]) {
    pids.push(Number((await dev.line(new RegExp(`^${name} starting, process (\\d+), API http`)))[1]));
  }
  const [, api = ""] = await dev.line(/^all nodes agree on a leader; try: node .*main.js sql --api (\S+) "/);

  await t.test("the command that it prints works", async (t) => {
    t.match(await runTrivet(["sql", "--api", api, "SELECT 1 AS one"]), { code: 0, stdout: /one/ });
    t.match(await runTrivet(["status", "--api", api]), { code: 0 });
  });

  await t.test(
    "so does the etcdctl command",
    { skip: (await missingPrograms(["etcdctl"])).length > 0 && "no etcdctl" },
    async (t) => {
      const [, line = ""] = await dev.line(/^or with etcdctl: etcdctl (.*)/);
      const [endpoints = "", ...args] = line.split(" ");
      await runEtcdctl([endpoints, "put", "/greeting", "hello"]);
      t.equal(await runEtcdctl([endpoints, ...args]), "/greeting");
    },
  );

  await t.test("the nodes' logs say when each line was written", async (t) => {
    const lines = (await readFile(join(directory, "node-1.log"), "utf8")).trimEnd().split("\n");
    t.ok(lines.length > 1);
    t.strictSame(
      lines.filter((line) => !/^\d{4}-\d\d-\d\dT[\d:.]+Z (?:error|warn|info) /.test(line)),
      [],
    );
  });

  await t.test("their cluster key is private", async (t) => {
    const path = join(directory, "cluster.key");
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

t.test("trivet dev exits with the reason if a node cannot start", { timeout: 60_000 }, async (t) => {
  const directory = t.testdir({ "node-1": { raft: "a file where a directory must be" } });
  const { code, stdout, stderr } = await runTrivet(["dev", "--nodes", "1", "--data", directory]);
  t.equal(code, 1);
  t.match(stdout, /^1 node, data and logs in /);
  t.match(stderr, /^trivet: node-1 cannot start: exited with code \d+: trivet: /);
});

/** Runs a program without /proc and /sys, except for /proc/self/stat, from which Node on Linux reads its memory usage. */
const WITHOUT_PROC = [
  ...["unshare", "--mount", "sh", "-ec"],
  `stat=$(cat /proc/self/stat)
  mount -t tmpfs none /sys; mount -t tmpfs none /proc
  mkdir /proc/self; echo "$stat" > /proc/self/stat
  exec "$@"`,
  "sh",
];
const AS_MACOS = "--import=data:text/javascript,Object.defineProperty(process,'platform',{value:'darwin'})";
/**
 * A stand-in for the macOS program that returns the hardware model. The first caller gets a response, and the others hang for longer
 * than an agent waits.
 */
const IOREG = `#!/bin/sh
mkdir "$0.asked" 2> /dev/null || exec sleep 12
echo '"manufacturer" = <"Apple Inc.">'
echo '"model" = <"Mac15,3">'
`;
const mayMount = process.getuid?.() === 0 && spawnSync("unshare", ["--mount", "true"]).status === 0;

t.test(
  "trivet dev without Linux",
  { skip: mayMount ? false : "only root may cover /proc", timeout: 120_000 },
  async (t) => {
    const directory = t.testdir({ ioreg: IOREG });
    await chmod(join(directory, "ioreg"), 0o700);
    const ports = await freePorts(12);
    const names = ["node-1", "node-2", "node-3"];
    const nodes = names.map((name, nth) => ({
      name,
      http: ports[nth],
      mqtt: ports[nth + 3],
      etcd: ports[nth + 6],
      devices: ports[nth + 9],
    }));
    await writeFile(join(directory, "dev.json"), JSON.stringify({ nodes }));
    const env = {
      ...process.env,
      NODE_OPTIONS: AS_MACOS,
      PATH: `${directory}:${process.env["PATH"]}`,
      // Without /proc, the loader cannot find the libraries of a Node that keeps them beside itself, as conda-forge's does.
      LD_LIBRARY_PATH: join(process.execPath, "../../lib"),
    };
    const dev = new DevProcess(t, ["--data", directory], WITHOUT_PROC, env);
    const [, pid] = await dev.line(/^node-1 starting, process (\d+)/);
    await dev.line(/^all nodes agree on a leader/);
    const api = `http://127.0.0.1:${ports[0]}`;
    const trivet = (...args: readonly string[]) =>
      runTrivet([...args, "--api", api], { env: { NODE_OPTIONS: AS_MACOS } });

    t.match(await trivet("status", "--wait", "ha"), { code: 0, stdout: /^HA: yes, 3 of 3 voters/ });
    t.match(await trivet("sql", "CREATE TABLE sale (item)"), { code: 0 });
    t.match(await trivet("sql", "INSERT INTO sale VALUES ('tea')"), { code: 0 });
    t.match(await trivet("sql", "SELECT item FROM sale"), { code: 0, stdout: /tea/ });
    t.match(await trivet("backup", join(directory, "shop.db")), { code: 0 });
    t.match(await readFile(join(directory, "shop.db"), "latin1"), /^SQLite format 3\0/);
    const metrics = await (await fetch(`${api}/metrics`)).text();
    t.match(metrics, /^trivet_disk_free_bytes [1-9]/m);
    t.notMatch(metrics, /NaN|undefined|null/);

    await t.test(
      "each node is scored, and one that cannot get its hardware model logs that once",
      async (t) => {
        const logs = await until("two nodes have timed out", DEADLINE_MS, async () => {
          const found = await Promise.all(
            names.map((name) => readFile(join(directory, `${name}.log`), "utf8")),
          );
          const counts = found.map((log) => log.split("Could not detect the hardware model").length - 1);
          return counts.toSorted().join() === "0,1,1" ? found : null;
        });
        t.notMatch(logs.join(""), / error /);
        const list = JSON.parse((await trivet("nodes", "--json")).stdout) as readonly {
          machine: string | null;
        }[];
        const machine = "Apple Inc., Mac15,3, MacBook Pro (14-inch, M3, Nov 2023)";
        t.strictSame(list.map((node) => node.machine).toSorted(), [machine, null, null]);
        t.match(list, Array(3).fill({ score: Number }));
        t.match(await trivet("score"), { code: 0, stdout: /, eligible to vote\n(.*\n)* {2}free space +\d/ });
      },
    );

    await t.test("a killed node gets past its stale lock", async (t) => {
      process.kill(Number(pid), "SIGKILL");
      await dev.line(/^node-1 down: killed by SIGKILL/);
      await dev.line(/^node-1 (?:leader|follower)/);
      t.match(await trivet("sql", "SELECT item FROM sale"), { code: 0, stdout: /tea/ });
    });
    t.equal(await dev.end("SIGINT"), 0);

    const long = join(directory, "d".repeat(120));
    const refused = await runTrivet(["agent", "--data", long], { env: { NODE_OPTIONS: AS_MACOS } });
    t.match(refused, { code: 78, stderr: /is too long\. Choose a shorter one/ });
  },
);
