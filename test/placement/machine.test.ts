import { writeFile } from "node:fs/promises";
import { join } from "node:path";
import { t } from "tap";
import {
  askCpuTimes,
  cpuLeftBetween,
  MachineWatch,
  measureCpuSpeed,
  readCpuTimes,
  readIsOnBattery,
  readMedium,
  readMemory,
  readThrottling,
} from "../../agent/placement/measure/machine-watch.ts";
import { nameMachine } from "../../agent/placement/measure/meter.ts";
import { systemClock } from "../../agent/platform/clock.ts";
import { systemFilesAt } from "../../agent/platform/files/system-files.ts";
import { until } from "../cluster/until.ts";
import { ManualClock } from "../platform/manual-clock.ts";
import { CM_4_WORN, CONTAINER, PI_4, PI_5_HOT, plant, type Tree, X86_ON_BATTERY } from "./boards.ts";

const MIB = 1024 ** 2;

/** All that one sample finds. */
async function lookAt(tree: Tree, dataPath = "/var/lib/trivet") {
  const { files, end } = await plant(tree);
  try {
    const { fileSystem, lifeLeftPercent } = await readMedium(files, dataPath);
    const [memoryBytes, isOnBattery] = [await readMemory(files), await readIsOnBattery(files)];
    const { isThrottled, throttledMs, celsius } = await readThrottling(files);
    const cores = (await readCpuTimes(files))?.cores ?? null;
    const { signal } = new AbortController();
    const machine = await nameMachine({ files, logger: { log: () => undefined }, signal });
    return {
      machine,
      celsius,
      cores,
      fileSystem,
      lifeLeftPercent,
      memoryBytes,
      isOnBattery,
      isThrottled,
      throttledMs,
    };
  } finally {
    await end();
  }
}

t.test("a Raspberry Pi 4 with an SD card is sound, and its card says nothing of its wear", async (t) => {
  t.strictSame(await lookAt(PI_4), {
    ...{ machine: "Raspberry Pi 4 Model B Rev 1.4", celsius: 51.608 },
    ...{ cores: 4, fileSystem: "sound", lifeLeftPercent: null, memoryBytes: 3_301_220 * 1024 },
    ...{ isOnBattery: null, isThrottled: false, throttledMs: null },
  });
});

t.test("an eMMC tells how worn it is, and ext4 of its errors", async (t) => {
  t.match(await lookAt(CM_4_WORN), { fileSystem: "errors", lifeLeftPercent: 10 });
  const info = "sys/devices/platform/emmc2bus/mmc0/mmc0:aaaa/pre_eol_info";
  t.match(await lookAt({ ...CM_4_WORN, [info]: "0x03" }), { lifeLeftPercent: 5 }, "the spare blocks run out");
});

t.test("a hot Raspberry Pi 5 is held back by its firmware, which does not tell the kernel", async (t) => {
  const found = await lookAt(PI_5_HOT, "/var/lib/trivet data/a");
  t.match(found, { isThrottled: true, fileSystem: "read-only" }, "an error made the file system read-only");
  t.match(await lookAt(PI_5_HOT), { fileSystem: "sound" }, "not the one that another path is on");
  const cool = { ...PI_5_HOT, "sys/class/thermal/thermal_zone0/temp": "60000" };
  t.match(await lookAt(cool), { isThrottled: false }, "a fan that turns is none");
  const weak = { ...cool, "sys/class/hwmon/hwmon1/in0_lcrit_alarm": "1" };
  t.match(await lookAt(weak), { isThrottled: true }, "a weak power supply lowers the clock, too");
});

t.test("an x86 on battery says so, and a wireless mouse does not", async (t) => {
  const found = await lookAt(X86_ON_BATTERY);
  t.match(found, { isOnBattery: true, isThrottled: false, throttledMs: 65_469 });
  t.equal(found.machine, "Intel Corporation, NUC7i5BNH, Intel(R) Core(TM) i5-7260U CPU @ 2.20GHz");
  t.match(await lookAt({ ...X86_ON_BATTERY, "sys/class/power_supply/AC/online": "1" }), {
    isOnBattery: false,
  });
  const charging = { ...X86_ON_BATTERY, "sys/class/power_supply/BAT0/status": "Charging" };
  t.match(await lookAt(charging), { isOnBattery: false });
});

