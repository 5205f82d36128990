import { setTimeout as delay } from "node:timers/promises";
import { t } from "tap";
import { newSuccessorId } from "../../../agent/core/membership/cluster-merge.ts";
import { systemClock as clock } from "../../../agent/platform/clock.ts";
import { systemRandom as random } from "../../../agent/platform/random.ts";
import { KEY } from "../../harness/bundle.ts";
import { openTestBus } from "../../harness/bus/bus-fixture.ts";
import { nodeWithCertificate } from "../../harness/bus/node-with-certificate.ts";
import { plugIn } from "../../harness/plug-in.ts";
import { problemsIn } from "../../harness/problems.ts";

/** An agent reconciles twice a second. */
const SEVERAL_TICKS_MS = 3_000;

t.test("a node keeps its data if the claimed successor of its cluster does not respond", async (t) => {
  const [agent] = await plugIn(t, 1);
  if (agent === undefined) throw new Error("one agent");
  agent.start();
  const { cluster, node } = await agent.untilStatus("it leads", ({ raft }) => raft.role === "leader");
  await agent.execute(["CREATE TABLE t (x)", "INSERT INTO t VALUES (1)"]);
  const claimant = nodeWithCertificate(KEY, { cluster: cluster.name });
  const { nodeId } = claimant;
  const bus = await openTestBus({
    cluster: cluster.name,
    ...claimant,
    epoch: 1,
    keepEpoch: async () => undefined,
    listen: null,
    seeds: [node.broker ?? ""],
    clock,
    random,
    logger: { log: () => undefined },
  });
  t.teardown(() => bus.close());
  bus.announce({
    name: "old tale",
    version: "1",
    memberId: `${nodeId}.00000001`,
    api: null,
    broker: null,
    clusterId: newSuccessorId(cluster.id ?? "", random),
    role: "voter",
    raft: { term: 9, leader: nodeId },
    extra: { cluster: { isBlank: false, size: 1 } },
  });
  await agent.untilStatus("it has seen the claim", ({ problems }) =>
    problemsIn(problems).includes("old tale"),
  );
  await delay(SEVERAL_TICKS_MS);
  t.equal((await agent.status()).cluster.id, cluster.id);
  t.strictSame(await agent.rows("SELECT x FROM t"), [[1]]);
});
