import { t } from "tap";
import type { Configuration } from "../../../agent/core/raft/types.ts";
import type { AppliedMembership } from "../../../agent/core/replica/consensus/applier.ts";
import { MemberChanges } from "../../../agent/core/replica/member/member-changes.ts";
import { Waiters } from "../../../agent/platform/async/waiters.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";

const TARGET = { voters: ["a", "b", "c"], learners: [] };
/** The log position of the change. */
const POSITION = { index: 5, term: 2 };

/** A leader that has proposed the change to `TARGET`. The test controls what it applies and the terms in its log. */
class Scene {
  readonly clock = new ManualClock();
  readonly waiters = new Waiters(this.clock);
  readonly terms = new Map([[POSITION.index, POSITION.term]]);
  membership: AppliedMembership = appliedAt(1, { voters: ["a", "b"], outgoing: [], learners: [] });
  readonly raft = { configurationIndex: 1, termAt: (index: number) => this.terms.get(index) };
  hasQuorum = true;
  hasProposed = false;
  #tellProposed = (): void => undefined;
  readonly #proposed = new Promise<void>((resolve) => (this.#tellProposed = resolve));
  readonly changes = new MemberChanges({
    clock: this.clock,
    waiters: this.waiters,
    applier: this,
    leadership: { isLeader: true },
    reads: { confirmLeadership: () => (this.hasQuorum ? Promise.resolve() : new Promise(() => undefined)) },
    consensus: {
      raft: this.raft,
      changeConfiguration: () => {
        this.hasProposed = true;
        this.#tellProposed();
        return { kind: "proposed", ...POSITION };
      },
    },
  });
  readonly done = this.changes.change(TARGET, 1_000);

  static async begin(): Promise<Scene> {
    const scene = new Scene();
    await scene.#proposed;
    return scene;
  }

  apply(index: number, configuration: Configuration): void {
    this.membership = appliedAt(index, configuration);
    this.waiters.changed();
  }
}

function appliedAt(index: number, configuration: Configuration): AppliedMembership {
  return { index, configuration, retired: [] };
}

t.test(
  "change() proposes nothing if no quorum responds, because the entry would still bind the others",
  async (t) => {
    const scene = new Scene();
    scene.hasQuorum = false;
    await until("it asks", DEADLINE_MS, async () => (scene.clock.timers > 0 ? true : null));
    scene.clock.advance(1_000);
    await t.rejects(scene.done, { code: "no-quorum", message: /Nothing was changed/ });
    t.notOk(scene.hasProposed);
  },
);

t.test("change() does not undo another change that has overtaken it", async (t) => {
  const scene = new Scene();
  scene.raft.configurationIndex = 3;
  scene.apply(3, { voters: ["a", "b"], outgoing: [], learners: ["d"] });
  await t.rejects(scene.done, { code: "change-pending" });
  t.notOk(scene.hasProposed);
});

t.test("change() resolves once the target is applied, not during joint consensus", async () => {
  const scene = await Scene.begin();
  scene.apply(5, { ...TARGET, outgoing: ["a", "b"] });
  scene.apply(6, { ...TARGET, outgoing: [] });
  await scene.done;
});

t.test("change() reports success even if another change follows immediately", async () => {
  const scene = await Scene.begin();
  scene.apply(9, { voters: ["a"], outgoing: [], learners: [] });
  await scene.done;
});

t.test("change() rejects with not-leader if a newer leader's entry replaced it", async (t) => {
  const scene = await Scene.begin();
  scene.terms.set(5, 3);
  scene.apply(7, { voters: ["a"], outgoing: [], learners: [] });
  await t.rejects(scene.done, { code: "not-leader", message: /Nothing was changed/ });
});

t.test("change() does not guess the outcome of an entry that is no longer in the log", async (t) => {
  const scene = await Scene.begin();
  scene.terms.clear();
  scene.apply(900, { voters: ["a"], outgoing: [], learners: [] });
  await t.rejects(scene.done, { code: "outcome-unknown", message: /may or may not/ });
});

t.test("change() reports that nothing was done only if it was stopped before proposing", async (t) => {
  const scene = await Scene.begin();
  const stopping = new TrivetError("stopping", "This node is stopping: nothing was done.");
  scene.waiters.fail(stopping);
  await t.rejects(scene.done, { code: "outcome-unknown", message: /may or may not/ });
  await t.rejects(scene.changes.change(TARGET, 1_000), stopping);
});
