import { t } from "tap";
import { formatStatus } from "../../../agent/cli/format-status.ts";
import type { Peer } from "../../../agent/core/bus/mesh/peer-table.ts";
import { buildStatus, type StatusInput } from "../../../agent/core/membership/build-status.ts";
import type { Damage } from "../../../agent/core/membership/data/open-storage.ts";
import { announcedFormat, buildPresence } from "../../../agent/core/membership/presence.ts";
import type { ReplicaStatus } from "../../../agent/core/replica/member/replica-status.ts";
import { memberIdOf } from "../../../agent/core/replica/member-id.ts";
import { SQL_MEMORY_BYTES } from "../../../agent/core/replica/proposal.ts";
import { describeHealth } from "../../../agent/core/status/health.ts";
import { findNodeProblems } from "../../../agent/core/status/node-problems.ts";
import type { ProblemId } from "../../../agent/core/status/problem-kinds.ts";
import { createProblem, type Problem } from "../../../agent/core/status/problems.ts";
import { FORMAT } from "../../../agent/platform/encoding/format.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";
import { ownProblems, problemsIn } from "../../harness/problems.ts";
import { A, a, B, b, C, c, input, peer, voters } from "../../harness/status-input.ts";

function own(id: ProblemId, text = ""): Problem {
  return createProblem(id, "name-a", text);
}

t.test("buildStatus() counts the reachable voters", async (t) => {
  const { cluster, members, raft } = buildStatus(input([peer(B, b), peer(C, c)]));
  t.match(cluster, { health: "HA: yes, 3 of 3 voters, tolerates 1 more failure", failuresTolerated: 1 });
  t.strictSame(
    members.map(({ name, reachable }) => [name, reachable]),
    [
      ["name-a", true],
      ["name-b", true],
      ["name-c", true],
    ],
  );
  t.strictSame(raft.leader, { nodeId: A, name: "name-a", api: "http://a" });
});

t.test("buildStatus() reports the leader's view of the other logs, and an incoming snapshot", async (t) => {
  const { replica, ...rest } = input([peer(B, b), peer(C, c)]);
  if (replica === null) throw new Error("a replica");
  const position = { index: 7, term: 1 };
  const snapshot = { source: B, position, receivedBytes: 10, totalBytes: 40 };
  const { members, raft } = buildStatus({
    ...rest,
    replica: { ...replica, snapshot, replicaFault: "empty" },
  });
  t.strictSame(
    members.map(({ replication }) => replication),
    [
      null,
      { matchIndex: 9, state: "replicate", isActive: true, isResting: false, rttMs: 0.3 },
      { matchIndex: 2, state: "snapshot", isActive: true, isResting: false, rttMs: null },
    ],
  );
  t.match(raft, {
    firstIndex: 1,
    logBytes: 900,
    heartbeatMs: 150,
    electionTimeoutMs: 900,
    replicaFault: "empty",
  });
  t.strictSame(raft.snapshot, { from: B, index: 7, receivedBytes: 10, totalBytes: 40 });
});

t.test("buildStatus() does not count a node that came back as a new member: its vote is lost", async (t) => {
  const { cluster, problems } = buildStatus(input([peer(B, b), peer(C, memberIdOf(C, "99999999"))]));
  t.match(cluster, {
    votersReachable: 2,
    failuresTolerated: 0,
    health: /^degraded: 2 of 3 voters/,
  });
  t.match(problems, [{ text: "name-c is unreachable" }]);
});

t.test("buildStatus() reports a dead node that holds no data, until it is removed", async (t) => {
  const healthy = input([peer(B, b), peer(C, c)]);
  const { cluster, problems } = buildStatus({ ...healthy, names: new Map([["d".repeat(32), "name-d"]]) });
  t.equal(cluster.health, "degraded: 3 of 3 voters, tolerates 1 more failure");
  t.match(problems, [{ id: "a-node-is-unreachable", subject: "name-d" }]);
});

