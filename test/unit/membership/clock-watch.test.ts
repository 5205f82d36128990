import { t } from "tap";
import { ClockWatch } from "../../../agent/core/membership/lifecycle/clock-watch.ts";
import type { Clock } from "../../../agent/platform/clock.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { MemoryNetwork } from "../../harness/store/memory-network.ts";
import { testScope } from "../../harness/test-scope.ts";

const HOUR_MS = 3_600_000;
const TRUE_MS = Date.UTC(2027, 0);

/** Nodes whose wall clocks are ahead by configurable amounts. */
class Clocks {
  readonly #time = new ManualClock();
  readonly network = new MemoryNetwork(this.#time);
  readonly aheadMs: number[];
  readonly watches: readonly ClockWatch[];
  readonly said: string[] = [];
  /** The nodes whose doubt about the time has ended, once for each time. */
  readonly settled: number[] = [];
  readonly synchronized = new Set<number>();
  readonly down = new Set<string>();
  /** How far the last write was ahead of the true time when the nodes started. */
  writtenAheadMs = -HOUR_MS;

  constructor(...aheadMs: number[]) {
    this.aheadMs = aheadMs;
    const ids = aheadMs.map((_, nth) => `${nth}`);
    this.watches = ids.map((nodeId, nth) => {
      const clock: Clock = {
        nowMs: () => this.#time.nowMs() + 1_000 * nth,
        wallMs: () => TRUE_MS + this.#time.nowMs() + (this.aheadMs[nth] ?? 0),
        setTimer: (delayMs, callback) => this.#time.setTimer(delayMs, callback),
        defer: (callback) => this.#time.defer(callback),
      };
      const others = (): readonly string[] => ids.filter((id) => id !== nodeId && !this.down.has(id));
      const logger = { log: (_: string, text: string) => this.said.push(`${nodeId}: ${text}`) };
      return new ClockWatch({
        bus: this.network.transportOf(nodeId),
        others,
        lastWriteMs: () => TRUE_MS + this.writtenAheadMs,
        isLeader: () => nth === 0,
        isClockSynchronized: async () => this.synchronized.has(nth),
        onDoubtEnded: () => this.settled.push(nth),
        scope: testScope(clock),
        clock,
        logger,
      });
    });
  }

  /** How far each thinks that its own clock is off, in minutes. */
  get off(): readonly number[] {
    return this.watches.map((watch) => Math.round(watch.offMs() / 60_000));
  }

  /** How far the cluster's time is off at the leader, in minutes. */
  get ahead(): number {
    const trueMs = TRUE_MS + this.#time.nowMs();
    return Math.round(((this.watches[0]?.wallMs() ?? 0) - trueMs) / 60_000) + 0;
  }

  get isLeaderInDoubt(): boolean {
    return this.watches[0]?.isInDoubt === true;
  }

  async pass(ms: number, stepMs = 1_000): Promise<void> {
    for (let passed = 0; passed < ms; passed += stepMs) {
      this.#time.advance(stepMs);
      for (let turn = 0; turn < 5; turn++) await new Promise((resolve) => setImmediate(resolve));
    }
  }
}

t.test("ClockWatch identifies a wrong clock once most other nodes agree on a different time", async (t) => {
  const clocks = new Clocks(0, 2_000, 0);
  await clocks.pass(10_000);
  t.strictSame(clocks.off, [0, 0, 0]);
  clocks.aheadMs[2] = 10 * HOUR_MS;
  t.strictSame(clocks.off, [0, 0, 0], "it asks the others first, because their clocks may have been set too");
  await clocks.pass(3_000);
  t.strictSame(clocks.off, [0, 0, 600]);
  await clocks.pass(70_000);
  t.strictSame(clocks.off, [0, 0, 600]);
  clocks.aheadMs[2] = -600_000;
  t.strictSame(clocks.off, [0, 0, 0]);
  await clocks.pass(3_000);
  t.strictSame(clocks.off, [0, 0, -10]);
  clocks.aheadMs[2] = 0;
  await clocks.pass(10_000);
  t.strictSame(clocks.off, [0, 0, 0]);
  t.match(clocks.said, [/^2: Clock skew/, /^2: This node's clock is back in sync/]);
});

t.test("a write right after the leader's clock has jumped does not get the wrong time", async (t) => {
  for (const jumpMs of [HOUR_MS, -HOUR_MS]) {
    const clocks = new Clocks(0, 0, 0);
    await clocks.pass(13_000);
    // The responses arrive one by one, so for a while the leader knows just two clocks, which disagree.
    const latenciesMs = [2, 6];
    clocks.network.answerMs = () => latenciesMs.shift() ?? 1;
    clocks.aheadMs[0] = jumpMs;
    const seen = new Set<string>();
    for (let ms = 0; ms < 10; ms++) {
      seen.add(`${clocks.ahead} min ahead, ${clocks.watches[0]?.apartMs} ms apart`);
      await clocks.pass(1, 1);
    }
    t.strictSame([...seen], ["0 min ahead, 0 ms apart"]);
    t.strictSame(clocks.off, [jumpMs / 60_000, 0, 0]);
  }
});

t.test("a leader whose clock jumps in the cluster's first seconds is outvoted too", async (t) => {
  const clocks = new Clocks(0, 0, 0);
  await clocks.pass(10, 1);
  t.equal(clocks.ahead, 0);
  await clocks.pass(10, 1);
  clocks.aheadMs[0] = HOUR_MS;
  t.equal(clocks.ahead, 0);
  await clocks.pass(13_000, 100);
  t.strictSame([clocks.ahead, clocks.off], [0, [60, 0, 0]]);
});

t.test("after a suspend, the time is in doubt until the others have confirmed the jump", async (t) => {
  const clocks = new Clocks(0, 0, 0);
  await clocks.pass(13_000);
  t.equal(clocks.isLeaderInDoubt, false);
  // An hour passes on every wall clock, but not on the monotonic clock.
  clocks.aheadMs.fill(HOUR_MS);
  t.equal(clocks.isLeaderInDoubt, true);
  await clocks.pass(5, 1);
  t.strictSame([clocks.settled, clocks.isLeaderInDoubt, clocks.ahead], [[0, 1, 2], false, 60]);
});

t.test("a silent node prolongs the doubt to two seconds, even if the clock keeps jumping", async (t) => {
  const clocks = new Clocks(0, 0, 0);
  await clocks.pass(13_000);
  clocks.network.cut("0", "2");
  for (const hours of [1, 2, 3, 4]) {
    clocks.aheadMs[0] = hours * HOUR_MS;
    t.strictSame([clocks.isLeaderInDoubt, clocks.ahead], [true, 0]);
    await clocks.pass(500, 100);
  }
  t.strictSame([clocks.settled, clocks.isLeaderInDoubt], [[0], false]);
});

t.test("the doubt ends once a silent node is known to be down", async (t) => {
  const clocks = new Clocks(0, 0, 0);
  await clocks.pass(13_000);
  clocks.network.cut("0", "2");
  clocks.aheadMs[0] = HOUR_MS;
  t.equal(clocks.isLeaderInDoubt, true);
  await clocks.pass(5, 1);
  clocks.down.add("2");
  clocks.watches[0]?.nodesChanged();
  t.strictSame([clocks.settled, clocks.isLeaderInDoubt], [[0], false]);
});

t.test("a single box follows its clock at once", async (t) => {
  const clocks = new Clocks(0);
  await clocks.pass(13_000);
  clocks.aheadMs[0] = HOUR_MS;
  t.strictSame([clocks.isLeaderInDoubt, clocks.ahead], [false, 60]);
});

t.test("ClockWatch retries soon if a response is lost", async (t) => {
  const clocks = new Clocks(0, 0, 10 * HOUR_MS);
  for (const id of ["0", "1"]) clocks.network.cut(id, "2");
  await clocks.pass(4_000);
  t.strictSame(clocks.off, [0, 0, 0]);
  clocks.network.heal();
  await clocks.pass(10_000);
  t.strictSame(clocks.off, [0, 0, 600]);
});

t.test("ClockWatch blames no node if all clocks are set together", async (t) => {
  const clocks = new Clocks(0, 0, 0);
  await clocks.pass(10_000);
  clocks.aheadMs.fill(500_000 * HOUR_MS);
  for (let second = 0; second < 70; second++) {
    t.strictSame(clocks.off, [0, 0, 0]);
    await clocks.pass(1_000);
  }
});

t.test(
  "ClockWatch blames no node without a majority, and reports how far apart the clocks are",
  async (t) => {
    for (const aheadMs of [[0], [0, HOUR_MS], [0, HOUR_MS, 2 * HOUR_MS], [0, 0, HOUR_MS, HOUR_MS]]) {
      const clocks = new Clocks(...aheadMs);
      await clocks.pass(10_000);
      t.ok(clocks.off.every((minutes) => minutes === 0));
      const apart = Math.max(...aheadMs);
      t.ok(clocks.watches.every(({ apartMs }) => Math.abs(apartMs - apart) < 5_000));
    }
  },
);

const NEVER_SET = HOUR_MS - TRUE_MS;

t.test("a leader whose clock was never set takes the time of another node", async (t) => {
  for (const aheadMs of [
    [NEVER_SET, 0],
    [NEVER_SET, NEVER_SET, 0],
    [-HOUR_MS / 2, 0, 0],
  ]) {
    const clocks = new Clocks(...aheadMs);
    await clocks.pass(2_000);
    t.equal(clocks.ahead, 0);
  }
});

t.test("one synchronized clock outweighs a majority, and may take the time back", async (t) => {
  const clocks = new Clocks(10 * HOUR_MS, 10 * HOUR_MS, 0);
  clocks.writtenAheadMs = 9 * HOUR_MS;
  clocks.synchronized.add(2);
  await clocks.pass(10_000);
  t.strictSame([clocks.ahead, clocks.off], [0, [600, 600, 0]]);
});

t.test("if no clock is set, time goes on from the last write, until somebody sets one", async (t) => {
  const clocks = new Clocks(NEVER_SET, NEVER_SET);
  await clocks.pass(2_000);
  clocks.aheadMs.fill(-5 * HOUR_MS);
  await clocks.pass(120_000);
  t.equal(clocks.ahead, -60, "a jump during the boot is no evidence");
  clocks.aheadMs[1] = -2 * HOUR_MS;
  await clocks.pass(10_000);
  t.equal(clocks.ahead, -120);
});

t.test("a follower's clock can take back the time of a leader that had jumped ahead", async (t) => {
  const clocks = new Clocks(0, 0, 0);
  await clocks.pass(10_000);
  clocks.aheadMs[0] = clocks.writtenAheadMs = 10 * HOUR_MS;
  await clocks.pass(10_000);
  t.equal(clocks.ahead, 0);
});

t.test("a box that boots in the future does not take the cluster there", async (t) => {
  for (const aheadMs of [
    [0, 1_000 * HOUR_MS],
    [1_000 * HOUR_MS, 0],
  ]) {
    const clocks = new Clocks(...aheadMs);
    await clocks.pass(10_000);
    t.equal(clocks.ahead, 0);
  }
});

t.test("a clock that wins a tie is outvoted once a third box is up", async (t) => {
  const clocks = new Clocks(-HOUR_MS / 2, 0, 0);
  clocks.down.add("2");
  await clocks.pass(10_000);
  t.equal(clocks.ahead, -30);
  clocks.down.clear();
  await clocks.pass(10_000);
  t.equal(clocks.ahead, 0);
});

t.test("a cluster without writes prefers a clock that is set", async (t) => {
  const clocks = new Clocks(NEVER_SET, NEVER_SET, 0);
  clocks.writtenAheadMs = -TRUE_MS;
  await clocks.pass(2_000);
  t.equal(clocks.ahead, 0);
});

t.test("a step within 1970 does not set a clock", async (t) => {
  const clocks = new Clocks(NEVER_SET, NEVER_SET);
  await clocks.pass(120_000);
  clocks.aheadMs[1] = NEVER_SET + 2_000;
  await clocks.pass(10_000);
  t.equal(clocks.ahead, -60);
});

t.test("a synchronized clock that jumps can be outvoted", async (t) => {
  const clocks = new Clocks(0, 0, 0);
  clocks.synchronized.add(2);
  await clocks.pass(10_000);
  clocks.aheadMs[2] = 10 * HOUR_MS;
  await clocks.pass(10_000);
  t.strictSame([clocks.ahead, clocks.off], [0, [0, 0, 600]]);
});
