import { t } from "tap";
import {
  isForgotten,
  isOutnumbered,
  isOutranked,
  type OpenCluster,
} from "../../../agent/core/membership/cluster-merge.ts";
import { isAutomaticWrite } from "../../../agent/core/membership/own-kinds.ts";
import { hasQuorum } from "../../../agent/core/raft/quorum.ts";
import { memberIdOf } from "../../../agent/core/replica/member-id.ts";
import { KEY_RECORD, KEY_RECORD_BODY } from "../../../agent/core/security/keys/key-record.ts";
import { type PeerOverrides, peersOf } from "./peers-of.ts";

const idOf = (nth: number): string => `${nth}`.repeat(32);
const memberOf = (nth: number): string => memberIdOf(idOf(nth), "00000001");
const CLUSTER = "one";
/** The presence of node `nth` after it came back as a new member. */
const anew = (nth: number): PeerOverrides => ({
  clusterId: null,
  memberId: memberIdOf(idOf(nth), "00000002"),
});
const ELSEWHERE = "two";

/** Whether node 1 is outnumbered in a cluster of `voters` and `learners`. `others` are up, and announce a cluster ID or more. */
function isOutnumberedBy(
  others: Readonly<Record<number, string | null | PeerOverrides>>,
  voters: readonly number[],
  learners: readonly number[] = [],
  /** These nodes are also learners, under their new member IDs. */
  returned: readonly number[] = [],
): boolean {
  const peerOf = (announced: string | null | PeerOverrides): PeerOverrides =>
    typeof announced === "object" && announced !== null ? announced : { clusterId: announced };
  const peers = Object.entries(others).map(
    ([nth, announced]) => [idOf(Number(nth)), peerOf(announced)] as const,
  );
  const again = returned.map((nth) => memberIdOf(idOf(nth), "00000002"));
  const configuration = {
    voters: voters.map(memberOf),
    outgoing: [],
    learners: [...learners.map(memberOf), ...again],
  };
  return isOutnumbered(peersOf(Object.fromEntries(peers)), {
    id: CLUSTER,
    memberId: memberOf(1),
    members: [...configuration.voters, ...configuration.learners],
    couldElect: (members) => hasQuorum(configuration, members),
  });
}

t.test("a cluster without a quorum, while others wait for one", async (t) => {
  t.ok(isOutnumberedBy({ 3: null, 4: null }, [2], [1]), "its only voter is gone");
  t.ok(isOutnumberedBy({ 3: CLUSTER, 4: null }, [2], [1, 3]), "even if other members remain");
  t.notOk(isOutnumberedBy({}, [2], [1]), "with two nodes, one waits for the other");
  t.notOk(isOutnumberedBy({ 3: ELSEWHERE }, [2], [1]), "a node of another cluster does not count as waiting");
  t.notOk(isOutnumberedBy({ 4: null }, [1, 2, 3]), "as many nodes are down as are up");
  t.ok(isOutnumberedBy({ 4: null, 5: null }, [1, 2, 3]));
  t.notOk(
    isOutnumberedBy({ 2: CLUSTER, 4: null, 5: null }, [1, 2, 3]),
    "a quorum is up and will elect a leader",
  );
  t.ok(
    isOutnumberedBy({ 4: null, 5: null }, [1, 2, 3], [], [2]),
    "a node that came back as a new member counts once",
  );
  const leavers = { 3: anew(3), 4: anew(4) };
  t.notOk(isOutnumberedBy({ 2: { up: false }, ...leavers }, [1, 2, 3], [4]), "they may have had data");
  const blankLeader = { up: false, leader: idOf(2), extra: { cluster: { isBlank: true, size: 4 } } };
  t.ok(isOutnumberedBy({ 2: blankLeader, ...leavers }, [1, 2, 3], [4]), "they abandoned it before this node");
});

