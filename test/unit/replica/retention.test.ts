import { t } from "tap";
import { entryBytes } from "../../../agent/core/raft/entry-log.ts";
import type { Entry } from "../../../agent/core/raft/types.ts";
import { chooseBase, LogRetention } from "../../../agent/core/replica/consensus/log-retention.ts";
import {
  MEMBERSHIP_RECORD,
  type MembershipRecord,
  nextRecord,
  RETIRED_MAX,
} from "../../../agent/core/replica/consensus/membership-record.ts";
import type { LogPosition } from "../../../agent/core/store/data/types.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { testScope } from "../../harness/test-scope.ts";

/** Entries of 132 bytes each, from `first` to `last`. */
class SomeLog {
  firstIndex: number;
  lastIndex: number;

  constructor(first: number, last: number) {
    this.firstIndex = first;
    this.lastIndex = last;
  }

  get applicableIndex(): number {
    return this.lastIndex;
  }

  get logBytes(): number {
    return (this.lastIndex - this.firstIndex + 1) * 132;
  }

  entries(from: number, to: number, bytesMax: number): readonly Entry[] {
    const entries: Entry[] = [];
    let bytes = 0;
    for (let index = from; index <= Math.min(to, this.lastIndex); index++) {
      const entry: Entry = { kind: "command", index, term: 2, command: new Uint8Array(100) };
      bytes += entryBytes(entry);
      if (bytes > bytesMax && entries.length > 0) break;
      entries.push(entry);
    }
    return entries;
  }
}

t.test(
  "chooseBase() keeps about the requested bytes, and never drops entries that are not durable",
  async (t) => {
    const log = new SomeLog(11, 110);
    t.strictSame(chooseBase(log, 132 * 40, 1_000), { index: 70, term: 2 });
    t.strictSame(chooseBase(log, 132 * 40, 30), { index: 30, term: 2 }, "durable up to 30");
    t.equal(chooseBase(log, 132 * 40, 10), null, "nothing durable is in the log");
    t.equal(chooseBase(log, 132 * 100, 1_000), null, "it fits");
  },
);

/** A `LogRetention` over a log that `compact` really shortens. `durable` is the result of the next checkpoint. */
function retentionOf(
  log: SomeLog,
  state: {
    durable: number;
    snapshot: LogPosition | null;
    applied?: number;
    mayDrop?: boolean;
    waitsForReceiver?: boolean;
    needed?: number;
    onCheckpoint?: () => void;
  },
) {
  const compacted: number[] = [];
  const failures: unknown[] = [];
  const clock = new ManualClock();
  let checkpoints = 0;
  const retention = new LogRetention({
    retainBytes: 132 * 50,
    log,
    mayDrop: () => state.mayDrop ?? true,
    appliedIndex: () => state.applied ?? log.lastIndex,
    checkpoint: async () => {
      checkpoints += 1;
      state.onCheckpoint?.();
      return { index: state.durable, term: 2 };
    },
    heldIndex: () => state.snapshot?.index ?? null,
    waitsForReceiver: () => state.waitsForReceiver ?? false,
    neededFrom: () => state.needed ?? Number.POSITIVE_INFINITY,
    endSnapshot: () => {
      state.snapshot = null;
    },
    compact: async (base) => {
      compacted.push(base.index);
      log.firstIndex = base.index + 1;
    },
    logger: { log: () => undefined },
    scope: testScope(clock, (error) => failures.push(error)),
  });
  const run = async (): Promise<void> => {
    retention.maybeRun();
    await new Promise((resolve) => setImmediate(resolve));
  };
  return { retention, clock, run, compacted, failures, checkpoints: () => checkpoints };
}

t.test("LogRetention compacts an idle log once a backup no longer holds the checkpoint back", async (t) => {
  const state = { durable: 0, snapshot: null };
  const { run, clock, compacted } = retentionOf(new SomeLog(1, 100), state);
  await run();
  t.strictSame(compacted, []);
  state.durable = 100;
  clock.advance(5_000);
  await run();
  t.strictSame(compacted, [75]);
});

t.test("LogRetention compacts to half the limit, so that it does not run again soon", async (t) => {
  const log = new SomeLog(1, 51);
  const { run, compacted, checkpoints } = retentionOf(log, { durable: 51, snapshot: null });
  await run();
  t.strictSame(compacted, [26]);
  await run();
  t.equal(checkpoints(), 1, "no checkpoint while within the limit");
});

t.test("LogRetention does not repeat a checkpoint that frees nothing", async (t) => {
  const { run, compacted, checkpoints } = retentionOf(new SomeLog(1, 60), { durable: 0, snapshot: null });
  for (let time = 0; time < 5; time++) await run();
  t.strictSame(compacted, []);
  t.equal(checkpoints(), 1);
});

