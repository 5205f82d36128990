import { t } from "tap";
import {
  hasCpuSensor,
  readBoardName,
  systemHardware,
} from "../../../agent/core/placement/measure/hardware.ts";
import {
  cpuLeftBetween,
  MachineWatch,
  measureCpuSpeed,
  osCpuTimes,
  readCpuTimes,
  readIsOnBattery,
  readMedium,
  readMemory,
  readThrottling,
} from "../../../agent/core/placement/measure/machine-watch.ts";
import { systemClock } from "../../../agent/platform/clock.ts";
import { systemFilesAt } from "../../../agent/platform/files/system-files.ts";
import { ManualClock } from "../../harness/manual-clock.ts";
import { DEADLINE_MS, until } from "../../harness/until.ts";
import {
  CM_4_WORN,
  CONTAINER,
  hardwareWith,
  PI_4,
  PI_5,
  plant,
  READINGS,
  type Tree,
  X86_ON_BATTERY,
} from "./boards.ts";

const MIB = 1024 ** 2;

/** Returns all measurements of a machine with these files. */
async function measure(tree: Tree, readings = READINGS, dataPath = "/var/lib/trivet") {
  const { files, end } = await plant(tree);
  try {
    const { fileSystem, lifeLeftPercent } = await readMedium(files, dataPath);
    const memoryBytes = await readMemory(files, readings.availableBytes);
    const isOnBattery = await readIsOnBattery(files);
    const { isThrottled, throttledMs } = await readThrottling(files, readings.celsius);
    const cores = (await readCpuTimes(files))?.cores ?? null;
    const machine = await readBoardName(files);
    return {
      machine,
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

t.test("a Raspberry Pi 4 with an SD card is healthy, and its card reports no wear", async (t) => {
  t.strictSame(await measure(PI_4), {
    machine: "Raspberry Pi 4 Model B Rev 1.4",
    cores: 4,
    fileSystem: "sound",
    lifeLeftPercent: null,
    memoryBytes: READINGS.availableBytes,
    isOnBattery: null,
    isThrottled: false,
    throttledMs: null,
  });
});

t.test("an eMMC reports its wear, and ext4 its errors", async (t) => {
  t.match(await measure(CM_4_WORN), { fileSystem: "errors", lifeLeftPercent: 10 });
  const info = "sys/devices/platform/emmc2bus/mmc0/mmc0:aaaa/pre_eol_info";
  t.match(
    await measure({ ...CM_4_WORN, [info]: "0x03" }),
    { lifeLeftPercent: 5 },
    "the spare blocks run out",
  );
});

t.test("a hot Raspberry Pi 5 is throttled by its firmware, without the kernel knowing", async (t) => {
  const found = await measure(PI_5, { ...READINGS, celsius: 84.3 }, "/var/lib/trivet data/a");
  t.match(found, { isThrottled: true, fileSystem: "read-only" }, "an error made the file system read-only");
  t.match(await measure(PI_5), { fileSystem: "sound" }, "another path is on a healthy file system");
  t.match(await measure(PI_5), { isThrottled: false }, "a running fan is not throttling");
  const weak = { ...PI_5, "sys/class/hwmon/hwmon1/in0_lcrit_alarm": "1" };
  t.match(await measure(weak), { isThrottled: true }, "a weak power supply lowers the clock, too");
});

t.test("an x86 on battery is detected, and a wireless mouse's battery is ignored", async (t) => {
  const found = await measure(X86_ON_BATTERY);
  t.match(found, { isOnBattery: true, isThrottled: false, throttledMs: 65_469 });
  t.match(await measure({ ...X86_ON_BATTERY, "sys/class/power_supply/AC/online": "1" }), {
    isOnBattery: false,
  });
  const charging = { ...X86_ON_BATTERY, "sys/class/power_supply/BAT0/status": "Charging" };
  t.match(await measure(charging), { isOnBattery: false });
});

t.test("a container's memory follows from its limit, and its hardware is unknown", async (t) => {
  t.strictSame(await measure(CONTAINER), {
    machine: null,
    cores: 8,
    fileSystem: "sound",
    lifeLeftPercent: null,
    memoryBytes: 48 * MIB,
    isOnBattery: null,
    isThrottled: null,
    throttledMs: null,
  });
});

t.test("missing or malformed files give unknown values", async (t) => {
  const nothing = {
    machine: null,
    cores: null,
    fileSystem: null,
    lifeLeftPercent: null,
    memoryBytes: null,
    isOnBattery: null,
    isThrottled: null,
    throttledMs: null,
  };
  const unknown = { celsius: null, availableBytes: null };
  t.strictSame(await measure({}, unknown), nothing);
  for (const odd of ["", "garbage", "-1", "NaN NaN", "cpu  x y z\ncpu0 x", "0x 0xff", "\0\0"]) {
    const tree = Object.fromEntries(
      Object.entries({ ...CM_4_WORN, ...X86_ON_BATTERY }).map(([path, text]) => [
        path,
        text.startsWith("-> ") ? text : odd,
      ]),
    );
    // Any text is a valid machine name.
    t.strictSame({ ...(await measure(tree, unknown)), machine: null }, nothing, JSON.stringify(odd));
  }
});

t.test("cpuLeftBetween() does not count the agent's own CPU time against the box", async (t) => {
  const before = { cores: 2, total: 1_000, idle: 500, own: 100 };
  t.equal(cpuLeftBetween(before, { cores: 2, total: 2_000, idle: 1_100, own: 400 }), 0.9);
  t.equal(cpuLeftBetween(before, { cores: 2, total: 2_000, idle: 500, own: 100 }), 0);
  t.equal(cpuLeftBetween(before, before), null);
  const { files, end } = await plant(PI_4);
  t.match(await readCpuTimes(files), { idle: 180_900, own: 1_000, total: 194_100 });
  await end();
});

t.test("without /proc, Node provides the CPU times", async (t) => {
  const before = osCpuTimes();
  if (before === null) throw new Error("this machine has a CPU");
  await measureCpuSpeed(systemClock);
  const after = await until("10 ms of CPU time", DEADLINE_MS, async () => {
    const times = osCpuTimes();
    return times !== null && times.total >= before.total + 10 ? times : null;
  });
  t.equal(after.cores, (await readCpuTimes(systemFilesAt("")))?.cores);
  const left = cpuLeftBetween(before, after);
  t.ok(left !== null && left >= 0 && left <= 1, `${left}`);
});

t.test("MachineWatch smooths fluctuations, and reports battery power only when it persists", async (t) => {
  const { files, end } = await plant({ ...PI_4, ...X86_ON_BATTERY });
  t.teardown(end);
  const clock = new ManualClock();
  const readings = { ...READINGS };
  const watch = new MachineWatch({ files, hardware: hardwareWith(readings), dataPath: "/", clock });
  const sample = async (): Promise<typeof watch.measures> => {
    const sampling = watch.sample();
    // Deferred callbacks run only when time advances.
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
  readings.celsius = 81;
  const { unthrottled } = await sample();
  t.ok(
    unthrottled !== null && unthrottled > 0.7 && unthrottled < 1,
    `${unthrottled}: one hot minute counts only partly`,
  );
  for (let minute = 0; minute < 15; minute += 1) await sample();
  t.ok((watch.measures.unthrottled ?? 1) < 0.05);
});

t.test("MachineWatch measures the real machine", async (t) => {
  const files = systemFilesAt("");
  const hardware = systemHardware(systemClock, files);
  const watch = new MachineWatch({ files, hardware, dataPath: process.cwd(), clock: systemClock });
  await watch.sample();
  const { cpuSpeed, cores, memoryBytes } = watch.measures;
  t.ok(cpuSpeed !== null && cpuSpeed > 0 && Number.isFinite(cpuSpeed), `${cpuSpeed} MB/s`);
  t.ok(cores !== null && cores > 0);
  t.equal((memoryBytes ?? 0) > 0, process.platform === "linux");
  t.ok((await measureCpuSpeed(systemClock)) > 0);
});

t.test("hasCpuSensor() accepts only the sensors that need no program", async (t) => {
  const root = t.testdir({
    pi: { sys: { class: { thermal: { thermal_zone0: { type: "cpu-thermal\n" } } } } },
    pc: { sys: { class: { hwmon: { hwmon1: { name: "coretemp\n" } } } } },
    other: {
      sys: {
        class: {
          thermal: { cooling_device0: { type: "cpufreq-cpu0\n" }, thermal_zone0: { type: "acpitz\n" } },
        },
      },
    },
  });
  const found = ["pi", "pc", "other", "none"].map((name) => hasCpuSensor(systemFilesAt(`${root}/${name}`)));
  t.strictSame(await Promise.all(found), [true, true, false, false]);
});