t.test("buildStatus() counts both sets while the voters are being changed", async (t) => {
  const D = "d".repeat(32);
  const d = memberIdOf(D, "00000001");
  const { replica, ...rest } = input([peer(B, b), peer(C, c, { up: false }), peer(D, d, { up: false })]);
  if (replica === null) throw new Error("a replica");
  const joint = buildStatus({ ...rest, replica: { ...replica, voters: [a, b], outgoing: [a, c, d] } });
  t.strictSame(
    joint.members.map(({ nodeId, role }) => [nodeId[0], role]),
    [
      ["a", "voter"],
      ["b", "incoming"],
      ["c", "outgoing"],
      ["d", "outgoing"],
    ],
  );
  const { extra } = buildPresence(joint, []);
  t.strictSame(
    extra,
    { format: FORMAT, sqlMemoryBytes: SQL_MEMORY_BYTES, members: { voters: [a, b], learners: [] } },
    "the leader announces the new set of voters",
  );
  t.match(joint.cluster, {
    voters: 3,
    votersReachable: 1,
    failuresTolerated: -1,
    health: "no quorum: 1 of 3 voters; a membership change is in progress",
  });
  t.match(joint.problems, [
    { remedy: /trivet recover/ },
    { text: "name-c is unreachable" },
    { text: "name-d is unreachable" },
  ]);
});

t.test("buildStatus() says what is missing without a quorum, and before there is a cluster", async (t) => {
  const alone = buildStatus(input([peer(B, b, { up: false })]));
  t.match(alone.cluster, {
    failuresTolerated: -1,
    health: /^no quorum: 1 of 3 voters$/,
  });
  t.match(alone.problems, [{ id: "there-is-no-quorum" }, { subject: "name-b" }, { subject: "cccccccc" }]);
  const restarted = { ...input([]), uptimeMs: 40_000, names: new Map([[B, "shop-2"]]) };
  t.match(
    describeHealth(buildStatus(restarted)),
    /^no quorum: 1 of 3 voters\..* shop-2 is unreachable \(for 40 s\).* cccccccc is unreachable/,
    "a node that has not been seen since startup is still shown by name",
  );
  const [, other] = peer(B, b);
  const newcomer: Peer = { ...other, presence: other.presence && { ...other.presence, clusterId: null } };
  const waiting = { ...input([[B, newcomer]]), clusterId: null, replica: null };
  t.match(buildStatus(waiting), {
    raft: { role: "waiting", leader: null },
    cluster: { health: /^waiting: too few nodes .*\(2 of 3 are up\)/ },
  });
  const enough = { ...waiting, expect: 2 };
  t.match(buildStatus(enough).cluster.health, /^waiting: this node will create a cluster unless/);
  const second = { ...enough, identity: { id: C, memberId: c } };
  t.match(buildStatus(second).cluster.health, /^waiting: name-b will create the cluster/);
  const met = buildStatus({ ...waiting, peers: new Map([peer(B, b)]), expect: 1 });
  t.match(met.cluster.health, /^waiting: a cluster was found/);
});

t.test("buildStatus() does not count a voter that could not take over", async (t) => {
  const reported = (...problems: ProblemId[]): string => {
    const [, other] = peer(B, b);
    const sick: Peer = { ...other, presence: other.presence && { ...other.presence, extra: { problems } } };
    return describeHealth(buildStatus(input([[B, sick], peer(C, c)])));
  };
  t.match(
    reported("a-node-is-catching-up"),
    /^degraded: 3 of 3 voters, tolerates no failure\. name-b is catching up\. /,
  );
  t.match(reported("a-log-is-full"), /^degraded: .* no failure\. name-b cannot append to its log\. /);
  t.match(
    reported("a-disk-is-nearly-full"),
    /^degraded: 3 of 3 voters, tolerates 1 more failure\. name-b is low on disk/,
  );
  const stuck = buildStatus({
    ...input([peer(B, b), peer(C, c)]),
    nodeProblems: [own("a-node-is-stuck", "it is")],
  });
  t.match(stuck, {
    cluster: { failuresTolerated: 0, health: /^no writes: / },
    problems: [{ severity: "critical", text: /name-a is stuck/ }, { text: "it is" }],
  });
  const full = buildStatus({
    ...input([peer(B, b), peer(C, c)]),
    nodeProblems: [own("a-disk-is-nearly-full", "so")],
  });
  t.match(full.cluster.health, /^no writes: 3 of 3 voters, the leader is low on disk space$/);
});

