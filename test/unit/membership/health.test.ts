import { t } from "tap";
import { assessHealth, headlineOf } from "../../../agent/core/status/health.ts";
import { createProblem } from "../../../agent/core/status/problems.ts";

const CASES = [
  { up: "a", down: "", leader: true, tolerates: 0, says: "HA: no, 1 of 1 voter, tolerates no failure" },
  { up: "ab", down: "", leader: true, tolerates: 0, says: "HA: no, 2 of 2 voters, tolerates no failure" },
  {
    up: "abc",
    down: "",
    leader: true,
    tolerates: 1,
    says: "HA: yes, 3 of 3 voters, tolerates 1 more failure",
  },
  {
    up: "abcde",
    down: "",
    leader: true,
    tolerates: 2,
    says: "HA: yes, 5 of 5 voters, tolerates 2 more failures",
  },
  {
    up: "ab",
    down: "c",
    leader: true,
    tolerates: 0,
    says: "degraded: 2 of 3 voters, tolerates no failure",
  },
  {
    up: "abcd",
    down: "e",
    leader: true,
    tolerates: 1,
    says: "degraded: 4 of 5 voters, tolerates 1 more failure",
  },
  {
    up: "a",
    down: "bc",
    leader: false,
    tolerates: -1,
    says: "no quorum: 1 of 3 voters",
  },
  {
    up: "abc",
    down: "",
    leader: true,
    impaired: 1,
    tolerates: 0,
    says: "degraded: 3 of 3 voters, tolerates no failure",
  },
  {
    up: "abcde",
    down: "",
    leader: true,
    impaired: 3,
    tolerates: 0,
    says: "degraded: 5 of 5 voters, tolerates no failure",
  },
  {
    up: "ab",
    down: "c",
    leader: true,
    impaired: 1,
    forked: 1,
    tolerates: -1,
    says: "no quorum: 2 of 3 voters, 1 of them with a conflicting log",
  },
  {
    up: "abc",
    down: "",
    leader: false,
    tolerates: 1,
    says: "no leader: 3 of 3 voters are holding an election",
  },
  {
    up: "abc",
    down: "",
    leader: true,
    full: true,
    tolerates: 1,
    says: "no writes: 3 of 3 voters, the leader is low on disk space",
  },
];

for (const { up, down, leader, tolerates, says, impaired = 0, forked = 0, full = false } of CASES) {
  t.test(`assessHealth(): ${says}`, async (t) => {
    const health = assessHealth({
      nodes: up.length + down.length,
      voters: up.length + down.length,
      votersReachable: up.length,
      impaired,
      forked,
      empty: 0,
      hasLeader: leader,
      isFull: full,
      cutOff: null,
    });
    const problems = down || impaired ? [createProblem("a-node-is-stuck", "c", "c is stuck.")] : [];
    t.equal(headlineOf(health, problems), says);
    t.equal(health.failuresTolerated, tolerates);
    t.equal(health.voters, up.length + down.length);
    t.equal(health.votersReachable, up.length);
  });
}
