import { type Test, t } from "tap";
import { SyncTimes } from "../../../agent/core/placement/measure/disk-latency.ts";
import { Meter, type Neighbours } from "../../../agent/core/placement/measure/meter.ts";
import { NO_NOTE, ScoreCard } from "../../../agent/core/placement/score-note.ts";
import type { SystemFiles } from "../../../agent/platform/files/system-files.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { testScope } from "../../harness/test-scope.ts";
import { SimRandom } from "../../sim/model/sim-random.ts";
import { hardwareWith, PI_4, READINGS } from "./boards.ts";
import { pass, SlowDisk } from "./slow-disk.ts";

const GIB = 1024 ** 3;
const HOUR_MS = 3_600_000;

/** In-memory system files without symbolic links. That is enough to count reads. */
function filesOf(tree: Record<string, string>): SystemFiles & { reads: number } {
  return {
    reads: 0,
    async read(path) {
      this.reads += 1;
      return tree[path] ?? null;
    },
    async list(path) {
      const below = Object.keys(tree).filter((each) => each.startsWith(`${path}/`));
      return [...new Set(below.map((each) => each.slice(path.length + 1).split("/")[0] ?? ""))].sort();
    },
  };
}

function measured(t: Test, echo?: Neighbours["echo"]) {
  const clock = new ManualClock();
  const disk = new SlowDisk(clock, 2);
  const readings = { ...READINGS };
  const hardware = hardwareWith(readings);
  const files = filesOf(PI_4);
  const up = new Set(["b", "c"]);
  let changed = (): void => undefined;
  const neighbours: Neighbours = {
    reachable: () => [...up].map((nodeId) => ({ nodeId, epoch: 1 })),
    onChange: (listener) => {
      changed = listener;
      return () => {
        changed = () => undefined;
      };
    },
    echo: echo ?? (() => new Promise((resolve) => void clock.setTimer(4, () => resolve(true)))),
  };
  const scope = testScope(clock, (error) => t.fail("failed", { error }));
  const meter = new Meter({
    files,
    dataPath: "/data",
    directory: async () => disk,
    freeBytes: () => 20 * GIB,
    neighbours,
    clock,
    random: new SimRandom(1),
    syncTimes: new SyncTimes(clock),
    logger: { log: () => undefined },
    scope,
    hardware,
    hasCrashed: () => false,
  });
  const card = new ScoreCard({
    measures: () => meter.measures,
    clock,
    policy: { voter: "auto", diskWatermarkBytes: 64 * 1024 ** 2, labels: { domain: "rack-2" } },
  });
  const lose = (...nodes: readonly string[]): void => {
    for (const node of nodes) {
      up.delete(node);
      changed();
    }
  };
  const find = (node: string): void => {
    up.add(node);
    changed();
  };
  const stop = async (): Promise<void> => {
    const stopped = scope.close();
    await pass(clock, 1_000);
    await stopped;
  };
  return { clock, disk, readings, hardware, files, meter, card, lose, find, stop };
}

t.test("Meter has all its measurements within a minute, and leaves no timer behind", async (t) => {
  const { clock, meter, card, lose, find, stop } = measured(t);
  t.strictSame(
    card.note,
    { ...NO_NOTE, labels: { domain: "rack-2" }, freeBytes: 20 * GIB },
    "no score yet, because a guess would move data",
  );
  meter.start();
  await pass(clock, 60_000);
  t.equal(card.note.machine, "Raspberry Pi 4 Model B Rev 1.4");
  const { cpuSpeed, ...rest } = meter.measures;
  t.match(rest, {
    syncMs: /^2(\.0*\d)?$/,
    freeBytes: 20 * GIB,
    fileSystem: "sound",
    lifeLeftPercent: null,
    cores: 4,
    uncleanRestarts: 0,
    lostLinks: 0,
    unthrottled: 1,
    roundTripMs: /^4(\.0*\d)?$/,
    isOnBattery: null,
  });
  t.ok(cpuSpeed !== null);
  t.ok((card.note.score ?? 0) > 50);
  lose("b", "c");
  t.equal(meter.measures.lostLinks, 0, "the others may have been switched off");
  find("c");
  t.equal(meter.measures.lostLinks, 1);
  await stop();
  t.equal(clock.timers, 0);
});

t.test("an idle hour takes few reads and writes, and does not change the note", async (t) => {
  const { clock, disk, files, meter, card, stop } = measured(t);
  meter.start();
  await pass(clock, 10 * 60_000);
  const bytes = disk.bytesWritten;
  const reads = files.reads;
  const syncs = disk.count("sync");
  const notes = new Set<string>();
  for (let nth = 0; nth < 60; nth += 1) {
    await pass(clock, 60_000);
    notes.add(JSON.stringify(card.note));
  }
  t.ok(disk.bytesWritten - bytes < 256 * 1024, `${disk.bytesWritten - bytes} bytes`);
  t.ok(disk.count("sync") - syncs <= 62, `${disk.count("sync") - syncs} syncs`);
  t.ok(files.reads - reads < 60 * 40, `${files.reads - reads} files`);
  t.equal(notes.size, 1);
  await stop();
});

t.test("a slow disk and low memory show in the box's note", async (t) => {
  const { clock, disk, readings, meter, card, stop } = measured(t);
  meter.start();
  await pass(clock, HOUR_MS);
  const { score } = card.note;
  disk.syncMs = 400;
  await pass(clock, 100_000);
  t.ok((card.note.score ?? 100) < 0.7 * (score ?? 0), `${score} fell to ${card.note.score}`);
  readings.availableBytes = 30_000 * 1024;
  await pass(clock, 70_000);
  t.strictSame(card.note.ineligible, ["memory-low"]);
  t.match(card.report, { mayVote: false, obstacles: [{ text: /^Low memory: 29 MiB available/ }] });
  await stop();
});

t.test("Meter stops without waiting for a node that does not respond", async (t) => {
  let asked = 0;
  const { clock, meter, stop } = measured(t, (_, signal) => {
    asked += 1;
    return new Promise((resolve) => signal.addEventListener("abort", () => resolve(false)));
  });
  meter.start();
  await pass(clock, 10_000);
  t.equal(asked, 2);
  await stop();
  t.equal(clock.timers, 0);
});

t.test("a box that was too busy to detect its model tries again, until it knows it", async (t) => {
  const { clock, hardware, meter, stop } = measured(t);
  let attempts = 0;
  hardware.name = async () => (++attempts === 1 ? Promise.reject(new Error("timed out")) : "a board");
  meter.start();
  await pass(clock, 3 * HOUR_MS);
  t.strictSame([meter.measures.machine, attempts], ["a board", 2]);
  await stop();
});
