import { t } from "tap";
import type { AgentStatus } from "../../../agent/core/status/agent-status.ts";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { checkKept } from "../../harness/clients/check-kept.ts";
import { RecordedClients } from "../../harness/clients/recorded-clients.ts";
import { untilServed } from "../../harness/clients/until-served.ts";
import { MQTT_PORT, startVirtualCluster, type VirtualCluster } from "./virtual-cluster.ts";
import type { PortFault } from "./virtual-network.ts";

const SIZE = 3;
const SITES = 2;
const WRITES = 5;
const CREATE_PULSE = "CREATE TABLE pulse (beat INTEGER)";
const BEAT = "INSERT INTO pulse VALUES (1)";
/** Twice the defaults, so that delays on a busy machine do not look like a lost broker. */
const ELECTIONS = ["--heartbeat-ms", "300", "--election-timeout-ms", "1800"];
/** A link's timeouts double whenever its broker hangs, up to twice this. At the default, a paused voter would lose its vote. */
const TIMING = [...ELECTIONS, "--election-timeout-max-ms", "3000"];

/** The targets of faults, by their current role. An agent's broker is blocked at its port, while the agent keeps running. */
const BROKERS = [
  "site 1",
  "site 2",
  "leader's broker",
  "follower 1's broker",
  "follower 2's broker",
] as const;
const AGENTS = ["leader", "follower 1"] as const;
type Part = (typeof BROKERS)[number] | (typeof AGENTS)[number];
/** A paused target keeps its connections open, but sends nothing. */
type Harm = "killed" | "paused";

/** Each broker and each pair of brokers, plus each agent: alone, and together with a broker that the others could have used. */
function everyCase(): readonly (readonly [Harm, readonly Part[]])[] {
  const pairs = BROKERS.flatMap((one, nth) => BROKERS.slice(nth + 1).map((other) => [one, other] as const));
  const others: readonly (readonly Part[])[] = [
    ...AGENTS.flatMap((agent) => [[agent], [agent, "site 1"], [agent, "site 2"]] as const),
    ["leader", "follower 1's broker"],
    ["follower 1", "leader's broker"],
  ];
  const all = [...BROKERS.map((broker) => [broker]), ...pairs, ...others];
  return (["killed", "paused"] as const).flatMap((harm) => all.map((parts) => [harm, parts] as const));
}

t.test(
  "three agents and two Mosquittos survive losing one or two brokers, with no election unless the leader itself is hit",
  async (t) => {
    const virtual = await startVirtualCluster(t, SIZE, TIMING, { siteBrokerCount: SITES });
    const { cluster } = virtual;
    const { agents } = cluster;
    await untilLinked(agents);
    await agents[0]?.execute([CREATE_PULSE]);
    const workload = await RecordedClients.start(cluster, { perAgent: 2, seed: 1 });
    t.teardown(() => workload.stop());

    for (const [harm, parts] of everyCase()) {
      const leader = await cluster.untilLed();
      const before = await leader.status();
      const cast = castOf(virtual, leader);
      const hit = parts.map((part) => cast[part]);
      const reached = agents.filter((agent) => !hit.some((each) => each.agent === agent));

      const startMs = performance.now();
      await strike(virtual, hit, harm);
      const served = await Promise.all(reached.map((agent) => untilServed(agent, BEAT)));
      const urls = hit.map(({ url }) => url);
      // Until then, the connections to a paused target are still open. Writes must succeed both before and after they close.
      await Promise.all(
        reached.map((agent) => agent.untilStatus("the links to the targets are down", isWithout(urls))),
      );
      await workload.writesThroughEach(reached, WRITES, performance.now());
      const after = await reached[0]?.status();
      await heal(virtual, hit, harm);
      const healedMs = performance.now();
      await untilLinked(agents);
      const linkedMs = performance.now() - healedMs;
      await workload.writesThroughEach(agents, WRITES, healedMs);
      const now = await (await cluster.untilLed()).status();

      const what = `${harm}: ${parts.join(" and ")}`;
      t.comment(
        `${what}: a write through each after ${ms(Math.max(...served) - startMs)}, healed, all linked after ${ms(linkedMs)}`,
      );
      if (parts.includes("leader"))
        t.ok((after?.raft.term ?? 0) > before.raft.term, `${what}: there is a new leader`);
      else
        t.strictSame(
          [after, now].map(leadOf),
          [before, before].map(leadOf),
          `${what}: the leader is unchanged`,
        );
    }
    await checkKept(t, cluster, workload);
  },
);

/** A broker, or an agent with its broker. */
interface Hit {
  readonly url: string;
  readonly host: number;
  /** Null if only the broker is hit. */
  readonly agent: AgentProcess | null;
}

function castOf({ network, cluster }: VirtualCluster, leader: AgentProcess): Readonly<Record<Part, Hit>> {
  const at = (host: number, agent: AgentProcess | null = null): Hit => {
    return { url: `mqtts://${network.hosts[host]?.address}:${MQTT_PORT}`, host, agent };
  };
  const leads = cluster.agents.indexOf(leader);
  const [one = 0, other = 0] = cluster.agents.map((_, nth) => nth).filter((nth) => nth !== leads);
  return {
    "site 1": at(SIZE),
    "site 2": at(SIZE + 1),
    "leader's broker": at(leads),
    "follower 1's broker": at(one),
    "follower 2's broker": at(other),
    leader: at(leads, leader),
    "follower 1": at(one, cluster.agents[one]),
  };
}

async function strike(
  { network, siteBrokers }: VirtualCluster,
  hit: readonly Hit[],
  harm: Harm,
): Promise<void> {
  const how = harm === "killed" ? "refused" : "lost";
  const ports: PortFault[] = hit
    .filter(({ host, agent }) => host < SIZE && agent === null)
    .map(({ host }) => ({ host, port: MQTT_PORT, how }));
  const signal = harm === "killed" ? "SIGKILL" : "SIGSTOP";
  for (const { host, agent } of hit) (agent ?? siteBrokers[host - SIZE])?.signal(signal);
  await network.setFaults({ ports });
}

async function heal(
  { network, siteBrokers }: VirtualCluster,
  hit: readonly Hit[],
  harm: Harm,
): Promise<void> {
  await network.setFaults({});
  for (const { host, agent } of hit) {
    const process = agent ?? siteBrokers[host - SIZE];
    if (harm === "paused") process?.signal("SIGCONT");
    else await process?.start();
  }
}

/** Waits until every node is linked to every broker except its own. */
function untilLinked(agents: readonly AgentProcess[]): Promise<unknown> {
  const isLinked = ({ links }: AgentStatus): boolean =>
    links.filter(({ up }) => up).length === SIZE - 1 + SITES;
  return Promise.all(agents.map((agent) => agent.untilStatus("all links up", isLinked)));
}

function isWithout(urls: readonly string[]): (status: AgentStatus) => boolean {
  return ({ links }) => !links.some(({ url, up }) => up && urls.includes(url));
}

function leadOf(status: AgentStatus | undefined): readonly unknown[] {
  return [status?.raft.term, status?.raft.leader?.nodeId];
}

function ms(value: number): string {
  return `${value.toFixed(0)} ms`;
}
