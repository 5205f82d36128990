import { readdirSync, readFileSync } from "node:fs";
import { mkdtemp } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { parseArgs } from "node:util";
import { AgentProcess } from "../harness/agent-process.ts";
import { BUNDLE } from "../harness/bundle.ts";
import { newKeyFile } from "../harness/key-cluster.ts";
import { TestCluster } from "../harness/test-cluster.ts";
import { HostClient } from "../system/network/host-client.ts";
import { VirtualNetwork } from "../system/network/virtual-network.ts";

/**
 * `npm run bench -- idle`: the cost of three (or `--boxes`) idle agents with a cluster key. Each agent has its own network namespace, so
 * the kernel counts its IP traffic, including TLS, headers and acknowledgements.
 *
 * Each `--beside` starts one more cluster in the same run. It names a bundle, and may add flags for its agents:
 *
 *     npm run bench -- idle --beside ../before/dist/trivet.mjs --beside "dist/trivet.mjs --idle-heartbeat-ms 30000"
 */
const { values } = parseArgs({
  options: {
    beside: { type: "string", multiple: true, default: [] },
    // An agent measures its box more often in its first half minute.
    settle: { type: "string", default: "45" },
    boxes: { type: "string", default: "3" },
    seconds: { type: "string", default: "120" },
  },
});
const SIZE = Number(values.boxes);
const DAY_SECONDS = 86_400;

/** The usage of one agent since it started. */
interface Usage {
  readonly cpuMs: number;
  readonly wakeUps: number;
  readonly sentBytes: number;
}

const commands = [BUNDLE, ...(values.beside ?? [])];
const network = await VirtualNetwork.create(SIZE * commands.length, "10.77.0");
const hosts = network.hosts.map((host) => new HostClient(host));
const clusters: TestCluster[] = [];
try {
  for (const [nth, command] of commands.entries())
    clusters.push(await start(command, nth, hosts.slice(SIZE * nth, SIZE * (nth + 1))));
  await delay(1_000 * Number(values.settle));
  const reports = await Promise.all(clusters.map((cluster) => measure(cluster, Number(values.seconds))));
  for (const [nth, lines] of reports.entries()) console.log([commands[nth], ...lines].join("\n  "));
} finally {
  await Promise.all([...clusters, ...hosts].map((each) => each.end()));
  await network.remove();
}

async function start(command: string, number: number, places: readonly HostClient[]): Promise<TestCluster> {
  const [bundle = BUNDLE, ...flags] = command.split(" ");
  const directory = await mkdtemp(join(tmpdir(), "trivet-bench-"));
  const key = await newKeyFile(directory);
  const agents = places.map((place, nth) => {
    const name = `n${nth + 1}`;
    const others = places.filter((other) => other !== place);
    const args = [
      "--cluster",
      `idle-${number}`,
      "--key",
      key,
      "--bootstrap-expect",
      String(SIZE),
      ...others.flatMap(({ address }) => ["--peer", `mqtts://${address}:8883`]),
      ...flags,
    ];
    return new AgentProcess({
      name,
      directory: join(directory, name),
      http: 4001,
      mqtt: 8883,
      place,
      args,
      program: [resolve(bundle), "agent"],
    });
  });
  return TestCluster.startAll(directory, agents);
}

async function measure(cluster: TestCluster, seconds: number): Promise<readonly string[]> {
  const used = await Promise.all(
    cluster.agents.map(async (agent) => {
      const { role, term } = (await agent.status()).raft;
      const before = usageOf(agent.pid);
      await delay(1_000 * seconds);
      const after = usageOf(agent.pid);
      const rate = (name: keyof Usage): number => (after[name] - before[name]) / seconds;
      const remark = (await agent.status()).raft.term === term ? "" : "  (there was an election)";
      const line = `${role.padEnd(9)} ${(rate("cpuMs") / 10).toFixed(2)} % of a core, ${rate("wakeUps").toFixed(1)} wake-ups a second${remark}`;
      return { line, bytes: rate("sentBytes") };
    }),
  );
  const dayBytes = DAY_SECONDS * used.reduce((sum, { bytes }) => sum + bytes, 0);
  return [...used.map(({ line }) => line), `together they send ${(dayBytes / 1e6).toFixed(1)} MB a day`];
}

/** See proc(5). Each voluntary context switch of a thread counts as one wake-up. */
function usageOf(pid: number): Usage {
  const read = (path: string): string => readFileSync(`/proc/${pid}/${path}`, "utf8");
  const ofThreads = (file: string, pattern: RegExp): number =>
    readdirSync(`/proc/${pid}/task`)
      .map((thread) => Number(pattern.exec(read(`task/${thread}/${file}`))?.[1]))
      .reduce((sum, value) => sum + value);
  const [names = [], counts = []] = read("net/netstat")
    .split("\n")
    .filter((line) => line.startsWith("IpExt:"))
    .map((line) => line.split(" "));
  return {
    cpuMs: ofThreads("schedstat", /^(\d+)/) / 1e6,
    wakeUps: ofThreads("status", /^voluntary_ctxt_switches:\s+(\d+)/m),
    sentBytes: Number(counts[names.indexOf("OutOctets")]),
  };
}
