import { t } from "tap";
import { Journal } from "../../../agent/core/status/journal.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { sampleStatus } from "../../harness/api/sample-status.ts";

t.test("the journal names a node that was first known by its id alone", async (t) => {
  const journal = new Journal(systemClock);
  const { raft, members } = sampleStatus();
  const nodeId = "63ce83bf15d0";
  const led = { ...raft, leader: { nodeId, name: "63ce83bf", api: null } };
  const texts = (): readonly string[] => journal.events.map(({ text }) => text);
  journal.onStatus({ raft: led, members: [] });
  t.strictSame(texts(), ["63ce83bf became the leader"]);
  const named = members.map((member) => ({ ...member, nodeId, name: "shop-2" }));
  journal.onStatus({ raft: led, members: named });
  t.strictSame(texts(), ["shop-2 became the leader"]);
  journal.onStatus({
    raft: led,
    members: named.map((member) => ({ ...member, name: "", reachable: false })),
  });
  t.strictSame(texts(), ["shop-2 became the leader", "shop-2 is unreachable"]);
});

t.test("a member keeps its name long after its last event", async (t) => {
  const journal = new Journal(systemClock);
  const { raft, members } = sampleStatus();
  const [member] = members;
  if (member === undefined) throw new Error("a member");
  const of = (id: string) => ({ ...member, nodeId: id, memberId: id, name: `name-${id}`, reachable: true });
  const quiet = of("quiet");
  const busy = of("busy");
  journal.onStatus({ raft, members: [quiet, busy] });
  journal.onStatus({ raft, members: [{ ...quiet, reachable: false }, busy] });
  for (let nth = 0; nth < 100; nth++)
    journal.onStatus({
      raft,
      members: [
        { ...quiet, reachable: false },
        { ...busy, reachable: nth % 2 > 0 },
      ],
    });
  t.notOk(journal.events.some(({ text }) => text.includes("quiet")));
  journal.onStatus({ raft, members: [quiet, busy] });
  t.equal(journal.events.at(-1)?.text, "name-quiet is reachable");
});

t.test("a voter that becomes a standby gets one event per step", async (t) => {
  const journal = new Journal(systemClock);
  const { raft, members } = sampleStatus();
  const [member] = members;
  if (member === undefined) throw new Error("a member");
  const as = (role: typeof member.role) => ({ ...member, name: "shop-2", role });
  journal.onStatus({ raft, members: [as("voter")] });
  // During joint consensus, it is both an outgoing voter and a learner.
  for (let nth = 0; nth < 3; nth++) journal.onStatus({ raft, members: [as("outgoing"), as("learner")] });
  journal.onStatus({ raft, members: [as("learner")] });
  const texts = journal.events.map(({ text }) => text).filter((text) => !text.includes("leader"));
  t.strictSame(texts, ["shop-2 is giving up its vote", "shop-2 is now a standby"]);
});
