import { t } from "tap";
import type { AgentProcess } from "../../harness/agent-process.ts";
import { parameter } from "../../harness/parameter.ts";
import { reportTime } from "../../harness/time-goal.ts";
import { MQTT_PORT, startVirtualCluster } from "./virtual-cluster.ts";
import { bothWays } from "./virtual-network.ts";

const ROUNDS = parameter("ROUNDS", 5);
const BEAT = "INSERT INTO pulse VALUES (1)";

t.test("three quiescent agents", async (t) => {
  const { network, cluster } = await startVirtualCluster(t, 3);
  const { agents } = cluster;
  await agents[0]?.execute(["CREATE TABLE pulse (beat INTEGER)"]);

  const untilResting = async () => {
    for (const agent of agents)
      await agent.untilStatus("all links up", ({ links }) => links.filter(({ up }) => up).length === 2);
    const leader = await cluster.untilLed();
    const { raft } = await leader.untilStatus(
      "both followers are quiescent",
      ({ members }) => members.filter(({ replication }) => replication?.isResting).length === 2,
    );
    return { leader, term: raft.term, others: agents.filter((agent) => agent !== leader) };
  };
  // A leader whose detour takes long hands over. That starts a term too, but without a pre-vote, and nobody waits for it.
  const countTimeouts = (): number =>
    agents.flatMap(({ lines }) => lines).filter((line) => line.includes("role=pre-candidate")).length;
  const failOver = async (how: string, strike: (leader: AgentProcess) => Promise<void>) => {
    const { leader, term, others } = await untilResting();
    await strike(leader);
    const struckMs = performance.now();
    const since = (): string => `${(performance.now() - struckMs).toFixed(0)} ms`;
    for (const agent of others)
      await agent.untilStatus(
        "there is a new leader",
        ({ raft }) => raft.term > term && raft.leader !== null,
      );
    reportTime(t, 3_000, performance.now() - struckMs, `${how}: a new leader`);
    const answers = await Promise.all(others.map((agent) => agent.execute([BEAT])));
    t.comment(`${how}: a write through each of the others after ${since()}`);
    for (const answer of answers)
      t.match(answer, { results: [{ rows_affected: 1 }] }, `${how}: writes continue`);
    return leader;
  };

  for (let round = 0; round < ROUNDS; round++) {
    const killed = await failOver("killed", (leader) => leader.kill());
    killed.start();
    await failOver("cut off", (leader) =>
      network.setFaults({ cuts: agents.flatMap((_, nth) => bothWays(agents.indexOf(leader), nth)) }),
    );
    await network.setFaults({});

    // Heartbeat responses go through this broker, and nothing acknowledges them during quiescence.
    const { leader, others } = await untilResting();
    const timeouts = countTimeouts();
    await network.setFaults({ ports: [{ host: agents.indexOf(leader), port: MQTT_PORT, how: "lost" }] });
    for (const agent of others)
      await agent.untilStatus("the link is down", ({ links }) => links.some(({ up }) => !up));
    await network.setFaults({});
    await untilResting();
    t.equal(countTimeouts(), timeouts, "a silent broker costs a detour, and no election timeout");
  }
  t.strictSame(cluster.termsWithSeveralLeaders(), new Map());
});