t.test(
  "LogRetention retries once a burst of entries is applied, even if the log has stopped growing",
  async (t) => {
    const state = { durable: 0, snapshot: null, applied: 0 };
    const { run, compacted, checkpoints } = retentionOf(new SomeLog(1, 60), state);
    await run();
    state.applied = 59;
    await run();
    t.equal(checkpoints(), 1, "not with every entry");
    Object.assign(state, { applied: 60, durable: 60 });
    await run();
    t.strictSame(compacted, [35]);
    await run();
    t.equal(checkpoints(), 2);
  },
);

t.test(
  "LogRetention retries once a follower has caught up, even if the log has stopped growing",
  async (t) => {
    const state = { durable: 150, snapshot: null, needed: 0 };
    const { run, compacted, checkpoints } = retentionOf(new SomeLog(1, 150), state);
    await run();
    state.needed = 149;
    await run();
    t.equal(checkpoints(), 1, "not with every entry");
    state.needed = 150;
    await run();
    t.strictSame(compacted, [125]);
  },
);

t.test("LogRetention compacts nothing if the replica is quarantined during the checkpoint", async (t) => {
  const state = {
    durable: 60,
    snapshot: null,
    mayDrop: true,
    onCheckpoint: (): void => {
      state.mayDrop = false;
    },
  };
  const { run, compacted, checkpoints } = retentionOf(new SomeLog(1, 60), state);
  await run();
  t.equal(checkpoints(), 1);
  t.strictSame(compacted, []);
  await run();
  t.equal(checkpoints(), 1);
});

t.test("LogRetention keeps the entries after a snapshot that is being sent, up to a limit", async (t) => {
  const state = { durable: 300, snapshot: { index: 10, term: 2 } };
  const held = retentionOf(new SomeLog(1, 150), state);
  await held.run();
  t.strictSame(held.compacted, [10], "entries covered by the snapshot can be dropped");
  const long = retentionOf(new SomeLog(11, 300), state);
  await long.run();
  t.equal(state.snapshot, null, "the snapshot was ended");
  t.strictSame(long.compacted, [275]);
});

t.test("LogRetention keeps the entries that a follower needs to catch up, up to a limit", async (t) => {
  const following = retentionOf(new SomeLog(1, 150), { durable: 150, snapshot: null, needed: 40 });
  await following.run();
  t.strictSame(following.compacted, [40]);
  const near = retentionOf(new SomeLog(1, 240), { durable: 240, snapshot: null, needed: 40 });
  await near.run();
  t.strictSame(near.compacted, [40], "the log is full, but the needed entries fit in it");
  const far = retentionOf(new SomeLog(1, 241), { durable: 241, snapshot: null, needed: 40 });
  await far.run();
  t.strictSame(far.compacted, [216]);
});

t.test(
  "LogRetention keeps a full log for a receiver that writes wait for, and compacts as it catches up",
  async (t) => {
    const state = { durable: 201, snapshot: { index: 0, term: 2 }, waitsForReceiver: true };
    const { retention, run, compacted, checkpoints } = retentionOf(new SomeLog(1, 201), state);
    await run();
    t.ok(retention.isFull);
    t.equal(checkpoints(), 0);
    state.snapshot = { index: 30, term: 2 };
    await run();
    t.strictSame(compacted, [30]);
  },
);

t.test(
  "LogRetention compacts a full log once its receiver stalls or leaves, even without new entries",
  async (t) => {
    for (const change of [{ waitsForReceiver: false }, { snapshot: null }]) {
      const state = { durable: 201, snapshot: { index: 0, term: 2 }, waitsForReceiver: true };
      const { run, compacted } = retentionOf(new SomeLog(1, 201), state);
      await run();
      Object.assign(state, change);
      await run();
      t.equal(state.snapshot, null);
      t.strictSame(compacted, [176]);
    }
  },
);

t.test("nextRecord() remembers removed members, and does not forget their IDs too soon", async (t) => {
  const configuration = (voters: string[], outgoing: string[] = [], learners: string[] = []) => ({
    voters,
    outgoing,
    learners,
  });
  let record: MembershipRecord | null = null;
  record = nextRecord(record, configuration(["a", "b"], [], ["l"]));
  t.strictSame(record.retired, []);
  record = nextRecord(record, configuration(["a", "c"], ["a", "b"], ["l"]));
  t.strictSame(record.retired, [], "while it is joint, b still votes");
  record = nextRecord(record, configuration(["a", "c"]));
  t.strictSame(record.retired, ["b", "l"]);
  for (let nth = 0; nth < RETIRED_MAX + 5; nth++) {
    record = nextRecord(record, configuration(["a"], [], [`x${nth}`]));
  }
  t.equal(record.retired.length, RETIRED_MAX);
  t.equal(record.retired.at(-1), `x${RETIRED_MAX + 3}`);
  t.strictSame(MEMBERSHIP_RECORD.decode(MEMBERSHIP_RECORD.encode(record)), record);
});
