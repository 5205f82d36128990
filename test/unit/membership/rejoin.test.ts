import { type Test, t } from "tap";
import type { Bus } from "../../../agent/core/bus/bus.ts";
import {
  handleJoinRequests,
  type Joining,
  requestJoin,
} from "../../../agent/core/membership/controller/join.ts";
import { nextRepair } from "../../../agent/core/membership/controller/membership-controller.ts";
import {
  type DamagedRequester,
  handleRejoinRequests,
  untilExpendable,
} from "../../../agent/core/membership/data/open-storage.ts";
import { announcedLeaders } from "../../../agent/core/membership/leader-requests.ts";
import {
  findIncarnations,
  type Members,
  type PresentMembers,
  withLearner,
} from "../../../agent/core/membership/member-sets.ts";
import { memberIdOf } from "../../../agent/core/replica/member-id.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";
import { identityOf, nodeIdOf as idOf, openTestBus } from "../../harness/bus/bus-fixture.ts";
import { testRandom } from "../../harness/test-random.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const A = idOf("a");
const B = idOf("b");
const C = idOf("c");
const [a, b, c] = [A, B, C].map((nodeId) => memberIdOf(nodeId, "00000001")) as [string, string, string];
const c2 = memberIdOf(C, "00000002");
const c3 = memberIdOf(C, "00000003");

async function openBus(t: Test, nodeId: string, seeds: readonly Bus[] = []): Promise<Bus> {
  const bus = await openTestBus({
    cluster: "rejoin",
    ...identityOf(nodeId.slice(0, 1)),
    epoch: 1,
    keepEpoch: async () => undefined,
    listen: { host: "127.0.0.1", port: 0 },
    seeds: seeds.map((seed) => seed.brokerUrl ?? ""),
    clock: systemClock,
    random: testRandom,
    logger: { log: () => undefined },
  });
  t.teardown(() => bus.close());
  return bus;
}

function announce(bus: Bus, leader: string | null, clusterId = "one", term = 2): void {
  const raft = { term, leader };
  const known = { version: "1", clusterId, api: null, broker: bus.brokerUrl, role: "voter" };
  bus.announce({ ...known, name: "n", memberId: null, raft });
}

