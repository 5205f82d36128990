import { setImmediate as settle } from "node:timers/promises";
import t from "tap";
import { Applier } from "../../../agent/core/replica/consensus/applier.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { StoreNode } from "../../harness/store/store-node.ts";
import { testScope } from "../../harness/test-scope.ts";

t.test(
  "Applier collects entries after a batch: briefly for a watcher, and not for a waiting caller",
  async (t) => {
    const node = await StoreNode.create();
    t.teardown(() => node.remove());
    const clock = new ManualClock();
    let onBatch = (): void => undefined;
    const applier = new Applier({
      scope: testScope(clock),
      clock,
      store: node.store,
      onApplied: () => undefined,
      onBatch: () => onBatch(),
      onFailed: t.threw,
      entries: (from, to) =>
        Array.from({ length: to - from + 1 }, (_, nth) => ({ kind: "noop", index: from + nth, term: 1 })),
    });
    /** Resolves with the last entry that is applied after `act`, without more time passing. */
    const after = async (act: () => void): Promise<number> => {
      act();
      if (applier.batchEndIndex > applier.appliedIndex)
        await new Promise<void>((resolve) => {
          onBatch = resolve;
        });
      await settle();
      return applier.appliedIndex;
    };
    t.equal(await after(() => applier.advance(1)), 1, "a single entry does not wait");
    t.equal(await after(() => applier.advance(2)), 1);
    t.equal(await after(() => applier.advance(3)), 1);
    t.equal(await after(() => clock.advance(49)), 1);
    t.equal(await after(() => clock.advance(1)), 3);
    t.equal(await after(() => applier.advance(4)), 3);
    t.equal(await after(() => applier.hurry(6)), 4, "only entries that may be applied");
    t.equal(await after(() => applier.advance(6)), 6);
    t.equal(await after(() => applier.advance(7)), 6);
    t.equal(await after(() => clock.advance(50)), 7);
    applier.watched = () => "kv";
    t.equal(await after(() => applier.advance(8)), 7);
    t.equal(await after(() => clock.advance(10)), 8);
    applier.watched = () => "stream";
    t.equal(await after(() => applier.advance(9)), 9);
  },
);
