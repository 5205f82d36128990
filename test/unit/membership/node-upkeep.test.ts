import { t } from "tap";
import { isSuccessor, newClusterId, newSuccessorId } from "../../../agent/core/membership/cluster-merge.ts";
import {
  type ClusterNode,
  nextRecordChange,
  type RecordsInput,
} from "../../../agent/core/membership/controller/cluster-nodes.ts";
import { removeNode } from "../../../agent/core/membership/controller/leave.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";
import { testRandom as random } from "../../harness/test-random.ts";

const DAY_MS = 86_400_000;
const TODAY = 20_000;

const node = (nodeId: string, change: Partial<ClusterNode> = {}): ClusterNode => ({
  nodeId,
  name: `name of ${nodeId}`,
  seenDay: TODAY,
  isLeaving: false,
  revision: 7,
  ...change,
});

/** Nodes a and b have replicas and are up. Node c has none and is down. */
function input(nodes: readonly ClusterNode[], change: Partial<RecordsInput> = {}): RecordsInput {
  return {
    nodes,
    holders: new Set(["a", "b"]),
    voters: new Set(["a", "b"]),
    isSettled: true,
    isHere: (nodeId) => nodeId !== "c",
    isPresent: () => true,
    nameOf: (nodeId) => (nodeId === "c" ? "" : `name of ${nodeId}`),
    wallMs: (TODAY + 0.5) * DAY_MS,
    ...change,
  };
}

t.test("nextRecordChange()", async (t) => {
  const all = [node("a"), node("b"), node("c")];
  t.equal(nextRecordChange(input(all)), null, "nothing is written while the records are up to date");
  t.match(nextRecordChange(input([], { isHere: () => false })), {
    kind: "add",
    nodes: [{ nodeId: "a" }, { nodeId: "b" }],
  });
  t.match(
    nextRecordChange(input([node("a")])),
    { kind: "add", nodes: [{ nodeId: "b", seenDay: TODAY }] },
    "a live member whose record was removed is added again",
  );
  const isHere = (nodeId: string) => nodeId === "a";
  t.equal(
    nextRecordChange(input([node("a")], { isHere })),
    null,
    "a removed node that is down stays removed",
  );
  t.match(nextRecordChange(input([node("a", { seenDay: TODAY - 1 }), node("b")])), {
    kind: "change",
    node: { nodeId: "a" },
    change: { seenDay: TODAY },
  });
  const isPresent = (nodeId: string) => nodeId === "a";
  t.equal(nextRecordChange(input([node("a")], { isPresent })), null, "so does one that has just died");
  t.match(nextRecordChange(input([node("a"), node("b", { name: "before" })])), {
    change: { name: "name of b" },
  });
  const gone = (days: number) => [node("a"), node("b"), node("c", { seenDay: TODAY - days })];
  t.equal(nextRecordChange(input(gone(7))), null);
  t.match(nextRecordChange(input(gone(8))), { kind: "remove", node: { nodeId: "c" } });
  for (const days of [-1_000, 9, 30, 20_000])
    t.match(
      nextRecordChange(input(gone(days))),
      { kind: "change", node: { nodeId: "c" }, change: { name: "name of c", seenDay: TODAY } },
      "a clock was wrong, then or now",
    );
  const everyone = new Set(["a", "b", "c"]);
  t.equal(
    nextRecordChange(input(gone(8), { holders: everyone, voters: everyone })),
    null,
    "it may still have to vote",
  );
  t.match(
    nextRecordChange(input(gone(8), { holders: everyone })),
    { kind: "remove" },
    "it may never have received its replica",
  );
  const returning = { holders: everyone, isSettled: false };
  t.equal(
    nextRecordChange(input(gone(8), returning)),
    null,
    "the whole site may have been off, and the node may still be starting",
  );
  const leaving = [node("a"), node("b", { isLeaving: true })];
  t.equal(nextRecordChange(input(leaving)), null, "others have yet to take over");
  const released = { holders: new Set(["a"]) };
  t.equal(nextRecordChange(input(leaving, released)), null, "it has not yet learned that it may leave");
  const stopping = { ...released, isHere, isPresent: () => true };
  t.equal(nextRecordChange(input(leaving, stopping)), null, "it may still be responding to the operator");
  t.match(nextRecordChange(input(leaving, { ...released, isHere, isPresent: isHere })), {
    kind: "expel",
    node: { nodeId: "b" },
  });
});

