import { t } from "tap";
import type { ProgressState } from "../../../agent/core/raft/progress.ts";
import type { MemberReport } from "../../../agent/core/replica/health/member-reports.ts";
import { StoreWatchdog } from "../../../agent/core/replica/health/store-watchdog.ts";
import { memberIdOf } from "../../../agent/core/replica/member-id.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { scopeFor, testContext } from "../../harness/test-scope.ts";
import { LEADER_STATUS } from "./sample-status.ts";

const memberOf = (letter: string, incarnation = "00000001") => memberIdOf(letter.repeat(32), incarnation);
const A = memberOf("a");
const B = memberOf("b");
const C = memberOf("c");

/** A leader with a damaged replica, and two other members whose state it does not know yet. */
class Damaged {
  readonly clock = new ManualClock();
  readonly reports = new Map<string, MemberReport>();
  readonly states = new Map<string, ProgressState>();
  readonly silent = new Set<string>();
  role: "leader" | "follower" = "leader";
  damage: string | null = "app.db: page 4 of 9 is not what was written";
  accepted = 0;

  constructor(others: readonly string[] = [B, C]) {
    new StoreWatchdog({
      ...testContext(scopeFor(t, this.clock)),
      replica: {
        applyingTo: 9,
        leadership: { isLeader: true, yieldTo: () => undefined },
        proposer: { refuseAll: () => undefined },
        status: () => ({
          ...LEADER_STATUS,
          memberId: A,
          role: this.role,
          replicaDamage: this.damage,
          voters: [A, ...others],
          peers: others.map((member) => {
            const state = this.states.get(member) ?? "replicate";
            return {
              member,
              match: 9,
              next: 10,
              state,
              isActive: !this.silent.has(member),
              isResting: false,
              rttMs: null,
            };
          }),
        }),
      },
      reports: () => this.reports,
      store: {
        acceptDamage: async () => {
          this.accepted += 1;
          this.damage = null;
        },
      },
    });
  }

  tell(member: string, isIntact: boolean): void {
    const at = { term: 1, epoch: 1, sentMs: 1, replicaSinceMs: 0 };
    const store = { disk: "ok" as const, isStuck: false, isBehind: false, isIntact };
    this.reports.set(member, { member, ...at, ...store, digests: [] });
  }

  /** Advances the time, and returns how often the leader has accepted the damage so far. */
  after(seconds: number): number {
    for (let passed = 0; passed < seconds; passed++) this.clock.advance(1_000);
    return this.accepted;
  }
}

t.test(
  "a damaged replica is accepted once all other members have reported for a while that theirs is not intact either",
  async (t) => {
    const leader = new Damaged();
    leader.tell(B, false);
    t.equal(leader.after(60), 0, "c has not reported");
    leader.tell(C, true);
    t.equal(leader.after(60), 0, "c has an intact replica");
    leader.states.set(C, "snapshot");
    t.equal(leader.after(9), 0);
    leader.tell(B, true);
    t.equal(leader.after(1), 0);
    leader.tell(B, false);
    t.equal(leader.after(10), 0, "the condition has not held long enough without a break");
    t.equal(leader.after(2), 1);
    t.equal(leader.after(60), 1, "once");
  },
);

t.test(
  "a damaged replica is not accepted while another member is down, by a follower, or by a lone member",
  async (t) => {
    const leader = new Damaged();
    for (const member of [B, C]) leader.tell(member, false);
    leader.silent.add(C);
    t.equal(leader.after(60), 0);
    leader.silent.clear();
    leader.role = "follower";
    t.equal(leader.after(60), 0);
    t.equal(new Damaged([]).after(60), 0, "no other member would receive it");
  },
);

t.test("a node that has rejoined as a new member responds for its former member", async (t) => {
  const returned = memberOf("c", "00000002");
  const leader = new Damaged([B, C, returned]);
  leader.silent.add(C);
  leader.tell(B, false);
  leader.tell(returned, true);
  leader.states.set(returned, "snapshot");
  t.equal(leader.after(60), 1);
});
