import { t } from "tap";
import type { DiskState } from "../../../agent/core/replica/disk-state.ts";
import type { MemberReport } from "../../../agent/core/replica/health/member-reports.ts";
import { StoreWatchdog } from "../../../agent/core/replica/health/store-watchdog.ts";
import type { TrivetError } from "../../../agent/platform/trivet-error.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { testContext, testScope } from "../../harness/test-scope.ts";
import { LEADER_STATUS } from "./sample-status.ts";

type ReplicaPart = ConstructorParameters<typeof StoreWatchdog>[0]["replica"];

/** A leader that has applied entry 5 and has been working on the entries up to 8 for a configurable time. Records its transfers. */
class Scene {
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
      member,
      match: nth,
      isActive: true,
      next: 1,
      state: "replicate" as const,
      isResting: false,
      rttMs: null,
    }));
    const scene = this;
    const replica: ReplicaPart = {
      applyingTo: 8,
      leadership: {
        get isLeader() {
          return scene.isLeader;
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
    const at = { term: 1, epoch: 1, sentMs: 1, replicaSinceMs: 0 };
    const digests = [{ index, hash: new Uint8Array(1) }];
    this.reports.set(member, { member, ...at, disk, isStuck, isBehind, isIntact: true, digests });
  }

  /** The members that it yields to during the next two checks. */
  next(): readonly string[] {
    this.yieldedTo = [];
    this.clock.advance(2_000);
    return [...new Set(this.yieldedTo)];
  }
}

t.test("a leader with a stuck database yields to a voter that has applied those entries", async (t) => {
  const scene = new Scene();
  for (const member of ["b", "c", "learner"]) scene.tell(member, 8);
  scene.stalledMs = 9_000;
  t.strictSame(scene.next(), [], "it may be a slow statement");
  t.equal(scene.refusal(), null);
  scene.stalledMs = 11_000;
  t.strictSame(scene.next(), ["c"]);
  t.match(scene.refusal(), { code: "not-leader" }, "writes are redirected to the new leader");
  scene.isLeader = false;
  t.strictSame(scene.next(), []);
  scene.stalledMs = 0;
  scene.next();
  t.equal(scene.refusal(), null);
  t.equal(scene.lines.length, 2, "the stall and its end are each logged once");
});

t.test(
  "an entry that is slow on all nodes causes no leader change, and writes are eventually rejected",
  async (t) => {
    const scene = new Scene();
    for (const member of ["b", "c"]) scene.tell(member, 7);
    scene.stalledMs = 60_000;
    t.strictSame(scene.next(), []);
    t.equal(scene.refusal(), null, "it may be an index over a large table");
    scene.stalledMs = 80_000;
    scene.next();
    t.match(scene.refusal(), { code: "store-stuck", message: /stuck for 80 s.*Nothing was changed/ });
    scene.tell("b", 8);
    t.strictSame(scene.next(), ["b"], "until a voter has applied it");
  },
);

t.test("a voter that is stuck, short of space or has not reported does not take over", async (t) => {
  const scene = new Scene();
  scene.tell("b", 9, { isStuck: true });
  scene.stalledMs = 60_000;
  t.strictSame(scene.next(), []);
  scene.tell("b", 9, { disk: "low" });
  t.strictSame(scene.next(), []);
  scene.reports.set("b", { ...(scene.reports.get("b") as MemberReport), disk: "ok", digests: [] });
  t.strictSame(scene.next(), [], "its replica is quarantined");
});

t.test("a single check is not enough to consider a database stuck", async (t) => {
  const scene = new Scene();
  scene.tell("b", 8);
  scene.stalledMs = 60_000;
  scene.clock.advance(1_000);
  t.strictSame(scene.yieldedTo, [], "a long query may have finished just now");
  scene.stalledMs = 0;
  t.strictSame(scene.next(), []);
});

t.test("a leader with a large backlog yields to a voter without one", async (t) => {
  const scene = new Scene();
  scene.tell("b", 9, { isBehind: true });
  scene.tell("c", 7);
  scene.lagMs = 4_000;
  t.strictSame(scene.next(), []);
  scene.lagMs = Number.POSITIVE_INFINITY;
  t.strictSame(scene.next(), [], "all of them are at the same entries");
  Object.assign(scene, { lagMs: 9_000, stalledMs: 8_900 });
  scene.tell("c", 9);
  t.strictSame(scene.next(), [], "it is running one long statement that the others have just finished");
  Object.assign(scene, { lagMs: Number.POSITIVE_INFINITY, stalledMs: 300 });
  scene.tell("c", 7);
  t.equal(scene.refusal(), null, "writes wait for them");
  scene.tell("c", 9);
  t.strictSame(scene.next(), ["c"]);
  t.match(scene.refusal(), { code: "not-leader" });
  scene.lagMs = 0;
  t.strictSame(scene.next(), []);
  t.strictSame(scene.lines, [], "it is not stuck");
});