t.test("isOutranked() makes the smaller of two empty clusters yield", async (t) => {
  /** Whether the cluster `own` yields to one that announces `id` and `cluster`. */
  const givesWay = (own: { id: string; size: number }, id: string, cluster: Partial<OpenCluster>): boolean =>
    isOutranked(peersOf({ [idOf(2)]: { clusterId: id, leader: idOf(2), extra: { cluster } } }), own);
  const blank = { isBlank: true };
  t.ok(givesWay({ id: "a", size: 1 }, "b", { ...blank, size: 3 }));
  t.notOk(givesWay({ id: "b", size: 3 }, "a", { ...blank, size: 1 }));
  t.ok(
    givesWay({ id: "b", size: 2 }, "a", { ...blank, size: 2 }),
    "if the sizes are equal, one of them yields",
  );
  t.notOk(givesWay({ id: "a", size: 2 }, "b", { ...blank, size: 2 }));
  t.ok(
    givesWay({ id: "a", size: 3 }, "b", { isBlank: false, size: 1 }),
    "even a larger one yields to a cluster with data",
  );
  t.notOk(
    givesWay({ id: "a", size: 1 }, "a", { isBlank: false, size: 1 }),
    "a cluster does not yield to itself",
  );
});

t.test(
  "isAutomaticWrite() distinguishes an operator's writes from the cluster's automatic ones",
  async (t) => {
    const put = (kind: string, name = "x", body: Uint8Array = Buffer.from("{}")) =>
      isAutomaticWrite({ kind: "put", key: { kind, namespace: "", name }, body, revision: null });
    const keys = (isDue: boolean): Uint8Array =>
      KEY_RECORD_BODY.encode({ clusterId: "a", keys: [], inUse: 1, nodes: new Map(), revoked: [], isDue });
    for (const kind of ["access", "token", "setting", "anything"]) t.notOk(put(kind), kind);
    t.notOk(put("cluster", KEY_RECORD.name, keys(true)), "a request to rotate the cluster key");
    t.notOk(isAutomaticWrite({ kind: "compact", revision: 1 }));
    t.ok(put("cluster", KEY_RECORD.name, keys(false)));
    t.ok(put("cluster", "dissolved", Buffer.from('{"index":3}')));
    t.ok(put("node"));
    t.notOk(put("fleet", "enrolment"), "an operator has enrolled the site in a fleet");
    t.ok(
      put("fleet", "enrolment", Buffer.from('{"isFromFile":true}')),
      "the box can enrol again from its file",
    );
    t.ok(put("fleet", "fleet") && put("fleet-app"), "the broker has them");
    t.ok(isAutomaticWrite({ kind: "delete", key: { kind: "node", namespace: "", name: "x" }, revision: 3 }));
  },
);

t.test("a cluster whose voters have come back as new members", async (t) => {
  t.notOk(isOutnumberedBy({ 2: null, 3: null }, [1, 2, 3]), "with their original member IDs, they will join");
  t.ok(isOutnumberedBy({ 2: anew(2), 3: anew(3) }, [1, 2, 3]), "their votes do not exist any more");
  t.notOk(isOutnumberedBy({ 2: anew(2) }, [1, 2, 3]), "the third one may be the last that is needed");
  const silent = { clusterId: CLUSTER, memberId: null };
  t.notOk(
    isOutnumberedBy({ 2: silent, 3: silent }, [1, 2, 3]),
    "they have not announced their member IDs yet",
  );

  const own = { memberId: memberOf(1), members: [1, 2, 3].map(memberOf) };
  t.ok(isForgotten(peersOf({ [idOf(2)]: anew(2), [idOf(3)]: { clusterId: null } }), own));
  t.notOk(isForgotten(peersOf({ [idOf(2)]: anew(2) }), own), "a node that is down may have some of its data");
  t.notOk(isForgotten(peersOf({ [idOf(2)]: anew(2), [idOf(3)]: { clusterId: CLUSTER } }), own));
  t.notOk(isForgotten(peersOf({}), { ...own, members: [] }), "it does not know its members");
});