t.test("findNodeProblems() says what keeps a member from following", async (t) => {
  const { replica } = input([]);
  if (replica === null) throw new Error("a replica");
  const disk = { state: "ok", freeBytes: 9e9, watermarkBytes: 1e8 } as const;
  const nodeProblems = (change: Partial<ReplicaStatus>) =>
    findNodeProblems({
      name: "name-a",
      duplicate: null,
      damage: null,
      isRejoining: false,
      disk,
      replica: { ...replica, ...change },
    });
  t.strictSame(nodeProblems({ stalledMs: 300, entryWait: { ms: 300, reason: "No room." } }), []);
  t.match(nodeProblems({ stalledMs: 61_000, hungMs: 61_000 }), [
    { id: "a-node-is-stuck", text: /stuck at log entry 9 for 61 s/ },
  ]);
  t.match(nodeProblems({ stalledMs: 61_000 }), [
    { id: "a-node-is-catching-up", text: /applying one large write for 61 s/ },
  ]);
  t.strictSame(nodeProblems({ lagMs: 300 }), [], "normal under load");
  t.match(nodeProblems({ lagMs: 30_000, appliedIndex: 2 }), [
    { id: "a-node-is-catching-up", text: /catching up: .* entry 2\./ },
  ]);
  t.match(nodeProblems({ entryWait: { ms: 12_000, reason: "No room." } }), [
    { id: "a-log-is-full", text: /for 12 s\. No room\./ },
  ]);
  const position = { index: 7, term: 1 };
  const snapshot = { source: B, position, receivedBytes: 10, totalBytes: 40 };
  t.match(nodeProblems({ snapshot }), [{ id: "a-node-is-catching-up" }]);
  t.match(
    nodeProblems({ snapshot, replicaFault: "empty" }),
    [{ id: "a-node-is-catching-up" }],
    "the snapshot problem already covers it",
  );
});

