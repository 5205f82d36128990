import { t } from "tap";
import type { AgentStatus } from "../../../agent/core/status/agent-status.ts";
import { checkKept } from "../../harness/clients/check-kept.ts";
import { RecordedClients } from "../../harness/clients/recorded-clients.ts";
import { untilServed } from "../../harness/clients/until-served.ts";
import { parameter, SEED } from "../../harness/parameter.ts";
import { reportTime } from "../../harness/time-goal.ts";
import { startVirtualCluster } from "./virtual-cluster.ts";
import { bothWays, type Faults } from "./virtual-network.ts";

const SIZE = 3;
const ROUNDS = parameter("ROUNDS", 5);
/** A fault lasts until this many writes have been acknowledged through each node that can reach a quorum. */
const WRITES_PER_FAULT = 10;
/**
 * The goal for replacing a leader that is cut off by dropped packets, at the configured election timeout. A slow machine raises its timeout
 * automatically, so the measured time is scaled.
 */
const CUT_OFF_MS_GOAL = 3_000;
const ELECTION_MS = 900;
/** Two nodes that cannot reach each other must route through the third within two election timeouts. */
const DETOUR_MS_GOAL = 2 * ELECTION_MS;
const CREATE_PULSE = "CREATE TABLE pulse (beat INTEGER)";
const BEAT = "INSERT INTO pulse VALUES (1)";

interface Scenario {
  readonly name: string;
  /** Hosts are identified by their numbers. */
  readonly faults: (leader: number, followers: readonly [number, number]) => Faults;
  /** True if the leader loses its quorum, and must be replaced. */
  readonly isLeaderOut: boolean;
}

const SCENARIOS: readonly Scenario[] = [
  { name: "20 % of all packets lost", faults: () => ({ lossPercent: 20 }), isLeaderOut: false },
  {
    name: "packets from the leader to one follower are lost",
    faults: (leader, [follower]) => ({ cuts: [[leader, follower]] }),
    isLeaderOut: false,
  },
  {
    name: "packets from one follower to the leader are lost",
    faults: (leader, [follower]) => ({ cuts: [[follower, leader]] }),
    isLeaderOut: false,
  },
  {
    name: "the leader and one follower are cut off from each other, but the other follower reaches both",
    faults: (leader, [follower]) => ({ cuts: bothWays(leader, follower) }),
    isLeaderOut: false,
  },
  {
    name: "the followers are cut off from one another",
    faults: (_, [one, other]) => ({ cuts: bothWays(one, other) }),
    isLeaderOut: false,
  },
  {
    name: "all packets from the leader are lost",
    faults: (leader, followers) => ({ cuts: followers.map((follower) => [leader, follower]) }),
    isLeaderOut: true,
  },
  {
    name: "all packets to the leader are lost",
    faults: (leader, followers) => ({ cuts: followers.map((follower) => [follower, leader]) }),
    isLeaderOut: true,
  },
  {
    name: "the leader is cut off",
    faults: (leader, followers) => ({ cuts: followers.flatMap((follower) => bothWays(leader, follower)) }),
    isLeaderOut: true,
  },
];

t.test("three agents on a network that loses packets and cuts links stay linearizable", async (t) => {
  const { network, cluster } = await startVirtualCluster(t, SIZE);
  const { agents } = cluster;
  const workload = await RecordedClients.start(cluster, { perAgent: 3, seed: SEED });
  t.teardown(() => workload.stop());

  await agents[0]?.execute([CREATE_PULSE]);
  const cutOffMs: number[] = [];
  const detourMs: number[] = [];
  const plan = Array.from({ length: ROUNDS }, () => SCENARIOS).flat();
  for (const scenario of plan) {
    const leader = agents.indexOf(await cluster.untilLed());
    const [one = 0, other = 0] = agents.map((_, nth) => nth).filter((nth) => nth !== leader);
    const reached = scenario.isLeaderOut ? agents.filter((_, nth) => nth !== leader) : agents;
    const statuses = await Promise.all(reached.map((agent) => agent.status()));
    const electionMs = Math.max(...statuses.map(({ raft }) => raft.electionTimeoutMs));
    const faults = scenario.faults(leader, [one, other]);
    await network.setFaults(faults);
    const startMs = performance.now();
    const served = await Promise.all(reached.map((agent) => untilServed(agent, BEAT)));
    const servedMs = Math.max(...served) - startMs;
    const nextMs = (await workload.firstWriteAfter(startMs, reached)) - startMs;
    await workload.writesThroughEach(reached, WRITES_PER_FAULT, startMs);
    const heldMs = performance.now() - startMs;
    await network.setFaults({});
    const healedMs = performance.now();
    await cluster.untilLed();
    const ledMs = performance.now() - healedMs;
    await Promise.all(agents.map((agent) => agent.untilStatus("all links up", isLinked)));
    const linkedMs = performance.now() - healedMs;
    if (scenario.isLeaderOut) cutOffMs.push((nextMs * ELECTION_MS) / electionMs);
    else if (faults.cuts !== undefined) detourMs.push((servedMs * ELECTION_MS) / electionMs);
    t.comment(
      `${scenario.name}: next write acknowledged after ${ms(nextMs)}, one through each after ${ms(servedMs)} (election timeout ${ms(electionMs)}), ${WRITES_PER_FAULT} through each of ${reached.length} nodes after ${ms(heldMs)}; ` +
        `healed, one leader for all after ${ms(ledMs)}, all links up after ${ms(linkedMs)}`,
    );
  }
  await checkKept(t, cluster, workload);
  for (const { what, timesMs, goalMs } of [
    { what: "a leader that is cut off is replaced", timesMs: cutOffMs, goalMs: CUT_OFF_MS_GOAL },
    { what: "a one-way link is routed around", timesMs: detourMs, goalMs: DETOUR_MS_GOAL },
  ]) {
    timesMs.sort((a, b) => a - b);
    const median = timesMs[Math.floor((timesMs.length - 1) / 2)] ?? Infinity;
    const worst = timesMs.at(-1) ?? Infinity;
    t.comment(
      `${what}: with an election timeout of ${ELECTION_MS} ms, worst of ${timesMs.length} ${ms(worst)}`,
    );
    reportTime(t, goalMs, median, `${what}, median`);
  }
});

/** True if the node is linked to the brokers of all others. */
function isLinked({ links }: AgentStatus): boolean {
  return links.filter(({ up }) => up).length === SIZE - 1;
}

function ms(value: number): string {
  return `${value.toFixed(0)} ms`;
}
