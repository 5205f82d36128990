import { t } from "tap";
import type { DurableLog } from "../../../agent/core/log/durable-log.ts";
import type { LogWrite } from "../../../agent/core/raft/outbox.ts";
import type { Entry, HardState, LogPosition } from "../../../agent/core/raft/types.ts";
import { LogWrites } from "../../../agent/core/replica/consensus/log-writes.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { MemoryDirectory } from "../../harness/memory-directory.ts";
import { testScope } from "../../harness/test-scope.ts";
import {
  command,
  commands,
  countSegments,
  hardState,
  openLog,
  reopen,
  seededRandom,
} from "../log/log-fixture.ts";

/** The same size as in the agent. Several batches fit into one segment. */
const SEGMENT_BYTES = 4 * 1024 * 1024;

async function turns(count: number): Promise<void> {
  for (let turn = 0; turn < count; turn++) await new Promise((resolve) => setImmediate(resolve));
}

/** Writes to a real log on an in-memory disk, which can be made too full for further segments. */
class Scene {
  readonly directory: MemoryDirectory;
  readonly clock = new ManualClock();
  readonly scope = testScope(this.clock);
  readonly persisted: number[] = [];
  readonly hardStates: number[] = [];
  readonly restored: LogPosition[] = [];
  readonly failures: unknown[] = [];
  refusal: string | null = null;
  readonly writes: LogWrites;
  readonly log: DurableLog;
  #sequence = 0;

  private constructor(directory: MemoryDirectory, log: DurableLog) {
    this.directory = directory;
    this.log = log;
    this.writes = new LogWrites({
      log,
      entryRefusal: () => this.refusal,
      scope: this.scope,
      clock: this.clock,
      random: seededRandom(1),
      logger: { log: () => undefined },
      onPersisted: (sequence) => this.persisted.push(sequence),
      onHardStatePersisted: (sequence) => this.hardStates.push(sequence),
      commit: 0,
      onRestored: (position) => this.restored.push(position),
      onFailed: (error) => this.failures.push(error),
    });
  }

  static async open(segmentBytes?: number): Promise<Scene> {
    const directory = new MemoryDirectory();
    const { log } = await openLog(directory, segmentBytes);
    return new Scene(directory, log);
  }

  /** True while entries are waiting for free space. */
  get isFull(): boolean {
    return this.writes.wait !== null;
  }

  /** Sets whether the disk is too full for another segment. A sync takes `syncTurns` turns of the event loop. */
  setFull(isFull: boolean, syncTurns = 0): void {
    this.directory.onCall = isFull
      ? async ({ operation, name }) => {
          if (operation === "sync") await turns(syncTurns);
          return operation === "write" && name === "next.tmp" ? "ENOSPC" : undefined;
        }
      : undefined;
  }

