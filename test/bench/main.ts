import { spawnSync } from "node:child_process";
import { join } from "node:path";
import { AS_SERVICE } from "../harness/as-service.ts";
import { projectPath } from "../harness/project.ts";
import { exitWithUsage, runOrExit } from "../run/command-line.ts";

/** `npm run bench`. Exits with the code of the benchmark's script, and with 2 if the name is wrong. */

interface Benchmark {
  readonly about: string;
  /** A script in this folder. It gets the caller's flags. */
  readonly script: string;
  readonly env?: Readonly<Record<string, string>>;
}

const BENCHMARKS: Readonly<Record<string, Benchmark>> = {
  stores: {
    about: "writes, reads and failover, against etcd, dqlite or another build",
    script: "stores.ts",
    env: AS_SERVICE,
  },
  conditions: {
    about: "an idle, a cold and a crowded cluster, against etcd",
    script: "conditions.ts",
    env: AS_SERVICE,
  },
  sql: {
    about:
      "transactions against dqlite; a long query and each kind of write, optionally beside another build",
    script: "sql-writes.ts",
    env: AS_SERVICE,
  },
  drivers: {
    about: "sales through libSQL's driver and Drizzle, against dqlite, optionally on slow cards",
    script: "drivers.ts",
    env: AS_SERVICE,
  },
  bulk: {
    about: "the CPU time of an import, a large result and a dump, against sqlite3",
    script: "bulk.ts",
    env: AS_SERVICE,
  },
  wide: {
    about: "each feature through each interface, beside a peer or a floor, worst first",
    script: "wide/main.ts",
    env: AS_SERVICE,
  },
  capture: { about: "what capturing a table adds to a write", script: "capture.ts", env: AS_SERVICE },
  mqtt: { about: "1,000 MQTT devices, against Mosquitto", script: "mqtt.ts", env: AS_SERVICE },
  collector: { about: "10,000 sites that send data to head office", script: "collector.ts" },
  etcd: { about: "the etcd API against etcd", script: "etcd-api.ts", env: AS_SERVICE },
  kubernetes: {
    about: "the cost of three idle boxes with Kubernetes, optionally against etcd",
    script: "kubernetes.ts",
  },
  pods: { about: "how fast Kubernetes creates objects and starts pods, against etcd", script: "pods.ts" },
  "pod-network": { about: "what WireGuard costs between two pods", script: "pod-network.ts" },
  "power-on": {
    about: "the time from power-on to the first sale and the first ready pod",
    script: "power-on.ts",
  },
  images: { about: "the time until an image is on three boxes, against curl and ctr", script: "images.ts" },
  failover: {
    about: "the time until pods are ready elsewhere after a power cut",
    script: "power-cuts.ts",
  },
  leader: {
    about: "writes while the leader is killed, frozen or ill",
    script: "leader-loss.ts",
    env: AS_SERVICE,
  },
  broker: {
    about: "the time until writes resume when a site's broker returns",
    script: "broker-return.ts",
  },
  goals: { about: "the time goals of the scenarios in the tests", script: "goals.ts" },
  memory: { about: "memory, when idle and after load", script: "memory.ts" },
  idle: { about: "CPU, wake-ups and traffic of three idle agents", script: "idle.ts" },
  tables: { about: "what a price list costs a site: bytes, time, and the slowest sale", script: "tables.ts" },
  backups: {
    about: "what backups of a 500 MB database cost: bytes, memory, and the slowest sale",
    script: "backups.ts",
    env: AS_SERVICE,
  },
  deploy: { about: "the bytes and the time that a release of an app takes at a site", script: "deploy.ts" },
  volumes: {
    about: "the bytes, the pause and the memory that backups of a PostgreSQL volume take",
    script: "volumes.ts",
  },
  monitoring: {
    about: "what kept logs cost the card, and what metrics cost the box and the uplink",
    script: "monitoring.ts",
  },
  drill: { about: "a fleet with three faults, which a newcomer must find from the desk", script: "drill.ts" },
  fleet: { about: "10,000 sites and their broker", script: "fleet.ts" },
  tunnel: { about: "the latency and the throughput of remote access", script: "tunnel.ts" },
  encryption: { about: "the cost of encryption", script: "encryption.ts" },
  check: { about: "the cost of checking one SQL statement", script: "check-statement.ts" },
  planner: { about: "the cost of one placement plan", script: "planner.ts" },
  soak: {
    about: "a shop's workload; fails if memory, files or the log grow",
    script: "soak.ts",
    env: AS_SERVICE,
  },
};

const USAGE = `Usage: npm run bench -- [NAME] [FLAG...]

The default benchmark is "stores". docs/benchmarks.md lists the flags.`;

const args = process.argv.slice(2);
const [name = "stores", ...flags] =
  args[0]?.startsWith("-") && args[0] !== "--help" ? ["stores", ...args] : args;
const { script, env } = BENCHMARKS[name] ?? exitWithUsage(USAGE, BENCHMARKS);
runOrExit("npm run --silent build -- --quiet");
const { status } = spawnSync(process.execPath, [join(import.meta.dirname, script), ...flags], {
  cwd: projectPath(),
  env: { ...process.env, ...env },
  stdio: "inherit",
});
process.exit(status ?? 1);
