import { t } from "tap";
import { ClusterNodes, watchClusterNodes } from "../../../agent/core/membership/controller/cluster-nodes.ts";
import { ServiceTrio } from "../../harness/store/service-trio.ts";
import { scopeFor, testContext } from "../../harness/test-scope.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

t.test("watchClusterNodes() at a follower reports the members, and follows the node records", async (t) => {
  const trio = await ServiceTrio.start(t);
  const records = new ClusterNodes(trio.get(0).objects);
  let reported = "";
  const watch = {
    objects: trio.get(1).objects,
    clusterId: () => "shop",
    members: () => [{ nodeId: "voter" }],
  };
  watchClusterNodes({ ...testContext(scopeFor(t)), ...watch }, (names) => {
    reported = [...names].map(([nodeId, name]) => `${nodeId}=${name}`).join(" ");
  });
  const reports = (wanted: string, message: string) =>
    t.resolves(
      until(wanted, DEADLINE_MS, async () => reported === wanted || null),
      message,
    );

  await reports("voter=", "a member needs no record");
  await records.add([
    { nodeId: "voter", name: "till-1", seenDay: 1 },
    { nodeId: "spare", name: "till-2", seenDay: 1 },
  ]);
  await reports("voter=till-1 spare=till-2", "the records add names, and nodes without a replica");
  for (const node of await records.list()) await records.remove(node);
  await reports("voter=", "a removed record is forgotten");
});