  /** Each write gets the next sequence number. */
  write(entries: readonly Entry[], state: HardState, restored: LogPosition | null = null): number {
    const write: LogWrite = { sequence: ++this.#sequence, restored, hardState: state, entries };
    this.writes.write(write);
    return write.sequence;
  }

  async settle(ms = 0, count = 20): Promise<void> {
    this.clock.advance(ms);
    await turns(count);
  }

  /** Writes entries of 200 bytes, starting at `from`, until the disk is full. Resolves with the last one written. */
  async fill(from: number, commit: number): Promise<number> {
    this.setFull(true);
    for (let index = from; index < from + 200; index++) {
      this.write([command(index, 1, 200)], hardState(1, "a", commit));
      await this.settle();
      if (this.isFull) return index;
    }
    throw new Error(`The disk never became full: ${this.failures}`);
  }
}

t.test(
  "LogWrites: a full disk is not fatal, and waiting writes go in order once space is freed",
  async (t) => {
    const scene = await Scene.open();
    const last = await scene.fill(1, 0);
    const before = scene.persisted.at(-1);
    t.equal(before, last - 1, "the last one did not fit");
    // Elections continue and an uncommitted tail is replaced. All of this waits, and is merged into one write.
    for (let term = 2; term <= 50; term++) scene.write([], hardState(term, null, 0));
    scene.write(commands(last - 3, 3, 50), hardState(50, "b", 0));
    const sequence = scene.write([command(last, 50)], hardState(50, "b", 0));
    await scene.settle(5_000);
    await scene.settle(5_000);
    t.ok(scene.isFull);
    t.equal(scene.persisted.at(-1), before, "nothing is written out of order");
    t.equal(scene.hardStates.at(-1), sequence, "except terms and votes");
    const voted = await reopen(scene.directory.copy());
    t.match(voted.recovered.hardState, { term: 50, vote: "b", commit: 0 }, "which survive a power cut");
    t.equal(voted.recovered.entries.length, last - 1);
    scene.setFull(false);
    await scene.settle(5_000);
    t.notOk(scene.isFull);
    t.equal(scene.persisted.at(-1), sequence);
    t.strictSame(scene.failures, []);
    const { recovered } = await reopen(scene.directory);
    t.strictSame(recovered.hardState, hardState(50, "b", 0));
    t.strictSame(
      recovered.entries.map(({ index, term }) => [index, term]),
      Array.from({ length: last }, (_, nth) => [nth + 1, nth + 1 < last - 3 ? 1 : 50]),
    );
  },
);

t.test(
  "LogWrites: a base is written even on a full disk, and waiting writes use the space that it frees",
  async (t) => {
    const scene = await Scene.open();
    // Write several segments, so that a base frees one. Then fill the disk.
    let index = 1;
    for (; (await countSegments(scene.directory)) < 4; index++) {
      scene.write([command(index, 1, 200)], hardState(1, "a", 0));
      await scene.settle();
    }
    const last = await scene.fill(index, 0);
    // This write is in flight at the same time, and predates the base.
    const term = scene.write([], hardState(2, null, 0));
    await scene.writes.compact({ index: index - 2, term: 1 });
    await scene.settle(5_000);
    t.notOk(scene.isFull);
    t.strictSame(scene.failures, []);
    t.equal(scene.persisted.at(-1), term);
    const { recovered } = await reopen(scene.directory);
    t.strictSame(recovered.base, { index: index - 2, term: 1 });
    t.equal(recovered.entries.at(-1)?.index, last);
    t.strictSame(
      recovered.hardState,
      hardState(2, null, index - 2),
      "a base counts as committed, even if an older write was waiting",
    );
  },
);

t.test(
  "LogWrites: a snapshot's position is written before the entries after it, and is reported",
  async (t) => {
    const scene = await Scene.open();
    scene.write(commands(1, 5, 1), hardState(1, "a", 2));
    scene.write([command(91, 3)], hardState(3, null, 90), { index: 90, term: 2 });
    await scene.settle();
    t.strictSame(scene.persisted, [1, 2]);
    t.strictSame(scene.restored, [{ index: 90, term: 2 }]);
    const { recovered } = await reopen(scene.directory);
    t.strictSame(recovered.base, { index: 90, term: 2 });
    t.strictSame(
      recovered.entries.map(({ index }) => index),
      [91],
    );
  },
);

t.test("LogWrites: a disk failure is fatal", async (t) => {
  const scene = await Scene.open();
  scene.directory.onCall = ({ operation }) => (operation === "sync" ? "EIO" : undefined);
  scene.write([command(1, 1)], hardState(1, "a", 0));
  scene.write([command(2, 1)], hardState(1, "a", 0));
  await scene.settle(60_000);
  t.match(scene.failures, [{ code: "log-failed" }]);
  t.equal(scene.failures.length, 1);
  t.strictSame(scene.persisted, []);
  t.equal(scene.clock.timers, 0, "nothing is tried again");
});

t.test(
  "LogWrites: a snapshot overtakes entries that wait for space, and discards those that it covers",
  async (t) => {
    const scene = await Scene.open(SEGMENT_BYTES);
    scene.write(commands(1, 3, 1), hardState(1, "a", 3));
    await scene.settle();
    scene.refusal = "There is no room.";
    // Write more than fits in one batch.
    scene.write(commands(4, 30, 1, 40_000), hardState(1, "a", 3));
    scene.write([command(20, 2)], hardState(2, null, 3));
    await scene.settle(5_000);
    t.ok(scene.isFull);
    const last = scene.write([], hardState(2, "b", 500), { index: 500, term: 2 });
    await scene.settle();
    t.strictSame(scene.restored, [{ index: 500, term: 2 }], "it needs no space, and frees some");
    const { recovered } = await reopen(scene.directory.copy());
    t.match(recovered, { base: { index: 500, term: 2 }, hardState: hardState(2, "b", 500) });
    t.strictSame(recovered.entries, []);
    await scene.settle(5_000);
    t.equal(scene.persisted.at(-1), last, "nothing else was left to be written");
    t.notOk(scene.isFull);
    t.strictSame(scene.failures, []);
  },
);

t.test("LogWrites: a snapshot becomes durable while the entries after it wait for space", async (t) => {
  const scene = await Scene.open();
  scene.write(commands(1, 3, 1), hardState(1, "a", 3));
  await scene.settle();
  scene.refusal = "There is no room.";
  const first = scene.write(commands(4, 10, 1), hardState(1, "a", 3));
  await scene.settle();
  scene.write(commands(9, 5, 1), hardState(1, "a", 8), { index: 8, term: 1 });
  await scene.settle();
  // A second snapshot arrives while the entries after the first are still waiting for space.
  scene.write(commands(11, 3, 1), hardState(1, "a", 10), { index: 10, term: 1 });
  const last = scene.write([command(13, 2), command(14, 2)], hardState(2, null, 10));
  for (let tries = 0; tries < 3; tries++) await scene.settle(5_000);
  t.strictSame(
    scene.restored.map(({ index }) => index),
    [8, 10],
  );
  t.equal(scene.persisted.at(-1), first - 1);
  const waiting = (await reopen(scene.directory.copy())).recovered;
  t.match(waiting, { base: { index: 10, term: 1 }, hardState: hardState(2, null, 10) });
  t.strictSame(waiting.entries, []);
  scene.refusal = null;
  await scene.settle(5_000);
  t.equal(scene.persisted.at(-1), last);
  t.strictSame(scene.failures, []);
  t.strictSame(scene.restored.length, 2, "each is reported once");
  const { recovered } = await reopen(scene.directory);
  t.strictSame(
    recovered.entries.map(({ index, term }) => [index, term]),
    [
      [11, 1],
      [12, 1],
      [13, 2],
      [14, 2],
    ],
  );
});

t.test(
  "LogWrites: a snapshot that is refused together with earlier entries is written separately",
  async (t) => {
    const scene = await Scene.open();
    let index = 1;
    for (; (await countSegments(scene.directory)) < 4; index++) {
      scene.write([command(index, 1, 200)], hardState(1, "a", index - 1));
      await scene.settle();
    }
    const last = await scene.fill(index, index - 1);
    // While the first write is being retried, another write and a snapshot arrive.
    scene.setFull(true, 10);
    await scene.settle(5_000, 3);
    scene.write([command(last + 1, 1, 200)], hardState(1, "a", index - 1));
    const newest = scene.write([], hardState(1, "a", last + 100), { index: last + 100, term: 1 });
    for (let tries = 0; tries < 5; tries++) await scene.settle(5_000, 100);
    t.strictSame(scene.failures, []);
    t.strictSame(scene.restored, [{ index: last + 100, term: 1 }]);
    t.equal(scene.persisted.at(-1), newest);
  },
);

t.test("LogWrites: a base waits instead of failing if the log is busy", async (t) => {
  const scene = await Scene.open(SEGMENT_BYTES);
  scene.write(commands(1, 20, 1), hardState(1, "a", 20));
  await scene.settle();
  let release = (): void => undefined;
  const held = new Promise<undefined>((resolve) => {
    release = () => resolve(undefined);
  });
  scene.directory.onCall = ({ operation }) => (operation === "sync" ? held : undefined);
  let last = 20;
  for (; !scene.isFull; await turns(1)) scene.write([command(++last, 1, 1024 * 1024)], hardState(1, "a", 20));
  await scene.writes.compact({ index: 10, term: 1 });
  t.match(scene.writes.wait, { reason: /The Raft log's write queue is full/ });
  scene.directory.onCall = undefined;
  release();
  await scene.settle(0, 200);
  await scene.settle(5_000, 200);
  t.strictSame(scene.failures, []);
  t.equal(scene.persisted.at(-1), last - 19);
  const { recovered } = await reopen(scene.directory);
  t.strictSame(recovered.base, { index: 10, term: 1 });
  t.equal(recovered.entries.at(-1)?.index, last);
});

t.test("LogWrites: when entries are refused, all later writes wait, except terms and votes", async (t) => {
  const scene = await Scene.open();
  scene.write(commands(1, 3, 1), hardState(1, "a", 0));
  await scene.settle();
  scene.refusal = "There is no room.";
  // A new leader's term arrives with its first entry, and nothing else may follow for a long time.
  const first = scene.write([command(4, 2)], hardState(2, null, 3));
  await scene.settle();
  t.equal(scene.hardStates.at(-1), first, "the term was written separately");
  t.strictSame(scene.writes.wait, { ms: 0, reason: "There is no room." });
  const behind = scene.write([], hardState(2, "b", 3));
  await scene.settle();
  t.equal(scene.hardStates.at(-1), behind);
  t.equal(scene.persisted.at(-1), first - 1);
  t.match((await reopen(scene.directory.copy())).recovered.hardState, { term: 2, vote: "b" });
  await scene.writes.compact({ index: 2, term: 1 });
  t.strictSame((await reopen(scene.directory.copy())).recovered.base, { index: 2, term: 1 });
  scene.refusal = null;
  await scene.settle(5_000);
  t.equal(scene.persisted.at(-1), behind);
  t.equal(scene.writes.wait, null);
  t.strictSame(scene.failures, []);
});

t.test("LogWrites: a retry does not overtake a term that is being written to a slow disk", async (t) => {
  const scene = await Scene.open();
  scene.setFull(true);
  const last = await scene.fill(1, 0);
  scene.setFull(true, 200);
  scene.write([], hardState(2, "b", 0));
  await scene.settle(50);
  t.strictSame(scene.hardStates, [last], "the vote is still being written");
  scene.write([command(last + 1, 2)], hardState(2, "b", 0));
  await scene.settle(50, 1_000);
  t.strictSame(scene.failures, []);
  t.match((await reopen(scene.directory.copy())).recovered.hardState, { term: 2, vote: "b" });
  scene.setFull(false);
  for (let tries = 0; tries < 5; tries++) await scene.settle(5_000, 100);
  t.strictSame(scene.failures, []);
  t.equal(scene.persisted.at(-1), last + 2);
});

t.test("LogWrites: the newest term of a refused batch is persisted", async (t) => {
  // First find the index at which the log fills up: both writes must be in flight at that point.
  const full = await (await Scene.open()).fill(1, 0);
  const scene = await Scene.open();
  scene.setFull(true);
  for (let index = 1; index < full; index++) {
    scene.write([command(index, 1, 200)], hardState(1, "a", 0));
    await scene.settle();
  }
  scene.write([command(full, 1, 200)], hardState(1, "a", 0));
  t.notOk(scene.isFull);
  const last = scene.write([command(full + 1, 2)], hardState(2, "b", 0));
  await scene.settle();
  t.ok(scene.isFull);
  t.match((await reopen(scene.directory.copy())).recovered.hardState, { term: 2, vote: "b" });
  scene.setFull(false);
  await scene.settle(5_000);
  t.strictSame(scene.failures, []);
  t.equal(scene.persisted.at(-1), last);
  const { recovered } = await reopen(scene.directory);
  t.strictSame(recovered.hardState, hardState(2, "b", 0));
  t.match(recovered.entries.at(-1), { index: full + 1, term: 2 });
});

t.test("LogWrites: a base that is refused together with entries is written separately", async (t) => {
  // First find the index at which the log fills up: the base must arrive in the same turn.
  const attempt = async (compactAt: number) => {
    const scene = await Scene.open();
    let index = 1;
    for (; (await countSegments(scene.directory)) < 4; index++) {
      scene.write([command(index, 1, 200)], hardState(1, "a", index - 1));
      await scene.settle();
    }
    scene.setFull(true);
    for (; !scene.isFull; index++) {
      scene.write([command(index, 1, 200)], hardState(1, "a", index - 2));
      if (index === compactAt) await scene.writes.compact({ index: index - 3, term: 1 });
      await scene.settle();
    }
    return { scene, last: index - 1 };
  };
  const { last } = await attempt(-1);
  const { scene } = await attempt(last);
  await scene.settle(5_000);
  await scene.settle(5_000);
  t.equal(scene.persisted.at(-1), last, "and the entries use the space that it frees");
  t.strictSame((await reopen(scene.directory)).recovered.base, { index: last - 3, term: 1 });
});

t.test("LogWrites: the retry delay is reset after a disk has been full for a long time", async (t) => {
  const scene = await Scene.open();
  const last = await scene.fill(1, 0);
  // The retry delay grows to two seconds.
  for (let tries = 0; tries < 20; tries++) await scene.settle(2_000);
  scene.setFull(false);
  await scene.settle(2_000);
  t.notOk(scene.isFull);
  await scene.fill(last + 1, 0);
  scene.setFull(false);
  await scene.settle(50);
  t.notOk(scene.isFull);
  t.strictSame(scene.failures, []);
});
