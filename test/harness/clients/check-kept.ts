import type { Test } from "tap";
import type { TestCluster } from "../test-cluster.ts";
import { CONTENT } from "./kept-tables.ts";
import type { RecordedClients } from "./recorded-clients.ts";

/** Stops the clients. Their history must be linearizable, and all nodes must converge on the same data. */
export async function checkKept(t: Test, cluster: TestCluster, workload: RecordedClients): Promise<void> {
  await workload.stop();
  await cluster.untilEqual();
  const outcomes = [...workload.outcomes].map(([outcome, count]) => `${count} ${outcome}`);
  t.comment(`requests: ${outcomes.join(", ")}; ${workload.repeated} sent again under a session`);
  for (const { name, lines } of cluster.agents)
    for (const line of lines)
      if (line.includes("Internal error while handling a request.")) t.comment(`${name}: ${line}`);
  t.strictSame(workload.surprises, [], "no unexpected responses");
  for (const { isLinearizable, summary, report } of workload.check()) {
    t.ok(isLinearizable, summary);
    if (!isLinearizable) t.comment(report);
  }
  const replicas = await Promise.all(cluster.agents.map((agent) => agent.rows(CONTENT)));
  for (const replica of replicas.slice(1)) t.strictSame(replica, replicas[0], "the nodes hold the same data");
  t.strictSame([...cluster.termsWithSeveralLeaders()], [], "no term had two leaders");
}
