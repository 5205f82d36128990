import { t } from "tap";
import type { Peer } from "../../../agent/core/bus/mesh/peer-table.ts";
import {
  type PlannerViewInput,
  plannedNodes,
} from "../../../agent/core/membership/controller/planner-view.ts";
import { PresenceHistory } from "../../../agent/core/placement/plan/roster.ts";
import { NO_NOTE } from "../../../agent/core/placement/score-note.ts";
import { memberIdOf } from "../../../agent/core/replica/member-id.ts";

const A = "a".repeat(32);
const B = "b".repeat(32);

t.test("plannedNodes(): a node that is down is never considered up, even by a new leader", async (t) => {
  const memberId = memberIdOf(A, "00000001");
  const members = { voters: [memberId], outgoing: [], learners: [] };
  const replica = { memberId, ...members, peers: [], commitIndex: 1 } as Partial<PlannerViewInput["replica"]>;
  const gone: Peer = { nodeId: B, epoch: 1, presence: null, up: false, suspect: false };
  const nodes = [A, B].map((nodeId) => ({ nodeId, name: "", seenDay: 1, isLeaving: false, revision: 1 }));
  const input: PlannerViewInput = {
    format: 0,
    nodes,
    clusterId: "one",
    replica: replica as PlannerViewInput["replica"],
    reports: new Map(),
    isRetired: () => false,
    isAvoided: () => false,
    self: { name: "a", note: NO_NOTE, upMs: 1_000 },
    history: new PresenceHistory(),
    peers: new Map([[B, gone]]),
    lostSinceMs: new Map([[B, 5_000]]),
    nowMs: 5_000,
  };
  const [leader, other] = plannedNodes(input);
  t.match(leader, { lostMs: 0 });
  t.ok(other !== undefined && other.lostMs > 0);

  t.test("a node that could not read the data gets no replica", async (t) => {
    const memberId = memberIdOf(B, "00000002");
    const planned = (format: number) => {
      const presence = { clusterId: "one", memberId, extra: { format } } as unknown as Peer["presence"];
      const peers = new Map([[B, { ...gone, up: true, presence }]]);
      return plannedNodes({ ...input, peers, format: 4 })[1];
    };
    t.match(planned(3)?.ineligible, /needs an upgrade/);
    t.equal(planned(3)?.memberId, null, "even if it would be the only second replica");
    t.notMatch(String(planned(4)?.ineligible), /needs an upgrade/);
    t.equal(planned(4)?.memberId, memberId);
  });

  t.test("a late presence does not get a node's current member removed", async (t) => {
    const old = memberIdOf(B, "00000002");
    const current = memberIdOf(B, "00000003");
    const planned = (state: { announced?: string; voter: string; learner?: string; active: string[] }) => {
      const { announced, voter, learner, active } = state;
      const learners = learner === undefined ? [] : [learner];
      const peers = [voter, ...learners].map((member) => {
        const isActive = active.includes(member);
        return { member, isActive, match: isActive ? 1 : 0 };
      });
      const presence = { clusterId: "one", memberId: announced } as Peer["presence"];
      return plannedNodes({
        ...input,
        replica: Object.assign({}, input.replica, { voters: [memberId, voter], learners, peers }),
        isRetired: (member) => member === old && voter !== old,
        peers: new Map([[B, { ...gone, up: true, presence }]]),
      })[1];
    };
    const returning = { voter: old, learner: current };
    const replaced = { memberId: current, formerMemberId: old };
    t.has(planned({ ...returning, active: [] }), replaced, "no member is announced");
    t.has(planned({ ...returning, announced: old, active: [current] }), replaced, "the old one still is");
    t.has(
      planned({ voter: old, announced: current, active: [] }),
      { memberId: old, formerMemberId: null },
      "the new one has not asked to join yet",
    );
    t.has(
      planned({ voter: old, active: [] }),
      { memberId: old, formerMemberId: null },
      "the node is starting",
    );
    t.has(
      planned({ voter: current, announced: old, active: [current] }),
      { memberId: current, formerMemberId: null },
      "a retired member is announced",
    );
    t.has(
      planned({ ...returning, announced: old, active: [old] }),
      { memberId: old, formerMemberId: current },
      "the old member is really back",
    );
  });
});
