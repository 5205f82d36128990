import { spawnSync } from "node:child_process";
import { join } from "node:path";
import { projectPath } from "../harness/project.ts";
import { exitWithUsage, runOrExit } from "../run/command-line.ts";

/** `npm run bench`. Exits with the code of the first script that fails, and with 2 if the name is wrong. */

interface Benchmark {
  readonly about: string;
  /** Scripts in this folder, each with its arguments. They run in order, and the last one also gets the caller's flags. */
  readonly scripts: readonly string[];
  readonly env?: Readonly<Record<string, string>>;
}

/** The memory settings of `systemd/trivet.service`. */
const AS_SERVICE = { MALLOC_ARENA_MAX: "1", NODE_OPTIONS: "--max-semi-space-size=4" };

const BENCHMARKS: Readonly<Record<string, Benchmark>> = {
  speed: {
    about: "the etcd API, SQL, objects, leader failover and idle CPU, against etcd",
    scripts: ["etcd-api.js --minutes 0", "bench.js"],
    env: AS_SERVICE,
  },
  sql: {
    about: "each kind of SQL write, optionally beside another build",
    scripts: ["sql-writes.js"],
    env: AS_SERVICE,
  },
  capture: { about: "what capturing a table adds to a write", scripts: ["capture.js"], env: AS_SERVICE },
  mqtt: { about: "1,000 MQTT devices, against Mosquitto", scripts: ["mqtt.js"], env: AS_SERVICE },
  collector: { about: "10,000 sites that send data to head office", scripts: ["collector.js"] },
  etcd: { about: "the etcd API against etcd", scripts: ["etcd-api.js"], env: AS_SERVICE },
  kubernetes: { about: "the cost of three idle boxes with Kubernetes", scripts: ["kubernetes.js"] },
  failover: {
    about: "the time until pods are ready elsewhere after a power cut",
    scripts: ["power-cuts.js"],
  },
  leader: {
    about: "the time until writes resume when the leader is killed or frozen",
    scripts: ["leader-loss.js"],
    env: AS_SERVICE,
  },
  broker: {
    about: "the time until writes resume when a site's broker returns",
    scripts: ["broker-return.js"],
  },
  goals: { about: "the time goals of the scenarios in the tests", scripts: ["goals.js"] },
  memory: { about: "memory, when idle and after load", scripts: ["memory.js"] },
  idle: { about: "CPU, wake-ups and traffic of three idle agents", scripts: ["idle.js"] },
  fleet: { about: "10,000 sites and their broker", scripts: ["fleet.js"] },
  tunnel: { about: "the latency and the throughput of remote access", scripts: ["tunnel.js"] },
  encryption: { about: "the cost of encryption", scripts: ["encryption.js"] },
  check: { about: "the cost of checking one SQL statement", scripts: ["check-statement.js"] },
  planner: { about: "the cost of one placement plan", scripts: ["planner.js"] },
  soak: {
    about: "a shop's workload; fails if memory, files or the log grow",
    scripts: ["soak.js"],
    env: AS_SERVICE,
  },
};

const USAGE = `Usage: npm run bench -- [NAME] [FLAG...]

The default benchmark is "speed". docs/develop.md lists the flags.`;

const args = process.argv.slice(2);
const [name = "speed", ...flags] =
  args[0]?.startsWith("-") && args[0] !== "--help" ? ["speed", ...args] : args;
const { scripts, env } = BENCHMARKS[name] ?? exitWithUsage(USAGE, BENCHMARKS);
runOrExit("npm run --silent build -- --quiet");
for (const line of scripts) {
  const [script = "", ...own] = line.split(" ");
  const command = [join(import.meta.dirname, script), ...own, ...(line === scripts.at(-1) ? flags : [])];
  const { status } = spawnSync(process.execPath, command, {
    cwd: projectPath(),
    env: { ...process.env, ...env },
    stdio: "inherit",
  });
  if (status !== 0) process.exit(status ?? 1);
}
