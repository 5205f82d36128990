import { t } from "tap";
import {
  announcedMembers,
  isMember,
  reachableLeader,
  replicaHolders,
  routeReads,
} from "../../../agent/core/membership/presence.ts";
import { memberIdOf } from "../../../agent/core/replica/member-id.ts";
import { type PeerOverrides, peersOf } from "./peers-of.ts";

const [A, B, C, D] = ["a", "b", "c", "d"].map((letter) => letter.repeat(32)) as [
  string,
  string,
  string,
  string,
];
const idOf = (nodeId: string): string => memberIdOf(nodeId, "00000001");
const members = { voters: [A, B, C].map(idOf), learners: [] };

t.test("reachableLeader() returns the leader of the newest term, as long as it is up", async (t) => {
  const leader = (announced: Readonly<Record<string, PeerOverrides>>) =>
    reachableLeader(peersOf(announced), "one");
  t.strictSame(leader({ [A]: {}, [B]: {} }), { member: idOf(A), term: 5 });
  t.strictSame(leader({ [A]: {}, [B]: { leader: B, term: 6 } }), { member: idOf(B), term: 6 });
  t.equal(leader({ [A]: { up: false }, [B]: {} }), null, "the others have not noticed yet");
  t.equal(leader({ [A]: {}, [C]: { leader: B, term: 6 } }), null, "a leader of an older term does not count");
  t.equal(leader({ [A]: { memberId: null } }), null, "it takes no part");
});

t.test("announcedMembers() accepts only valid members", async (t) => {
  const heard = (announced: unknown) =>
    announcedMembers(peersOf({ [A]: { extra: { members: announced } } }), "one");
  t.strictSame(heard(members), { ...members, outgoing: [], leader: idOf(A), term: 5 });
  for (const announced of [null, "a", {}, { voters: ["x"], learners: [] }, { voters: members.voters }])
    t.equal(heard(announced), null);
});

t.test("replicaHolders() returns a different order on each node, with unhealthy nodes last", async (t) => {
  const peers = peersOf({
    [A]: {},
    [B]: { extra: { problems: ["a-replica-has-diverged"] } },
    [C]: { role: "standby" },
    [D]: { role: "spare" },
    ["e".repeat(32)]: { clusterId: "two" },
    ["f".repeat(32)]: { up: false },
  });
  const holdersFor = (nodeId: string) =>
    replicaHolders(peers, "one", nodeId).map((holder) => [holder.nodeId, holder.isSound]);
  t.strictSame(holdersFor("0".repeat(32)), [
    [A, true],
    [B, false],
    [C, true],
  ]);
  t.strictSame(holdersFor(`b${"f".repeat(31)}`), [
    [C, true],
    [A, true],
    [B, false],
  ]);
  const lost = replicaHolders(peersOf({ [A]: { leader: null } }), "one", D);
  t.strictSame(lost, [{ nodeId: A, isSound: false }], "without a leader, it may be out of the cluster");
});

t.test(
  "isMember() trusts the local log while it follows a leader, and otherwise the leader's presence",
  async (t) => {
    const heard = { ...members, outgoing: [], leader: idOf(A), term: 5 };
    const own = { ...members, outgoing: [], memberId: idOf(C), leader: null };
    t.ok(isMember(own, () => heard));
    t.ok(
      isMember(own, () => null),
      "there is no leader",
    );
    const without = { ...heard, voters: [A, B].map(idOf) };
    t.notOk(
      isMember(own, () => without),
      "it was removed while it was down",
    );
    t.ok(
      isMember({ ...own, leader: idOf(A) }, () => without),
      "the leader's presence may be outdated",
    );
    t.notOk(
      isMember({ ...own, memberId: idOf(D), leader: idOf(A) }, () => heard),
      "it has yet to join",
    );
  },
);

t.test("routeReads() reads locally unless another node can do better", async (t) => {
  const place = (isPart: boolean, replicaFault: "diverged" | null, othersHaveReplica: boolean) =>
    routeReads({ isMember: isPart, replicaFault, othersHaveReplica });
  t.equal(place(true, null, true), "here");
  t.equal(place(true, "diverged", true), "elsewhere");
  t.equal(place(true, "diverged", false), "here");
  t.equal(place(false, null, true), "elsewhere");
  t.equal(place(false, null, false), "nowhere");
});