t.test("a container has the memory of its limit, and everything else is unknown", async (t) => {
  t.strictSame(await lookAt(CONTAINER), {
    ...{ machine: null, celsius: null },
    ...{ cores: 8, fileSystem: "sound", lifeLeftPercent: null, memoryBytes: 48 * MIB },
    ...{ isOnBattery: null, isThrottled: null, throttledMs: null },
  });
});

t.test("files that are missing or odd are unknown, whatever is in them", async (t) => {
  const nothing = {
    ...{ machine: null, celsius: null },
    ...{ cores: null, fileSystem: null, lifeLeftPercent: null, memoryBytes: null },
    ...{ isOnBattery: null, isThrottled: null, throttledMs: null },
  };
  t.strictSame(await lookAt({}), nothing);
  for (const odd of ["", "garbage", "-1", "NaN NaN", "cpu  x y z\ncpu0 x", "0x 0xff", "\0\0"]) {
    const tree = Object.fromEntries(
      Object.entries({ ...CM_4_WORN, ...X86_ON_BATTERY }).map(([path, text]) => [
        path,
        text.startsWith("-> ") ? text : odd,
      ]),
    );
    // Its name is any text.
    t.strictSame({ ...(await lookAt(tree)), machine: null }, nothing, JSON.stringify(odd));
  }
});

t.test("cpuLeftBetween() does not hold the agent's own work against the box", async (t) => {
  const before = { cores: 2, total: 1_000, idle: 500, own: 100 };
  t.equal(cpuLeftBetween(before, { cores: 2, total: 2_000, idle: 1_100, own: 400 }), 0.9);
  t.equal(cpuLeftBetween(before, { cores: 2, total: 2_000, idle: 500, own: 100 }), 0);
  t.equal(cpuLeftBetween(before, before), null);
  const { files, end } = await plant(PI_4);
  t.match(await readCpuTimes(files), { idle: 180_900, own: 1_000, total: 194_100 });
  await end();
});

t.test("without /proc, Node tells how busy the CPU is", async (t) => {
  const before = askCpuTimes();
  if (before === null) throw new Error("this machine has a CPU");
  await measureCpuSpeed(systemClock);
  const after = await until("10 ms of CPU time", 5_000, async () => {
    const times = askCpuTimes();
    return times !== null && times.total >= before.total + 10 ? times : null;
  });
  t.equal(after.cores, (await readCpuTimes(systemFilesAt("")))?.cores);
  const left = cpuLeftBetween(before, after);
  t.ok(left !== null && left >= 0 && left <= 1, `${left}`);
});

t.test(
  "MachineWatch smooths what comes and goes, and believes in a battery only when it stays",
  async (t) => {
    const { files, root, end } = await plant({ ...PI_4, ...X86_ON_BATTERY });
    t.teardown(end);
    const clock = new ManualClock();
    const watch = new MachineWatch({ files, dataPath: "/", clock });
    const sample = async (): Promise<typeof watch.measures> => {
      const sampling = watch.sample();
      // What is deferred runs when time passes.
      for (let turn = 0; turn < 20; turn += 1) {
        clock.advance(0.1);
        await new Promise((resolve) => setImmediate(resolve));
      }
      await sampling;
      clock.advance(60_000);
      return watch.measures;
    };
    t.match(await sample(), { isOnBattery: false, unthrottled: 1, cpuLeft: null, cores: 2 });
    t.match(await sample(), { isOnBattery: true });
    const hot = join(root, "sys/class/thermal/thermal_zone0/temp");
    await writeFile(hot, "81000");
    const { unthrottled } = await sample();
    t.ok(
      unthrottled !== null && unthrottled > 0.7 && unthrottled < 1,
      `${unthrottled}: one hot minute is not all`,
    );
    for (let minute = 0; minute < 15; minute += 1) await sample();
    t.ok((watch.measures.unthrottled ?? 1) < 0.05);
  },
);

t.test("this machine can be looked at", async (t) => {
  const files = systemFilesAt("");
  const watch = new MachineWatch({ files, dataPath: process.cwd(), clock: systemClock });
  await watch.sample();
  const { cpuSpeed, cores, memoryBytes } = watch.measures;
  t.ok(cpuSpeed !== null && cpuSpeed > 0 && Number.isFinite(cpuSpeed), `${cpuSpeed} MB/s`);
  t.ok(cores !== null && cores > 0);
  t.ok(memoryBytes !== null && memoryBytes > 0);
  t.ok((await measureCpuSpeed(systemClock)) > 0);
});
