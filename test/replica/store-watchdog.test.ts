import { t } from "tap";
import type { TrivetError } from "../../agent/platform/trivet-error.ts";
import type { DiskState } from "../../agent/replica/disk-state.ts";
import type { MemberReport } from "../../agent/replica/health/member-reports.ts";
import { StoreWatchdog } from "../../agent/replica/health/store-watchdog.ts";
import { ManualClock } from "../platform/manual-clock.ts";
import { testContext, testScope } from "../platform/test-scope.ts";
import { LEADER_STATUS } from "./sample-status.ts";

type ReplicaPart = ConstructorParameters<typeof StoreWatchdog>[0]["replica"];

/** A leader that has applied entry 5 and has been working on the entries up to 8 for a configurable time. Records its transfers. */
class Kept {
  readonly clock = new ManualClock();
  readonly reports = new Map<string, MemberReport>();
  readonly lines: string[] = [];
  yieldedTo: string[] = [];
  stalledMs = 0;
  lagMs = 0;
  isLeader = true;
  refusal: () => TrivetError | null = () => null;

  constructor() {
    const peers = ["b", "c", "learner"].map((member, nth) => ({
      ...{ member, match: nth, isActive: true },
      ...{ next: 1, state: "replicate" as const, isResting: false, rttMs: null },
    }));
    const kept = this;
    const replica: ReplicaPart = {
      applyingTo: 8,
      leadership: {
        get isLeader() {
          return kept.isLeader;
        },
        yieldTo: (to) => this.yieldedTo.push(to),
      },
      proposer: {
        refuseAll: (refusal) => {
          this.refusal = refusal;
        },
      },
      status: () => {
        const { stalledMs, lagMs } = this;
        return { ...LEADER_STATUS, voters: ["a", "b", "c"], peers, stalledMs, lagMs, appliedIndex: 5 };
      },
    };
    const logger = { log: (_level: string, message: string) => this.lines.push(message) };
    new StoreWatchdog({
      ...testContext(testScope(this.clock)),
      replica,
      reports: () => this.reports,
      store: { acceptDamage: async () => undefined },
      logger,
    });
  }

  tell(
    member: string,
    index: number,
    { disk = "ok" as DiskState, isStuck = false, isBehind = false } = {},
  ): void {
    const at = { term: 1, session: 1, sentMs: 1, replicaSinceMs: 0 };
    const digests = [{ index, hash: new Uint8Array(1) }];
    this.reports.set(member, { member, ...at, disk, isStuck, isBehind, isWhole: true, digests });
  }

  /** The members that it yields to during the next two checks. */
  next(): readonly string[] {
    this.yieldedTo = [];
    this.clock.advance(2_000);
    return [...new Set(this.yieldedTo)];
  }
}

t.test("a leader with a stuck database yields to a voter that has applied those entries", async (t) => {
  const kept = new Kept();
  for (const member of ["b", "c", "learner"]) kept.tell(member, 8);
  kept.stalledMs = 9_000;
  t.strictSame(kept.next(), [], "it may be a slow statement");
  t.equal(kept.refusal(), null);
  kept.stalledMs = 11_000;
  t.strictSame(kept.next(), ["c"]);
  t.match(kept.refusal(), { code: "not-leader" }, "writes are redirected to the new leader");
  kept.isLeader = false;
  t.strictSame(kept.next(), []);
  kept.stalledMs = 0;
  kept.next();
  t.equal(kept.refusal(), null);
  t.equal(kept.lines.length, 2, "the stall and its end are each logged once");
});

t.test(
  "an entry that is slow on all nodes causes no leader change, and writes are eventually rejected",
  async (t) => {
    const kept = new Kept();
    for (const member of ["b", "c"]) kept.tell(member, 7);
    kept.stalledMs = 60_000;
    t.strictSame(kept.next(), []);
    t.equal(kept.refusal(), null, "it may be an index over a large table");
    kept.stalledMs = 80_000;
    kept.next();
    t.match(kept.refusal(), { code: "store-stuck", message: /stuck for 80 s.*Nothing was changed/ });
    kept.tell("b", 8);
    t.strictSame(kept.next(), ["b"], "until a voter has applied it");
  },
);

t.test("a voter that is stuck, short of space or has not reported does not take over", async (t) => {
  const kept = new Kept();
  kept.tell("b", 9, { isStuck: true });
  kept.stalledMs = 60_000;
  t.strictSame(kept.next(), []);
  kept.tell("b", 9, { disk: "low" });
  t.strictSame(kept.next(), []);
  kept.reports.set("b", { ...(kept.reports.get("b") as MemberReport), disk: "ok", digests: [] });
  t.strictSame(kept.next(), [], "its replica is quarantined");
});

t.test("a single check is not enough to consider a database stuck", async (t) => {
  const kept = new Kept();
  kept.tell("b", 8);
  kept.stalledMs = 60_000;
  kept.clock.advance(1_000);
  t.strictSame(kept.yieldedTo, [], "a long query may have finished just now");
  kept.stalledMs = 0;
  t.strictSame(kept.next(), []);
});

t.test("a leader with a large backlog yields to a voter without one", async (t) => {
  const kept = new Kept();
  kept.tell("b", 9, { isBehind: true });
  kept.tell("c", 7);
  kept.lagMs = 4_000;
  t.strictSame(kept.next(), []);
  kept.lagMs = Number.POSITIVE_INFINITY;
  t.strictSame(kept.next(), [], "all of them are at the same entries");
  Object.assign(kept, { lagMs: 9_000, stalledMs: 8_900 });
  kept.tell("c", 9);
  t.strictSame(kept.next(), [], "it is running one long statement that the others have just finished");
  Object.assign(kept, { lagMs: Number.POSITIVE_INFINITY, stalledMs: 300 });
  kept.tell("c", 7);
  t.equal(kept.refusal(), null, "writes wait for them");
  kept.tell("c", 9);
  t.strictSame(kept.next(), ["c"]);
  t.match(kept.refusal(), { code: "not-leader" });
  kept.lagMs = 0;
  t.strictSame(kept.next(), []);
  t.strictSame(kept.lines, [], "it is not stuck");
});
