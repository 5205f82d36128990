import { t } from "tap";
import type { Peer } from "../../../agent/core/bus/mesh/peer-table.ts";
import type { AgentStatus } from "../../../agent/core/status/agent-status.ts";
import { computeLags, nodeSummaries } from "../../../agent/core/status/node-summaries.ts";

const CLUSTER = "c0ffee";
const NOTE = { score: 50, labels: {} } as Parameters<typeof nodeSummaries>[2];

function buildStatus(members: readonly Partial<AgentStatus["members"][number]>[]): AgentStatus {
  return {
    version: "1",
    node: { id: "a", name: "shop-1" },
    cluster: { id: CLUSTER },
    raft: { leader: { nodeId: "a" }, lastIndex: 1_000_000 },
    members,
    links: [],
  } as unknown as AgentStatus;
}

function peer(nodeId: string, up: boolean): readonly [string, Peer] {
  return [nodeId, { nodeId, up, presence: { name: nodeId, clusterId: CLUSTER } } as unknown as Peer];
}

t.test("nodeSummaries() omits removed nodes, and keeps a spare that is down", async (t) => {
  const peers = new Map([peer("removed", false), peer("spare", false), peer("new", true)]);
  const idsIn = (recorded: ReadonlySet<string> | null): readonly string[] =>
    nodeSummaries(buildStatus([]), peers, NOTE, new Map(), recorded).map(({ id }) => id);
  t.strictSame(idsIn(new Set(["a", "spare"])), ["a", "spare", "new"]);
  t.strictSame(idsIn(null), ["a", "removed", "spare", "new"], "the membership is not known yet");
});

t.test("nodeSummaries() shows no lag for a node that is down", async (t) => {
  const peers = new Map([peer("dead", false), peer("alive", true)]);
  const lags = new Map([...peers.keys()].map((id) => [id, 0]));
  const nodes = nodeSummaries(buildStatus([]), peers, NOTE, lags, null);
  t.match(nodes, [{ id: "a" }, { id: "dead", behind: null }, { id: "alive", behind: 0 }]);
});

t.test("computeLags() does not guess the lag of a node that this leader has never heard from", async (t) => {
  const fed = { state: "probe", isResting: false, rttMs: null } as const;
  const status = buildStatus([
    { nodeId: "away", replication: { ...fed, matchIndex: 0, isActive: false } },
    { nodeId: "new", replication: { ...fed, matchIndex: 0, isActive: true } },
    { nodeId: "gone", replication: { ...fed, matchIndex: 999_990, isActive: false } },
  ]);
  t.strictSame(
    [...computeLags(status)],
    [
      ["new", 1_000_000],
      ["gone", 10],
    ],
  );
});
