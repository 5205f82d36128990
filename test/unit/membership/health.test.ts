import { t } from "tap";
import { assessHealth, describeHealth } from "../../../agent/core/membership/view/health.ts";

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
    says: "degraded: 2 of 3 voters, tolerates no failure. c is unreachable",
  },
  {
    up: "abcd",
    down: "e",
    leader: true,
    tolerates: 1,
    says: "degraded: 4 of 5 voters, tolerates 1 more failure. e is unreachable",
  },
  {
    up: "a",
    down: "bc",
    leader: false,
    tolerates: -1,
    says: "no quorum: 1 of 3 voters. b and c are unreachable. Bring the missing voters back. If they are permanently lost, run `trivet recover` on the node whose data you want to keep",
  },
  {
    up: "ab",
    down: "c",
    awayMs: 200_000,
    leader: true,
    tolerates: 0,
    says: "degraded: 2 of 3 voters, tolerates no failure. c is unreachable (for 3 min 20 s)",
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
    says: "no quorum: 2 of 3 voters, 1 of them with a conflicting log. c is unreachable. Bring the missing voters back. If they are permanently lost, run `trivet recover` on the node whose data you want to keep",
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

for (const {
  up,
  down,
  leader,
  tolerates,
  says,
  impaired = 0,
  forked = 0,
  awayMs = 0,
  full = false,
} of CASES) {
  t.test(`assessHealth(): ${says}`, async (t) => {
    const health = assessHealth({
      nodes: up.length + down.length,
      reachable: [...up],
      impaired,
      forked,
      unreachable: [...down],
      unreachableMs: awayMs,
      hasLeader: leader,
      isFull: full,
      cutOff: null,
    });
    t.equal(describeHealth(health), `${says}.`);
    t.equal(health.failuresTolerated, tolerates);
    t.equal(health.voters, up.length + down.length);
    t.equal(health.votersReachable, up.length);
  });
}
