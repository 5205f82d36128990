import t from "tap";
import {
  type ClusterNode,
  watchClusterNodes,
} from "../../../agent/core/membership/controller/cluster-nodes.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { testScope } from "../../harness/test-scope.ts";
import { quietLogger } from "../bus/bus-fixture.ts";

const nodeOf = (nodeId: string): ClusterNode => {
  return { nodeId, name: `name of ${nodeId}`, seenDay: 1, isLeaving: false, revision: 1 };
};

t.test("watchClusterNodes() reports the cluster's nodes, and nothing while they are unknown", async (t) => {
  const clock = new ManualClock();
  let recorded: readonly ClusterNode[] | null = null;
  const list = async () => {
    if (recorded === null) throw new TrivetError("no-leader", "There is no cluster yet.");
    return recorded;
  };
  const reported: string[] = [];
  const scope = testScope(clock);
  const options = { nodes: { list }, members: () => [{ nodeId: "a" }], scope, logger: quietLogger };
  watchClusterNodes(options, (names) => reported.push([...names].map((each) => each.join(":")).join(" ")));
  /** Advances the time and lets the current read finish. */
  const afterMs = async (ms: number) => {
    clock.advance(ms);
    await new Promise((resolve) => setImmediate(resolve));
    return reported.splice(0);
  };
  t.strictSame(await afterMs(0), []);
  recorded = [nodeOf("a"), nodeOf("b")];
  t.strictSame(await afterMs(5_000), ["a:name of a b:name of b"]);
  recorded = null;
  t.strictSame(await afterMs(60_000), [], "the last report still holds");
  recorded = [];
  t.strictSame(await afterMs(5_000), ["a:"], "the members are known without records");
  t.strictSame(await afterMs(5_000), [], "it is read once a minute");
  await scope.close();
  t.equal(clock.timers, 0);
});
