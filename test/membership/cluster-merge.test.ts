import { t } from "tap";
import {
  isForgotten,
  isOutnumbered,
  isOutranked,
  type OpenCluster,
} from "../../agent/membership/cluster-merge.ts";
import { isOwnWork } from "../../agent/membership/own-kinds.ts";
import { hasQuorum } from "../../agent/raft/quorum.ts";
import { memberIdOf } from "../../agent/replica/member-id.ts";
import { KEY_RECORD, KEY_RECORD_BODY } from "../../agent/security/keys/key-record.ts";
import { peersOf, type ToldPeer } from "./told-peers.ts";

const idOf = (nth: number): string => `${nth}`.repeat(32);
const memberOf = (nth: number): string => memberIdOf(idOf(nth), "00000001");
const CLUSTER = "one";
/** Of node `nth`, which came back as another member. */
const anew = (nth: number): ToldPeer => ({ clusterId: null, memberId: memberIdOf(idOf(nth), "00000002") });
const ELSEWHERE = "two";

/** Of node 1, in a cluster of `voters` and `learners`: `others` are up, and tell which cluster they belong to, or more. */
function isOutnumberedBy(
  others: Readonly<Record<number, string | null | ToldPeer>>,
  voters: readonly number[],
  learners: readonly number[] = [],
  /** Learners, too, as the members that these nodes came back as. */
  returned: readonly number[] = [],
): boolean {
  const toldBy = (told: string | null | ToldPeer): ToldPeer =>
    typeof told === "object" && told !== null ? told : { clusterId: told };
  const peers = Object.entries(others).map(([nth, told]) => [idOf(Number(nth)), toldBy(told)] as const);
  const again = returned.map((nth) => memberIdOf(idOf(nth), "00000002"));
  const configuration = {
    voters: voters.map(memberOf),
    outgoing: [],
    learners: [...learners.map(memberOf), ...again],
  };
  return isOutnumbered(peersOf(Object.fromEntries(peers)), {
    ...{ id: CLUSTER, memberId: memberOf(1), members: [...configuration.voters, ...configuration.learners] },
    couldElect: (members) => hasQuorum(configuration, members),
  });
}

t.test("a cluster without a quorum, while others wait for one", async (t) => {
  t.ok(isOutnumberedBy({ 3: null, 4: null }, [2], [1]), "its only voter is gone");
  t.ok(isOutnumberedBy({ 3: CLUSTER, 4: null }, [2], [1, 3]), "and others of it stay behind, too");
  t.notOk(isOutnumberedBy({}, [2], [1]), "of two nodes, one waits for the other");
  t.notOk(isOutnumberedBy({ 3: ELSEWHERE }, [2], [1]), "one of another cluster does not wait");
  t.notOk(isOutnumberedBy({ 4: null }, [1, 2, 3]), "as many are away as are here");
  t.ok(isOutnumberedBy({ 4: null, 5: null }, [1, 2, 3]));
  t.notOk(isOutnumberedBy({ 2: CLUSTER, 4: null, 5: null }, [1, 2, 3]), "a quorum is here: it will elect");
  t.ok(
    isOutnumberedBy({ 4: null, 5: null }, [1, 2, 3], [], [2]),
    "a node that came back as another member is one node",
  );
  const leavers = { 3: anew(3), 4: anew(4) };
  t.notOk(isOutnumberedBy({ 2: { up: false }, ...leavers }, [1, 2, 3], [4]), "they may have held something");
  const blankLeader = { up: false, leader: idOf(2), extra: { cluster: { isBlank: true, size: 4 } } };
  t.ok(isOutnumberedBy({ 2: blankLeader, ...leavers }, [1, 2, 3], [4]), "they gave it up before this one");
});

t.test("isOutranked() lets the smaller of two clusters give way that hold nothing", async (t) => {
  /** Of a cluster `own`, which meets one that tells this of itself. */
  const givesWay = (own: { id: string; size: number }, id: string, cluster: Partial<OpenCluster>): boolean =>
    isOutranked(peersOf({ [idOf(2)]: { clusterId: id, leader: idOf(2), extra: { cluster } } }), own);
  const blank = { isBlank: true };
  t.ok(givesWay({ id: "a", size: 1 }, "b", { ...blank, size: 3 }));
  t.notOk(givesWay({ id: "b", size: 3 }, "a", { ...blank, size: 1 }));
  t.ok(givesWay({ id: "b", size: 2 }, "a", { ...blank, size: 2 }), "of one size, one of them goes");
  t.notOk(givesWay({ id: "a", size: 2 }, "b", { ...blank, size: 2 }));
  t.ok(
    givesWay({ id: "a", size: 3 }, "b", { isBlank: false, size: 1 }),
    "a larger one, too, to one with data",
  );
  t.notOk(givesWay({ id: "a", size: 1 }, "a", { isBlank: false, size: 1 }), "that is the same one");
});

t.test("isOwnWork() tells what an operator has made from what the cluster writes by itself", async (t) => {
  const put = (kind: string, name = "x", body: Uint8Array = Buffer.from("{}")) =>
    isOwnWork({ kind: "put", key: { kind, namespace: "", name }, body, revision: null });
  const keys = (isDue: boolean): Uint8Array =>
    KEY_RECORD_BODY.encode({ clusterId: "a", keys: [], inUse: 1, nodes: new Map(), revoked: [], isDue });
  for (const kind of ["access", "token", "setting", "anything"]) t.notOk(put(kind), kind);
  t.notOk(put("cluster", KEY_RECORD.name, keys(true)), "the order to replace the cluster key");
  t.notOk(isOwnWork({ kind: "compact", revision: 1 }));
  t.ok(put("cluster", KEY_RECORD.name, keys(false)));
  t.ok(put("cluster", "farewell", Buffer.from('{"index":3}')));
  t.ok(put("node"));
  t.notOk(put("fleet", "enrolment"), "somebody has made the site one of a fleet");
  t.ok(put("fleet", "enrolment", Buffer.from('{"isFromFile":true}')), "its box can do it again");
  t.ok(put("fleet", "fleet") && put("fleet-app"), "the broker has them");
  t.ok(isOwnWork({ kind: "delete", key: { kind: "node", namespace: "", name: "x" }, revision: 3 }));
});

t.test("a cluster whose voters have come back as other members", async (t) => {
  t.notOk(isOutnumberedBy({ 2: null, 3: null }, [1, 2, 3]), "as they were named, they will join");
  t.ok(isOutnumberedBy({ 2: anew(2), 3: anew(3) }, [1, 2, 3]), "their votes do not exist any more");
  t.notOk(isOutnumberedBy({ 2: anew(2) }, [1, 2, 3]), "the third one may be the last that is needed");
  const silent = { clusterId: CLUSTER, memberId: "" };
  t.notOk(isOutnumberedBy({ 2: silent, 3: silent }, [1, 2, 3]), "they do not say yet which members they are");

  const own = { memberId: memberOf(1), members: [1, 2, 3].map(memberOf) };
  t.ok(isForgotten(peersOf({ [idOf(2)]: anew(2), [idOf(3)]: { clusterId: null } }), own));
  t.notOk(isForgotten(peersOf({ [idOf(2)]: anew(2) }), own), "who is away may have something of it");
  t.notOk(isForgotten(peersOf({ [idOf(2)]: anew(2), [idOf(3)]: { clusterId: CLUSTER } }), own));
  t.notOk(isForgotten(peersOf({}), { ...own, members: [] }), "it does not know who belongs to it");
});
