import { t } from "tap";
import { type DiskState, DiskWatch } from "../../../agent/core/replica/disk-state.ts";
import { DiskPressure } from "../../../agent/core/replica/health/disk-pressure.ts";
import type { MemberReport } from "../../../agent/core/replica/health/member-reports.ts";
import { checkProposal, type Proposal } from "../../../agent/core/replica/proposal.ts";
import { InvariantError } from "../../../agent/platform/invariant.ts";
import type { TrivetError } from "../../../agent/platform/trivet-error.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { sqlWrite } from "../../harness/store/store-node.ts";
import { testScope } from "../../harness/test-scope.ts";

type ReplicaPart = ConstructorParameters<typeof DiskPressure>[0]["replica"];

/** A member with a configurable amount of free space. Records the calls to its replica. */
class Scene {
  readonly clock = new ManualClock();
  readonly asked: string[] = [];
  readonly reports = new Map<string, MemberReport>();
  readonly failures: unknown[] = [];
  readonly watch: DiskWatch;
  /** The outcome of a leadership transfer. */
  handOver: () => Promise<void> = async () => undefined;
  readonly size = { fileBytes: 0, usedBytes: 0 };
  free = 1_000;
  isLeader = true;
  refusal: (proposal?: Proposal) => TrivetError | null = () => null;

  constructor() {
    const scope = testScope(this.clock, (error) => this.failures.push(error));
    this.watch = new DiskWatch({
      space: { freeBytes: async () => this.free },
      watermarkBytes: 100,
      clock: this.clock,
      logger: { log: () => undefined },
      scope,
    });
    const peers = [
      { member: "b", match: 5, isActive: true },
      { member: "c", match: 9, isActive: true },
      { member: "d", match: 9, isActive: false },
      { member: "learner", match: 9, isActive: true },
    ].map((peer) => ({ ...peer, next: 1, state: "replicate" as const, isResting: false, rttMs: null }));
    const self = this;
    const replica: ReplicaPart = {
      leadership: {
        get isLeader() {
          return self.isLeader;
        },
        handOver: async (_timeoutMs, to) => {
          self.asked.push(`hand over to ${to}`);
          await self.handOver();
        },
      },
      proposer: {
        limitWrites: () => undefined,
        refuseWrites: (refusal) => {
          this.refusal = (proposal = checkProposal(sqlWrite([]))) => refusal(proposal);
        },
      },
      status: () => ({ voters: ["a", "b", "c", "d"], peers }),
      pauseStoring: () => this.asked.push("hold"),
      resumeStoring: () => this.asked.push("release"),
    };
    new DiskPressure({
      scope,
      store: { size: this.size, vacuum: async () => true },
      replica,
      disk: this.watch,
      reports: () => this.reports,
      isEssential: (proposal) => proposal.kind === "objects",
      onFailed: (error) => this.failures.push(error),
    });
  }

  tell(member: string, disk: DiskState, { isStuck = false, hasReplica = true } = {}): void {
    const at = { term: 1, epoch: 1, sentMs: 1, replicaSinceMs: 0 };
    const digests = hasReplica ? [{ index: 5, hash: new Uint8Array(1) }] : [];
    this.reports.set(member, { member, ...at, disk, isStuck, isBehind: false, isIntact: true, digests });
  }

  /** Sets the free space and waits for the next disk check. */
  async have(free: number): Promise<readonly string[]> {
    this.free = free;
    this.asked.length = 0;
    this.clock.advance(1_000);
    for (let round = 0; round < 3; round++) {
      await new Promise((resolve) => setImmediate(resolve));
      this.clock.advance(1_000);
    }
    return [...new Set(this.asked)];
  }
}

t.test("DiskPressure transfers leadership to the most up-to-date voter with free space", async (t) => {
  const scene = new Scene();
  await scene.watch.start();
  scene.tell("b", "ok");
  scene.tell("c", "low");
  for (const member of ["d", "learner"]) scene.tell(member, "ok");
  t.strictSame(await scene.have(1_000), []);
  t.equal(scene.refusal(), null);
  t.strictSame(await scene.have(50), ["hand over to b"]);
  t.match(scene.refusal(), { code: "not-leader" }, "writes are redirected to the new leader");
  scene.tell("c", "ok", { isStuck: true });
  t.strictSame(await scene.have(50), ["hand over to b"], "c is stuck");
  scene.tell("c", "ok");
  t.strictSame(await scene.have(50), ["hand over to c"]);
  scene.isLeader = false;
  t.strictSame(await scene.have(50), []);
});

t.test("DiskPressure keeps leadership if the others have free space but no usable replica", async (t) => {
  const scene = new Scene();
  await scene.watch.start();
  for (const member of ["b", "c"]) scene.tell(member, "ok", { hasReplica: false });
  t.strictSame(await scene.have(50), [], "the new leader would only transfer it back");
  t.match(scene.refusal(), { code: "disk-full" });
  scene.tell("b", "ok");
  t.strictSame(await scene.have(50), ["hand over to b"], "it transfers once that replica is usable");
});

t.test("DiskPressure logs a failed transfer and continues", async (t) => {
  const scene = new Scene();
  await scene.watch.start();
  scene.tell("b", "ok");
  const broken = new InvariantError("broken");
  scene.handOver = () => Promise.reject(broken);
  t.strictSame(await scene.have(50), ["hand over to b"]);
  t.ok(scene.failures.length > 0);
  t.ok(scene.failures.every((failure) => failure === broken));
});

t.test("DiskPressure rejects writes while no voter has free space", async (t) => {
  const scene = new Scene();
  await scene.watch.start();
  for (const member of ["b", "c"]) scene.tell(member, "low");
  t.strictSame(await scene.have(50), []);
  t.match(scene.refusal(), { code: "disk-full", message: /Nothing was changed.*to unblock writes/ });
  const needed: Proposal = { kind: "objects", session: null, writes: [] };
  t.equal(scene.refusal(needed), null, "a write that may free space is accepted");
  t.strictSame(await scene.have(10), ["hold"], "and applies nothing when it is full");
  t.match(scene.refusal(), { code: "disk-full" });
  t.match(scene.refusal(needed), { code: "disk-full" });
  t.strictSame(await scene.have(60), ["release"]);
  await scene.have(200);
  t.match(
    scene.refusal(),
    { code: "disk-full", message: /most voters/ },
    "the other disks would fill up permanently",
  );
  scene.tell("b", "ok");
  await scene.have(200);
  t.equal(scene.refusal(), null);
});

t.test("DiskPressure counts growth and free pages before the disk shows them", async (t) => {
  const scene = new Scene();
  await scene.watch.start();
  await scene.have(200);
  Object.assign(scene.size, { fileBytes: 150, usedBytes: 150 });
  t.match(scene.refusal(), { code: "disk-full" });
  await scene.have(50);
  t.match(scene.refusal(), { code: "disk-full" });
  scene.size.usedBytes = 10;
  t.equal(scene.refusal(), null);
});