t.test("findNodeProblems() reports a wrong clock, which does not stop a node from taking over", async (t) => {
  const disk = { state: "ok", freeBytes: 9e9, watermarkBytes: 1e8 } as const;
  const reported = (offMs: number, steppedBackMs = 0, apartMs = 0) =>
    findNodeProblems({
      name: "name-a",
      duplicate: null,
      damage: null,
      isRejoining: false,
      disk,
      replica: null,
      time: { offMs, apartMs, steppedBackMs },
    });
  t.strictSame(reported(0), []);
  t.match(reported(-7_200_000), [
    {
      id: "a-clock-is-wrong",
      text: /clock is 2 h behind the cluster's time/,
    },
  ]);
  t.match(reported(600_000, 3_600_000), [
    { text: /10 min ahead of/ },
    { id: "a-clock-is-wrong", text: /1 h ahead/ },
  ]);
  t.match(reported(0, 0, 3_600_000), [{ id: "a-clock-is-wrong", text: /are 1 h apart, and it is unclear/ }]);
  const { cluster, unready, problems } = buildStatus({
    ...input([peer(B, b), peer(C, c)]),
    nodeProblems: reported(600_000),
  });
  t.equal(cluster.health, "degraded: 3 of 3 voters, tolerates 1 more failure");
  t.match(problems, [{ text: /^This node's clock/ }]);
  t.equal(unready.leader, null);
});

t.test("buildStatus() names nodes that are unreachable because their cluster key differs", async (t) => {
  const keyMismatches = ["1", "2", "3", "4"].map((digit) => digit.repeat(32));
  const { cluster, problems } = buildStatus({ ...input([peer(B, b), peer(C, c)]), keyMismatches });
  t.match(cluster.health, /^degraded: 3 of 3 voters, tolerates 1 more failure/);
  t.match(problems, [{ text: /11111111, 22222222, 33333333 and 1 more: .* another cluster key/ }]);
});

t.test("buildStatus() tells a removed or lone node how to join", async (t) => {
  const { replica, ...rest } = input([]);
  if (replica === null) throw new Error("a replica");
  const keyMismatches = [B];
  const outcast = buildStatus({
    ...rest,
    keyMismatches,
    replica: { ...replica, leader: null, peers: null },
  });
  t.match(
    describeHealth(outcast),
    /^no quorum: 1 of 3 voters.*needs a join token.*run `trivet token create --join`/,
  );
  t.notMatch(describeHealth(outcast), /recover/, "the cluster is healthy, so there is nothing to recover");
  const alone = { ...replica, voters: [a] };
  const apart = describeHealth(buildStatus({ ...rest, keyMismatches, replica: alone }));
  t.match(
    apart,
    /^degraded: 1 of 1 voter.* To move this node to the other cluster, .*run `trivet token create --join`/,
  );
  const lost = { ...replica, leader: null, peers: null };
  const strangers = ["9".repeat(32)];
  const stranded = describeHealth(buildStatus({ ...rest, keyMismatches: strangers, replica: lost }));
  t.match(stranded, /^no quorum.* If the rest .* run `trivet recover` here, then .* run `trivet token/);
  const keys = { ...rest.keys, isProvisional: true };
  const provisional = describeHealth(buildStatus({ ...rest, keys, replica: alone }));
  t.match(
    provisional,
    /^HA: no, 1 of 1 voter.* This node has only a provisional key.*\/etc\/credstore\/trivet-key/,
  );
  t.strictSame(buildStatus({ ...rest, replica: alone }).problems, []);
});

t.test("buildStatus() reports a stuck database, and another cluster with the same name", async (t) => {
  const { replica, ...rest } = input([peer(B, b), peer(C, c)]);
  if (replica === null) throw new Error("a replica");
  t.ok(buildStatus({ ...rest, replica: { ...replica, stalledMs: 61_000, hungMs: 61_000 } }).raft.isStuck);
  t.notOk(
    buildStatus({ ...rest, replica: { ...replica, stalledMs: 61_000 } }).raft.isStuck,
    "slow is not stuck",
  );
  const apart = buildStatus({ ...rest, clusterId: "two", replica });
  t.match(describeHealth(apart), /name-b is in another cluster with the same name\..* name-c is in another/);
});

t.test("buildStatus() reports the problems of this node and of others", async (t) => {
  const [, other] = peer(B, b);
  const extra = { problems: ["a-disk-is-nearly-full", "from-a-later-version", 7] };
  const sick: Peer = { ...other, presence: other.presence && { ...other.presence, extra } };
  const gone: Peer = { ...sick, up: false };
  const nodeProblems = [own("data-is-corrupt", "a bit flipped")];
  const status = buildStatus({ ...input([[B, sick], peer(C, c)]), nodeProblems });
  t.equal(status.problems.length, 3);
  t.equal(ownProblems(status).length, 1);
  t.match(status.problems, [
    { id: "the-cluster-accepts-no-writes" },
    { id: "data-is-corrupt", text: "a bit flipped" },
    { id: "a-disk-is-nearly-full", text: "name-b is low on disk space." },
  ]);
  t.notMatch(
    problemsIn(buildStatus(input([[B, gone], peer(C, c)])).problems),
    /disk/,
    "the earlier problems of a node that is down are not shown",
  );
  const alone = buildStatus({ ...input([]), replica: null, nodeProblems });
  t.match(alone.cluster.health, /^damaged: .* out of service/);
});

t.test("findNodeProblems() reports damaged databases once, whichever part detected them", async (t) => {
  const disk = { state: "ok", freeBytes: 1, watermarkBytes: 0 } as const;
  const error = new TrivetError("store-damaged", "a bit flipped");
  const { replica } = input([]);
  if (replica === null) throw new Error("a replica");
  const idsOf = (damage: Damage | null) =>
    findNodeProblems({
      name: "name-a",
      duplicate: null,
      damage,
      isRejoining: false,
      disk,
      replica: { ...replica, replicaFault: "damaged" },
    }).map(({ id }) => id);
  t.strictSame(idsOf({ error, waitsFor: "the leader" }), ["data-is-corrupt"]);
  t.strictSame(idsOf(null), ["data-is-corrupt"]);
});

t.test("a damaged page that the others cannot repair now is reported, with advice", async (t) => {
  const { replica, ...rest } = input([peer(B, b), peer(C, c, { up: false })]);
  if (replica === null) throw new Error("a replica");
  const disk = { state: "ok", freeBytes: 9e9, watermarkBytes: 1e8 } as const;
  const replicaDamage = "app.db: page 4 of 9 is not what was written";
  const damaged = { ...replica, replicaDamage };
  const nodeProblems = findNodeProblems({
    name: "name-a",
    duplicate: null,
    damage: null,
    isRejoining: false,
    disk,
    replica: damaged,
  });
  t.match(nodeProblems, [
    {
      id: "a-database-page-is-corrupt",
      text: /app\.db: page 4 .* keeps serving/,
      remedy: /^Bring back the missing nodes/,
    },
  ]);
  const status = buildStatus({ ...rest, replica: damaged, nodeProblems });
  t.equal(status.raft.replicaDamage, replicaDamage);
  t.match(ownProblems(status), [/page 4/]);
  t.match(formatStatus(status), [
    /^degraded/,
    /^warning {2}name-c is unreachable/,
    /^ {9}Check the box's power/,
    /^ {9}See \S*docs\/troubleshooting\.md#a-node-is-unreachable$/,
    /^warning {2}Corrupt page on this node \(app\.db: page 4/,
    /^ {9}Bring back the missing nodes/,
    /^ {9}See \S*docs\/troubleshooting\.md#a-database-page-is-corrupt$/,
  ]);
  const { peers } = input([peer(B, b), peer(C, c)]);
  const tolerated = (found: typeof nodeProblems) =>
    buildStatus({ ...rest, peers, replica: damaged, nodeProblems: found }).cluster.failuresTolerated;
  t.strictSame(
    [tolerated([]), tolerated(nodeProblems)],
    [1, 0],
    "one more failure may leave no intact replica",
  );
  const fetching = { ...damaged, replicaFault: "doubtful" } as const;
  t.match(
    findNodeProblems({
      name: "name-a",
      duplicate: null,
      damage: null,
      isRejoining: false,
      disk,
      replica: fetching,
    }),
    [{ id: "a-database-page-is-corrupt", text: /serves no data until it has downloaded a snapshot/ }],
  );
});

t.test("buildPresence() does not announce a damaged member", async (t) => {
  const status = buildStatus(input([]));
  t.equal(buildPresence(status, []).memberId, a);
  const { extra } = buildPresence(status, []);
  t.strictSame(
    extra,
    { format: FORMAT, sqlMemoryBytes: SQL_MEMORY_BYTES, members: { voters, learners: [] } },
    "a leader announces the members",
  );
  const absent = { placement: null, cluster: null, keys: null, isAbsent: true };
  const reported = buildPresence(status, [own("data-is-corrupt")], absent);
  t.match(reported, { memberId: null, clusterId: "one", extra: { problems: ["data-is-corrupt"] } });
  const low = buildPresence(status, [own("a-disk-is-nearly-full")]);
  t.match(low, { memberId: a, extra: { problems: ["a-disk-is-nearly-full"] } });
  t.ok(announcedFormat(low));
  t.notOk(announcedFormat(null), "a node that was never seen has none");
});

t.test("buildStatus() reports the state of a new member before it knows the membership", async (t) => {
  const { replica, ...rest } = input([peer(B, b), peer(C, c)]);
  if (replica === null) throw new Error("a replica");
  const assessHealth = (change: Partial<ReplicaStatus>) =>
    buildStatus({ ...rest, replica: { ...replica, role: "learner", leader: b, ...change } }).cluster;
  const nobody = { voters: [], appliedIndex: 0 };
  t.match(assessHealth(nobody).health, /^waiting: this node is downloading the data/);
  t.match(assessHealth({ ...nobody, leader: null }).health, /^waiting: .* has not reached a leader yet$/);
  // The log starts with an old configuration, whose members have all been replaced since.
  const old = [A, B, C].map((nodeId) => memberIdOf(nodeId, "99999999"));
  t.match(assessHealth({ voters: old }), { voters: 0, health: /^waiting: this node is downloading/ });
  t.match(assessHealth({}).health, /^HA: yes/);
});

t.test("buildStatus() reports that no broker is reachable if this node runs none", async (t) => {
  const { node, ...rest } = input([peer(B, b, { up: false }), peer(C, c, { up: false })]);
  const links = [1, 2].map((port) => ({
    url: `mqtt://site:${port}`,
    nodeId: null,
    up: false,
    reason: "refused",
    code: "disconnected" as const,
  }));
  const healthWith = (given: Partial<StatusInput>, broker: string | null = null): string =>
    describeHealth(buildStatus({ ...rest, node: { ...node, broker }, links, ...given }));
  const why = /No broker is connected \(mqtt:\/\/site:1: refused, mqtt:\/\/site:2: refused\)/;
  t.match(healthWith({}), why);
  t.notMatch(healthWith({}), /trivet recover/, "it may be the only one that is cut off");
  t.match(healthWith({ replica: null, clusterId: null }), why);
  t.match(healthWith({}, "mqtt://here:1"), /trivet recover/);
  t.match(healthWith({ links: links.map((link, nth) => ({ ...link, up: nth === 0 })) }), /trivet recover/);
});

t.test("buildStatus() says why a read or a write would not be served here", async (t) => {
  const { replica, ...rest } = input([peer(B, b), peer(C, c)]);
  if (replica === null) throw new Error("a replica");
  const unready = (change: Partial<ReplicaStatus>, ids: readonly ProblemId[] = []) => {
    const nodeProblems = ids.map((id) => own(id));
    return buildStatus({
      ...rest,
      nodeProblems,
      replica: { ...replica, leader: b, role: "follower", ...change },
    }).unready;
  };
  const ready = { leader: null, store: null };
  t.strictSame(unready({}), ready);
  t.strictSame(unready({ lagMs: 300 }), ready, "normal under load");
  t.match(unready({ leader: null }), { leader: /^is missing \(no leader: 3 of 3/, store: null });
  const position = { index: 7, term: 1 };
  const snapshot = { source: B, position, receivedBytes: 10, totalBytes: 40, isPaused: false };
  t.match(unready({ snapshot }), { leader: null, store: /^is downloading a snapshot/ });
  t.strictSame(unready({ replicaFault: "diverged" }), ready, "other nodes serve its reads");
  t.match(unready({ appliedIndex: 0 }), { store: "has no data yet" });
  t.match(unready({ lagMs: Number.POSITIVE_INFINITY }), { store: /^is catching up from log entry 9/ });
  t.match(unready({ stalledMs: 60_000, hungMs: 60_000 }), { store: "is stuck at log entry 9" });
  t.strictSame(unready({}, ["a-disk-is-full"]), ready, "nothing has been written since");
  t.match(unready({ lagMs: 1 }, ["a-disk-is-full"]), { store: /^has no free space for entries after 9$/ });
  const entryWait = { ms: 2_000, reason: "No room." };
  t.match(unready({ lagMs: 1, entryWait }), { store: /^has no free space/ });
  t.match(unready({ leader: a }, ["a-disk-is-nearly-full"]), {
    leader: "cannot accept writes: name-a is low on disk space",
  });
  t.match(unready({ leader: a }, ["a-database-page-is-corrupt"]), ready, "it still serves");
  const full = ([nodeId, { presence, ...known }]: [string, Peer], id = "a-disk-is-full"): [string, Peer] => [
    nodeId,
    { ...known, presence: presence && { ...presence, extra: { problems: [id] } } },
  ];
  t.strictSame(buildStatus(input([full(peer(B, b)), peer(C, c)])).unready, ready);
  for (const third of [
    full(peer(C, c)),
    full(peer(C, c), "a-disk-is-nearly-full"),
    peer(C, c, { up: false }),
  ])
    t.match(buildStatus(input([full(peer(B, b)), third])).unready, {
      leader: /only 1 of 3 voters can store/,
    });
  const diverged = { ...replica, replicaFault: "diverged" } as const;
  t.match(buildStatus({ ...rest, peers: new Map(), replica: diverged }).unready, {
    store: /^is downloading a snapshot/,
  });
  t.match(buildStatus({ ...rest, clusterId: null, replica: null }).unready, {
    leader: /^is missing \(waiting: a cluster was found/,
    store: "is waiting to join a cluster",
  });
});

t.test(
  "buildStatus() of a spare reports what the leader announces, but does not announce it itself",
  async (t) => {
    const { replica, ...rest } = input([]);
    if (replica === null) throw new Error("a replica");
    const nothing = { voters: [], appliedIndex: 0, lastIndex: 0, commitIndex: 0, peers: null } as const;
    const blank: ReplicaStatus = { ...replica, ...nothing, role: "learner", leader: null, term: 0 };
    const statusWith = (peers: readonly [string, Peer][], change: Partial<ReplicaStatus> = {}) =>
      buildStatus({ ...rest, peers: new Map(peers), replica: { ...blank, ...change } });

    const reported = { members: { voters: [b, c], learners: [] as string[] } };
    const leaderIs = (nodeId: string, [id, { presence, ...known }]: [string, Peer]): [string, Peer] => {
      if (presence === null) throw new Error("a presence");
      const raft = { term: 7, leader: nodeId };
      const extra = id === nodeId ? { extra: reported } : {};
      return [id, { ...known, presence: { ...presence, raft, ...extra } }];
    };
    const cluster = [leaderIs(B, peer(B, b)), leaderIs(B, peer(C, c))];
    const status = statusWith(cluster);
    t.match(status, {
      raft: { role: "spare", term: 7, leader: { nodeId: B, name: "name-b" }, appliedIndex: 0 },
      cluster: { health: /^HA: no, 2 of 2 voters, .*; this node holds no data/, votersReachable: 2 },
      unready: { leader: null, store: null },
    });
    t.strictSame(
      status.members.map(({ name }) => name),
      ["name-b", "name-c"],
    );
    t.match(buildPresence(status, []), { role: "spare", raft: { leader: null } });

    // The node has not learned that it was removed.
    t.equal(statusWith(cluster, { voters: [a, b, c], appliedIndex: 9 }).raft.role, "spare");
    const away = [leaderIs(B, peer(B, b, { up: false })), peer(C, c, { up: false })];
    t.match(statusWith(away), {
      raft: { role: "spare", leader: null },
      problems: [
        { id: "there-is-no-quorum" },
        { text: "name-b is unreachable" },
        { text: "name-c is unreachable" },
      ],
      cluster: {
        health: /^no quorum: 0 of 2 voters/,
        votersReachable: 0,
      },
      unready: { leader: /^is missing/, store: "has no data, and no replica is reachable" },
    });

    // The leader was about to give it a replica, and is gone. Other nodes must not wait for data that it does not have.
    reported.members.learners.push(a);
    t.equal(buildPresence(statusWith(away), []).role, "spare");
  },
);
