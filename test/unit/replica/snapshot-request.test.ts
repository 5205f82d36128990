import { t } from "tap";
import { memberIdOf } from "../../../agent/core/replica/member-id.ts";
import {
  chooseSource,
  isNeeded,
  minSnapshotIndex,
  type RequestingMember,
  type SnapshotRequest,
  snapshotSources,
} from "../../../agent/core/replica/snapshot-request.ts";

const [A, B, C] = ["a", "b", "c"].map((letter) => letter.repeat(32)) as [string, string, string];
const [a, b, c] = [A, B, C].map((node) => memberIdOf(node, "00000001")) as [string, string, string];

const MEMBER: RequestingMember = {
  id: c,
  leader: b,
  configuration: { voters: [a, b, c], outgoing: [], learners: [] },
  replicaNodes: [],
  baseIndex: 40,
  commitIndex: 50,
  appliedIndex: 45,
  fault: null,
  hasDamage: false,
};
const DIVERGED = { reason: "diverged", reference: a } as const satisfies SnapshotRequest;
const BEHIND: SnapshotRequest = { reason: "behind", leader: a, commitIndex: 50 };

t.test("a lagging member needs a snapshot until the log delivers the next entries", async (t) => {
  t.ok(isNeeded(BEHIND, MEMBER));
  t.notOk(isNeeded(BEHIND, { ...MEMBER, commitIndex: 51 }));
  t.equal(minSnapshotIndex(BEHIND, MEMBER), 46, "a snapshot of entries that it has applied is no use");
  t.strictSame(snapshotSources(BEHIND, MEMBER), [A, B], "the member that reported the lag is tried first");
});

t.test(
  "a quarantined replica needs a snapshot until it is replaced, and not one older than earlier reads",
  async (t) => {
    for (const want of [{ reason: "empty" }, DIVERGED] as const) {
      t.ok(isNeeded(want, { ...MEMBER, commitIndex: 99, fault: want.reason }));
      t.notOk(isNeeded(want, MEMBER));
      t.equal(minSnapshotIndex(want, MEMBER), 45);
      t.equal(
        minSnapshotIndex(want, { ...MEMBER, appliedIndex: 0 }),
        40,
        "the log must continue after the snapshot",
      );
    }
  },
);

t.test("any member can replace a lost replica, but only the leader a diverged one", async (t) => {
  t.strictSame(snapshotSources({ reason: "empty" }, MEMBER), [B, A]);
  t.strictSame(snapshotSources({ reason: "empty" }, { ...MEMBER, leader: null }), [A, B]);
  t.strictSame(snapshotSources(DIVERGED, MEMBER), [B]);
  t.strictSame(snapshotSources(DIVERGED, { ...MEMBER, leader: null }), []);
  t.strictSame(snapshotSources({ ...DIVERGED, reference: null }, { ...MEMBER, leader: c }), [], "not itself");
  t.strictSame(
    snapshotSources(DIVERGED, { ...MEMBER, leader: c }),
    [A],
    "a lone leader asks the member that judged it, which may have left",
  );
});

t.test("a doubtful replica needs a snapshot while in doubt, and any member can send it", async (t) => {
  const doubtful = { ...MEMBER, hasDamage: true };
  t.ok(isNeeded({ reason: "doubtful" }, doubtful));
  t.notOk(isNeeded({ reason: "doubtful" }, MEMBER));
  t.equal(minSnapshotIndex({ reason: "doubtful" }, doubtful), 45, "reads have seen the applied entries");
  t.strictSame(snapshotSources({ reason: "doubtful" }, doubtful), [B, A]);
  t.strictSame(
    snapshotSources({ reason: "doubtful" }, { ...doubtful, leader: c }),
    [A, B],
    "even if it is the leader",
  );
});

t.test("a node is not asked for data that it has lost itself", async (t) => {
  const id = memberIdOf(C, "00000002");
  const configuration = { ...MEMBER.configuration, learners: [id] };
  t.strictSame(snapshotSources({ reason: "empty" }, { ...MEMBER, id, configuration }), [B, A]);
});

t.test("chooseSource() returns to the leader after each other source", async (t) => {
  const attempts = [0, 1, 2, 3, 4, 5];
  t.strictSame(
    attempts.map((failures) => chooseSource([A, B, C], failures)),
    [A, B, A, C, A, B],
  );
  t.equal(chooseSource([A], 1), A);
  t.equal(chooseSource([], 1), undefined);
});

t.test("only a member that has lost its databases asks nodes that are not known to be members", async (t) => {
  const configuration = { voters: [], outgoing: [], learners: [] };
  const alone = { ...MEMBER, leader: null, configuration, replicaNodes: [A] };
  t.strictSame(snapshotSources({ reason: "empty" }, alone), [A]);
  t.strictSame(snapshotSources({ reason: "doubtful" }, alone), [], "that node may have no data either");
});
