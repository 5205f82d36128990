import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { t } from "tap";
import { type DiskState, DiskWatch, nextDiskState } from "../../../agent/core/replica/disk-state.ts";
import { diskSpaceAt } from "../../../agent/platform/files/disk-space.ts";
import { InvariantError } from "../../../agent/platform/invariant.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { testScope } from "../../harness/test-scope.ts";

const WATERMARK = 64_000;

t.test("nextDiskState() uses the watermark and a quarter of it as thresholds", async (t) => {
  for (const [freeBytes, state] of [
    [Number.MAX_SAFE_INTEGER, "ok"],
    [64_000, "ok"],
    [63_999, "low"],
    [16_000, "low"],
    [15_999, "critical"],
    [0, "critical"],
  ] as const) {
    t.equal(nextDiskState(freeBytes, "ok", WATERMARK), state, `${freeBytes} bytes`);
  }
});

t.test("nextDiskState() leaves a state only well above its threshold", async (t) => {
  t.equal(nextDiskState(64_000, "low", WATERMARK), "low");
  t.equal(nextDiskState(72_000, "low", WATERMARK), "ok");
  t.equal(nextDiskState(16_000, "critical", WATERMARK), "critical");
  t.equal(nextDiskState(18_000, "critical", WATERMARK), "low");
  t.equal(nextDiskState(64_000, "critical", WATERMARK), "low");
  t.equal(nextDiskState(80_000, "critical", WATERMARK), "ok");
});

t.test("nextDiskState() with a watermark of 0 is always ok", async (t) => {
  for (const before of ["ok", "low", "critical"] as const) t.equal(nextDiskState(0, before, 0), "ok");
});

t.test("diskSpaceAt() counts the space available to this process", async (t) => {
  const directory = await mkdtemp(join(tmpdir(), "trivet-test-"));
  t.teardown(() => rm(directory, { recursive: true, force: true }));
  t.ok((await diskSpaceAt(directory).freeBytes()) > 0);
  await t.rejects(diskSpaceAt(join(directory, "missing")).freeBytes(), { code: "ENOENT" });
});

t.test("DiskWatch reports each change, and keeps the last state while checks fail", async (t) => {
  const clock = new ManualClock();
  const lines: string[] = [];
  let free: number | Error = 70_000;
  const scope = testScope(clock);
  const watch = new DiskWatch({
    space: {
      freeBytes: async () => {
        if (free instanceof Error) throw free;
        return free;
      },
    },
    watermarkBytes: WATERMARK,
    clock,
    logger: { log: (level, message) => lines.push(`${level} ${message}`) },
    scope,
  });
  const reported: DiskState[] = [];
  watch.onChange((state) => reported.push(state));
  /** Waits for the next check to finish. */
  const tick = async (): Promise<void> => {
    clock.advance(1_000);
    await new Promise((resolve) => setImmediate(resolve));
  };
  await watch.start();
  t.equal(watch.freeBytes, 70_000);
  free = 60_000;
  await tick();
  free = Object.assign(new Error("i/o error"), { code: "EIO" });
  await tick();
  await tick();
  t.equal(watch.state, "low");
  t.equal(watch.freeBytes, null, "a stale free space is not reported");
  t.equal(lines.filter((line) => line.includes("Failed to check free space")).length, 1, "logged once");
  free = 100;
  await tick();
  free = 90_000;
  await tick();
  t.strictSame(reported, ["low", "critical", "ok"]);
  void scope.close();
  t.equal(clock.timers, 0);
});

t.test("DiskWatch with a watermark of 0 never checks", async (t) => {
  const clock = new ManualClock();
  const space = { freeBytes: async () => t.fail("looked") as never };
  const scope = testScope(clock);
  const watch = new DiskWatch({
    space,
    watermarkBytes: 0,
    clock,
    logger: { log: () => undefined },
    scope,
  });
  await watch.start();
  t.equal(watch.state, "ok");
  t.equal(clock.timers, 0);
});

t.test("DiskWatch survives a hung disk: the free space is unknown until it responds again", async (t) => {
  const clock = new ManualClock();
  const lines: string[] = [];
  const requests: ((bytes: number) => void)[] = [];
  const scope = testScope(clock);
  const watch = new DiskWatch({
    space: { freeBytes: () => new Promise((resolve) => requests.push(resolve)) },
    watermarkBytes: WATERMARK,
    clock,
    logger: { log: (_level, message) => lines.push(message) },
    scope,
  });
  /** Advances the time while the disk does not respond. */
  const hang = async (seconds: number): Promise<void> => {
    for (let ms = 0; ms < seconds * 1_000; ms += 100) {
      clock.advance(100);
      await new Promise((resolve) => setImmediate(resolve));
    }
  };
  const started = watch.start();
  await hang(3);
  await started;
  t.strictSame([watch.state, watch.freeBytes], ["ok", null], "startup does not wait for it");
  await hang(30);
  t.equal(requests.length, 1, "a hung check is not repeated");
  t.equal(lines.length, 1, "logged once");
  requests[0]?.(100);
  await hang(1);
  t.strictSame([watch.state, watch.freeBytes], ["critical", 100]);
  t.equal(requests.length, 2, "and it keeps checking");
  void scope.close();
  await new Promise((resolve) => setImmediate(resolve));
  t.equal(clock.timers, 0, "the pending check holds no timer");
});

t.test("DiskWatch does not swallow errors from its listeners", async (t) => {
  const failures: unknown[] = [];
  const clock = new ManualClock();
  let free = 70_000;
  const scope = testScope(clock, (error) => failures.push(error));
  const watch = new DiskWatch({
    space: { freeBytes: async () => free },
    watermarkBytes: WATERMARK,
    clock,
    logger: { log: () => undefined },
    scope,
  });
  await watch.start();
  const broken = new InvariantError("broken");
  watch.onChange(() => {
    throw broken;
  });
  free = 100;
  clock.advance(1_000);
  await new Promise((resolve) => setImmediate(resolve));
  t.strictSame(failures, [broken]);
  void scope.close();
});

t.test("DiskWatch stops checking when a listener stops it", async (t) => {
  const clock = new ManualClock();
  const scope = testScope(clock);
  const watch = new DiskWatch({
    space: { freeBytes: async () => 100 },
    watermarkBytes: WATERMARK,
    clock,
    logger: { log: () => undefined },
    scope,
  });
  watch.onChange(() => scope.close());
  await watch.start();
  t.equal(watch.state, "critical");
  t.equal(clock.timers, 0);
});