t.test("removeNode() finds a node by its name, its ID or a prefix of its ID", async (t) => {
  const one = "1234aa".padEnd(32, "0");
  const two = "1234bb".padEnd(32, "0");
  const removed: string[] = [];
  let conflicts = 1;
  const cluster = {
    nodes: {
      get: async () => null,
      list: async () => [node(one, { name: "shop" }), node(two, { name: "shop-2" }), node("3".repeat(32))],
      expel: async ({ nodeId }: ClusterNode) => {
        if (conflicts-- > 0) throw new TrivetError("conflict", "the leader was replacing the key");
        removed.push(nodeId);
      },
    },
    peers: new Map([[two, { up: true }]]),
    ownNodeId: "3".repeat(32),
    silence: null,
  };
  await removeNode("shop", cluster);
  await removeNode("1234a", cluster);
  await removeNode(one, cluster);
  t.strictSame(removed, [one, one, one]);
  await t.rejects(removeNode("1234", cluster), { code: "ambiguous-node" });
  await t.rejects(removeNode("123", cluster), { code: "unknown-node" }, "the prefix is too short");
  await t.rejects(removeNode("shop-2", cluster), { code: "node-alive" });
  await t.rejects(removeNode("3333", cluster), { code: "node-alive" }, "the node that handles the request");
  t.equal(removed.length, 3);

  let isSilenced = false;
  const forced = { ...cluster, silence: async () => isSilenced };
  await t.rejects(removeNode("shop-2", forced), { code: "node-alive" }, "nothing keeps it from coming back");
  isSilenced = true;
  await t.rejects(removeNode("3333", forced), { code: "node-alive" });
  t.match(await removeNode("shop-2", forced), { nodeId: two });
});

t.test("removeNode() tells a dead node from a replacement with the same name", async (t) => {
  const live = "a".repeat(32);
  const dead = "b".repeat(32);
  const list = async () => [live, dead].map((id) => node(id, { name: "till" }));
  const nodes = { list, get: async () => null, expel: async () => undefined };
  const cluster = { nodes, peers: new Map([[live, { up: true }]]), ownNodeId: "c", silence: null };
  t.match(await removeNode("till", cluster), { nodeId: dead });
  await t.rejects(
    removeNode("till", { ...cluster, silence: async () => true }),
    { code: "ambiguous-node", message: /till \(a{8}\) is running, till \(b{8}\) is unreachable/ },
    "either may be the stolen one",
  );
  await t.rejects(
    removeNode("till", { ...cluster, peers: new Map() }),
    { code: "ambiguous-node" },
    "both are down",
  );
});

t.test("a recovered cluster continues under an ID that fences off the old one", async (t) => {
  const first = newClusterId(random);
  t.match(first, /^[0-9a-f]{32}$/);
  const second = newSuccessorId(first, random);
  const third = newSuccessorId(second, random);
  t.match(third, /^[0-9a-f]+$/);
  // Members recognize each other by a prefix of the ID.
  t.not(second.slice(0, 16), first.slice(0, 16));
  t.strictSame(
    [
      isSuccessor(second, first),
      isSuccessor(third, first),
      isSuccessor(first, second),
      isSuccessor(first, first),
    ],
    [true, true, false, false],
  );
  t.notOk(isSuccessor(newSuccessorId(newClusterId(random), random), first), "a different lineage");
  const beside = newSuccessorId(first, random);
  t.notOk(
    isSuccessor(beside, second),
    "neither of two clusters that were recovered in parallel succeeds the other",
  );
  t.notOk(isSuccessor(third, beside), "even if one of them is recovered again");
  let last = first;
  for (let nth = 0; nth < 100; nth++) last = newSuccessorId(last, random);
  t.ok(last.length <= 200, "the ID does not grow forever");
});
