import t from "tap";
import { TestCluster } from "../../harness/test-cluster.ts";

t.test("status reports a frozen voter, although metered links are rarely pinged", async (t) => {
  const cluster = await TestCluster.start(3, [
    "--idle-heartbeat-ms",
    "30000",
    "--election-timeout-max-ms",
    "1500",
  ]);
  t.teardown(() => cluster.end());
  const leader = await cluster.untilLed();
  const [frozen, other] = cluster.agents.filter((agent) => agent !== leader);
  if (frozen === undefined || other === undefined) throw new Error("three agents");
  const untilTolerated = async (count: number): Promise<void> => {
    for (const agent of [leader, other])
      t.ok(
        await agent.untilStatus(`tolerates ${count}`, ({ cluster }) => cluster.failuresTolerated === count),
      );
  };
  await untilTolerated(1);
  frozen.signal("SIGSTOP");
  await leader.execute(["CREATE TABLE awake (a)"]);
  await untilTolerated(0);
  frozen.signal("SIGCONT");
  await untilTolerated(1);
});