t.test("a damaged node waits until the leader confirms, then becomes a learner", async (t) => {
  const leader = await openBus(t, A);
  const node = await openBus(t, C, [leader]);
  announce(node, null);
  let members: PresentMembers = { voters: [a, b, c], outgoing: [], learners: [] };
  const active = new Set([c]);
  let leadsInTerm: number | null = null;
  let quorum: TrivetError | null = new TrivetError("timeout", "no quorum");
  const asked: Members[] = [];
  let pending: TrivetError | null = null;
  let isTooOld = true;
  const admitted: string[] = [];
  const asking = { clusterId: "one", leadsIn: (term: number) => term === leadsInTerm };
  handleRejoinRequests(leader, {
    ...asking,
    confirmQuorum: async (withoutNode) => {
      t.equal(withoutNode, C, "the requesting node does not count");
      if (quorum !== null) throw quorum;
    },
  });
  handleJoinRequests(leader, {
    ...asking,
    members: () => members,
    isActive: (member) => active.has(member),
    isRetired: (member) => member === c3,
    isTooOld: () => isTooOld,
    changeMembers: async (target) => {
      if (pending !== null) throw pending;
      asked.push(target);
      members = { ...target, outgoing: [] };
    },
    admit: async (nodeId) => {
      admitted.push(nodeId);
    },
  });
  const stop = new AbortController();
  const reasons: string[] = [];
  const waitFor = (pattern: RegExp): Promise<void> =>
    new Promise((resolve) => {
      const check = (): void => {
        if (reasons.some((reason) => pattern.test(reason))) resolve();
        else onReason = check;
      };
      check();
    });
  let onReason = (): void => undefined;
  const options: DamagedRequester = {
    bus: node,
    nodeId: C,
    clusterId: "one",
    clock: systemClock,
    signal: stop.signal,
    onWait: (reason) => {
      reasons.push(reason);
      onReason();
    },
  };
  let isExpendable = false;
  const expendable = untilExpendable(options, c, Number.POSITIVE_INFINITY).then(() => {
    isExpendable = true;
  });
  await waitFor(/no leader is reachable/);
  announce(leader, A, "one", 1);
  await waitFor(/is not the leader/);
  leadsInTerm = 2;
  reasons.length = 0;
  await waitFor(/is not the leader/);
  t.notOk(isExpendable, "the request was for its earlier leadership");
  announce(leader, A);
  await waitFor(/no quorum/);
  t.notOk(isExpendable, "without a quorum of others it may be the last copy");
  quorum = null;
  await expendable;
  t.strictSame(asked, [], "the request has changed nothing");

  const join = (memberId: string, clusterId = "one"): Promise<Joining> =>
    requestJoin({ ...options, clusterId }, memberId);
  const bus = {
    peers: () => node.peers(),
    request: node.request.bind(node),
    duplicate: { name: "copy", address: null },
  };
  const refused = { kind: "refused", reason: /another agent has this node's identity key/ };
  t.match(await requestJoin({ ...options, bus }, c2), refused, "the live node may be the real member");
  t.match(await join(c2), { kind: "refused", reason: /still an active member/ });
  t.strictSame(asked, [], "a node with a copy of the key cannot evict a live member");
  active.clear();
  t.match(await join(c2), { kind: "refused", reason: /too old/ });
  isTooOld = false;
  t.strictSame(await join(c2), { kind: "returned" });
  t.strictSame(asked, [{ voters: [a, b, c], learners: [c2] }]);
  // An uncommitted change may be rolled back, and then nothing would make the node a member.
  pending = new TrivetError("change-pending", "not committed");
  t.match(await join(c2), { kind: "refused", reason: /not committed/ });
  pending = null;
  t.strictSame(await join(c2), { kind: "returned" });
  t.strictSame(asked[1], asked[0], "repeating the request changes nothing");
  t.strictSame(await join(c3), { kind: "retired" }, "a removed member cannot return under its old ID");

  t.match(await join(b), { kind: "refused", reason: /on behalf of another node/ });
  announce(leader, A, "two");
  await until("the leader announces the other cluster", DEADLINE_MS, async () =>
    node.peers().get(A)?.presence?.clusterId === "two" ? true : null,
  );
  t.match(await join(c2, "two"), { kind: "refused", reason: /different cluster/ });
  t.equal(asked.length, 2);

  announce(leader, A, "one");
  members = { voters: [a, b], outgoing: [], learners: [] };
  t.ok(await untilExpendable(options, c, DEADLINE_MS));
  t.strictSame(await join(c2), { kind: "joined" });
  t.strictSame(admitted, [C], "a node that the cluster does not know is a new one");
});

t.test("announcedLeaders() only considers nodes that are up and in the cluster", async (t) => {
  const peer = (nodeId: string, term: number, leader: string | null, clusterId: string, up = true) => {
    const raft = { term, leader };
    const presence = {
      name: "",
      version: "1",
      memberId: null,
      clusterId,
      api: null,
      broker: null,
      role: "voter",
      raft,
    };
    return [nodeId, { nodeId, epoch: 1, presence, up, suspect: false }] as const;
  };
  const peers = new Map([
    peer(A, 4, A, "one"),
    peer(B, 5, B, "one"),
    peer(C, 5, B, "one"),
    peer("d".repeat(32), 7, A, "two"),
    peer("e".repeat(32), 8, "e".repeat(32), "one", false),
    peer("f".repeat(32), 9, null, "one"),
  ]);
  const leaders = [
    { leader: B, term: 5 },
    { leader: A, term: 4 },
  ];
  t.strictSame(announcedLeaders(peers, "one"), leaders, "each with its term, the newest first");
});

t.test(
  "withLearner() keeps one learner per node, and findIncarnations() finds all its members",
  async (t) => {
    const once = withLearner({ voters: [a, b, c], learners: [] }, c2);
    t.strictSame(withLearner(once, c3), { voters: [a, b, c], learners: [c3] });
    t.strictSame(findIncarnations({ ...once, outgoing: [] }, C), [c, c2]);
    t.strictSame(findIncarnations({ ...once, outgoing: [] }, "d".repeat(32)), []);
    const swapping = { voters: [a, b, c2], outgoing: [a, b, c], learners: [] };
    t.strictSame(findIncarnations(swapping, C), [c2, c], "the old one has its vote until the swap is done");
  },
);

t.test("nextRepair() swaps a node's new member for its old one once it has caught up", async (t) => {
  const reported = { isBehind: false, isStuck: false, digests: [{ index: 4_900, hash: new Uint8Array(1) }] };
  const reports = new Map([[c2, reported]]);
  const members = { voters: [a, b, c], outgoing: [], learners: [c2], commitIndex: 5_000, reports };
  const peersWith = (match: number, isActive = true) => [
    { member: b, match: 5_000, isActive: true },
    { member: c, match: 5_000, isActive: false },
    { member: c2, match, isActive },
  ];
  const swap = { kind: "change-members", why: String, voters: [a, b, c2], learners: [] };
  t.matchOnlyStrict(nextRepair({ ...members, peers: peersWith(4_900) }), swap);
  t.equal(nextRepair({ ...members, peers: peersWith(100) }), null, "it is far behind");
  for (const [report, why] of [
    [{ ...reported, isBehind: true }, "its database is not there yet"],
    [{ ...reported, isStuck: true }, "its database does nothing"],
    [{ ...reported, digests: [] }, "it has nothing that it trusts"],
  ] as const) {
    const behind = { ...members, reports: new Map([[c2, report]]), peers: peersWith(5_000) };
    t.equal(nextRepair(behind), null, why);
  }
  t.equal(
    nextRepair({ ...members, reports: new Map(), peers: peersWith(5_000) }),
    null,
    "it has not reported",
  );
  const joint = { ...members, outgoing: [a, b], peers: peersWith(4_900) };
  t.equal(nextRepair(joint), null, "another change is under way");
  t.equal(nextRepair({ ...members, peers: peersWith(5_000, false) }), null, "it does not respond");
  const young = { ...members, commitIndex: 500 };
  t.equal(nextRepair({ ...young, peers: peersWith(0) }), null, "it has not reported what it holds");
  t.matchOnlyStrict(nextRepair({ ...young, peers: peersWith(1) }), swap);
  t.equal(nextRepair({ ...members, peers: null }), null, "this node does not lead");
  const other = memberIdOf("d".repeat(32), "00000001");
  const peers = [{ member: other, match: 5_000, isActive: true }];
  t.equal(
    nextRepair({ ...members, learners: [other], peers }),
    null,
    "a learner of another node stays a learner",
  );
});
