import { mkdtemp, readdir, rm, stat } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { t } from "tap";
import {
  DiskProbe,
  RunningP95,
  SyncTimes,
  timedDirectory,
} from "../../../agent/core/placement/measure/disk-latency.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import type { Directory } from "../../../agent/platform/files/directory.ts";
import { NodeDirectory } from "../../../agent/platform/files/node-directory.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { testScope } from "../../harness/test-scope.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";
import { SimRandom } from "../../sim/model/sim-random.ts";
import { pass, SlowDisk } from "./slow-disk.ts";

const HOUR_MS = 3_600_000;

function probeOn(directory: Directory, clock: ManualClock) {
  const times = new SyncTimes(clock);
  const scope = testScope(clock);
  const probe = new DiskProbe({ directory: async () => directory, times, scope, clock });
  return { times, probe, scope };
}

t.test("RunningP95 converges on the 95th percentile, and stays near it", async (t) => {
  const random = new SimRandom(7);
  // Roughly log-normal: from 2 to 10, with a median of 4.5.
  const draw = (): number => {
    const sum = Array.from({ length: 12 }, () => random.float()).reduce((a, b) => a + b, 0);
    return 4.5 * Math.exp(0.4 * (sum - 6));
  };
  const p95 = new RunningP95();
  for (let nth = 0; nth < 500; nth += 1) p95.add(draw());
  const truth = 4.5 * Math.exp(0.4 * 1.645);
  const found: number[] = [];
  for (let nth = 0; nth < 5_000; nth += 1) {
    p95.add(draw());
    found.push(p95.value ?? 0);
  }
  const sorted = found.toSorted((a, b) => a - b);
  const at = (share: number): number => (sorted[Math.floor(share * sorted.length)] ?? 0) / truth;
  t.ok(at(0.5) > 0.8 && at(0.5) < 1.25, `the median estimate is ${at(0.5).toFixed(2)} times the true value`);
  t.ok(
    at(0.05) > 0.6 && at(0.95) < 1.7,
    `nearly always from ${at(0.05).toFixed(2)} to ${at(0.95).toFixed(2)}`,
  );
});

t.test("RunningP95 ignores one outlier, but follows five", async (t) => {
  const p95 = new RunningP95();
  for (let nth = 0; nth < 30; nth += 1) p95.add(nth < 10 || nth === 20 ? 90 : 1);
  t.equal(Math.round(p95.value ?? 0), 1);
  p95.add(1_000);
  t.ok((p95.value ?? 0) < 1.4);
  for (let nth = 0; nth < 4; nth += 1) p95.add(100);
  t.ok((p95.value ?? 0) > 50, `${p95.value}`);
});

t.test("DiskProbe writes very little, and detects a slow disk within 90 s", async (t) => {
  const clock = new ManualClock();
  const disk = new SlowDisk(clock, 2);
  const { times, probe, scope } = probeOn(disk, clock);
  probe.start();
  await pass(clock, 10 * 60_000);
  t.equal(Math.round(times.p95Ms ?? 0), 2);

  const bytesBefore = disk.bytesWritten;
  await pass(clock, HOUR_MS);
  const written = disk.bytesWritten - bytesBefore;
  t.ok(written <= 256 * 1024, `${written} bytes an hour`);

  disk.syncMs = 200;
  await pass(clock, 90_000);
  t.ok((times.p95Ms ?? 0) > 100, `${times.p95Ms} ms after 90 s`);

  disk.syncMs = 2;
  await pass(clock, 3 * HOUR_MS);
  t.ok((times.p95Ms ?? 1_000) < 4, `${times.p95Ms} ms, three hours after the disk recovered`);
  await scope.close();
  t.equal(clock.timers, 0);
});

t.test("DiskProbe starts over once the box has settled after booting", async (t) => {
  const clock = new ManualClock();
  const disk = new SlowDisk(clock, 300);
  const { times, probe, scope } = probeOn(disk, clock);
  probe.start();
  await pass(clock, 30_000);
  t.equal(Math.round(times.p95Ms ?? 0), 300);
  disk.syncMs = 3;
  await pass(clock, 5 * 60_000);
  t.equal(Math.round(times.p95Ms ?? 0), 3);
  await scope.close();
});

t.test("the disk is not probed while the log writes, because the log's syncs are measured", async (t) => {
  const clock = new ManualClock();
  const disk = new SlowDisk(clock, 5);
  const { times, probe, scope } = probeOn(disk, clock);
  probe.start();
  await pass(clock, 5 * 60_000);

  const log = await timedDirectory(disk, times).open("log");
  let probes = 0;
  const { onCall } = disk;
  disk.onCall = (call) => {
    if (call.operation === "write" && call.name === "probe") probes += 1;
    return onCall?.(call);
  };
  disk.syncMs = 80;
  const write = async (bytes: number, times: number): Promise<void> => {
    for (let nth = 0; nth < times; nth += 1) {
      const written = log.write(0, Buffer.alloc(bytes)).then(() => log.sync());
      await pass(clock, 1_000);
      await written;
    }
  };
  await write(4_096, 20);
  t.ok((times.p95Ms ?? 0) > 70, `${times.p95Ms} ms, learned in twenty seconds`);
  await write(4_096, 600);
  t.equal(probes, 0);

  disk.syncMs = 900;
  await write(1_000_000, 20);
  t.ok((times.p95Ms ?? 0) < 100, "large writes do not count towards the sync time");
  await scope.close();
});

t.test("a hung disk counts as slow before it responds, and a failed one reports its fault", async (t) => {
  const clock = new ManualClock();
  const disk = new SlowDisk(clock, 1);
  const { times, probe, scope } = probeOn(disk, clock);
  probe.start();
  await pass(clock, 5 * 60_000);
  disk.syncMs = HOUR_MS;
  await pass(clock, 90_000);
  t.ok((times.p95Ms ?? 0) > 20_000, `${times.p95Ms} ms`);
  disk.syncMs = 1;
  await pass(clock, HOUR_MS);

  const fail = async (code: string, how: string | null): Promise<void> => {
    disk.onCall = () => Promise.reject(Object.assign(new Error(code), { code }));
    await pass(clock, 120_000);
    t.equal(probe.fault, how, code);
  };
  await fail("EIO", "failing");
  await fail("EROFS", "read-only");
  await fail("ENOSPC", null);
  disk.onCall = undefined;
  await pass(clock, 120_000);
  t.equal(probe.fault, null);
  await scope.close();
});

t.test("DiskProbe measures this machine's disk", async (t) => {
  const path = await mkdtemp(join(tmpdir(), "trivet-test-"));
  t.teardown(() => rm(path, { recursive: true, force: true }));
  const times = new SyncTimes(systemClock);
  const directory = () => NodeDirectory.open(join(path, "measure"));
  const scope = testScope();
  const probe = new DiskProbe({ directory, times, scope, clock: systemClock });
  probe.start();
  await until("the first measurement", DEADLINE_MS, async () => times.p95Ms);
  t.ok((times.p95Ms ?? 0) > 0, `${times.p95Ms} ms`);
  t.equal(probe.fault, null);
  await scope.close();
  t.strictSame(await readdir(join(path, "measure")), ["probe"]);
  t.equal((await stat(join(path, "measure", "probe"))).size, 4_096);
});
