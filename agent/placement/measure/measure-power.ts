import type { SystemFiles } from "../../platform/files/system-files.ts";

const SUPPLIES = "sys/class/power_supply";

/** True if a battery or a UPS feeds the box, by what its driver says; null if there is none, or it does not tell. */
export async function readIsOnBattery(files: SystemFiles): Promise<boolean | null> {
  let isOnBattery: boolean | null = null;
  for (const name of await files.list(SUPPLIES)) {
    const path = `${SUPPLIES}/${name}`;
    // The batteries of mice and keyboards are `Device`.
    if ((await files.read(`${path}/scope`)) === "Device") continue;
    const type = await files.read(`${path}/type`);
    if (type === "Mains" || type === "USB") {
      if ((await files.read(`${path}/online`)) === "1") return false;
    } else if (type === "Battery" || type === "UPS") {
      const status = await files.read(`${path}/status`);
      if (status !== null && status !== "Unknown")
        isOnBattery = isOnBattery === true || status === "Discharging";
    }
  }
  return isOnBattery;
}

/** At this heat the firmware of a Raspberry Pi slows the CPU down, and tells the kernel nothing; degrees Celsius. */
const PI_LIMIT = 80;

export interface Throttling {
  /** Heat or a weak power supply holds the CPU back at this moment. Null: the kernel does not tell. */
  readonly isHeldBack: boolean | null;
  /** For how long heat has, since the start of the box; milliseconds. Null where the kernel does not count it (it does on x86). */
  readonly heldBackMs: number | null;
  /** Of the CPU. */
  readonly celsius: number | null;
}

/**
 * Not from `get_throttled` of the Raspberry Pi's firmware driver: that file is deprecated, and the kernel writes a warning with a stack trace
 * to its log when somebody reads it. `rpi_volt` tells of a weak power supply, the temperature of heat.
 */
export async function readThrottling(files: SystemFiles): Promise<Throttling> {
  const celsius = await readCelsius(files);
  const signs = [await isUndervolted(files), await isCooling(files), await isHotPi(files, celsius)];
  const known = signs.filter((sign) => sign !== null);
  const isHeldBack = known.length === 0 ? null : known.includes(true);
  const counted = await files.read(
    "sys/devices/system/cpu/cpu0/thermal_throttle/package_throttle_total_time_ms",
  );
  return { isHeldBack, heldBackMs: isAbove(counted, -1) === true ? numberIn(counted) : null, celsius };
}

async function isUndervolted(files: SystemFiles): Promise<boolean | null> {
  const sensor = await findByFile(files, "sys/class/hwmon", "name", /^rpi_volt$/);
  return sensor === null ? null : isAbove(await files.read(`${sensor}/in0_lcrit_alarm`), 0);
}

/** The kernel has lowered the clock to cool the CPU. */
async function isCooling(files: SystemFiles): Promise<boolean | null> {
  const device = await findByFile(files, "sys/class/thermal", "type", /cpufreq|^Processor$/);
  return device === null ? null : isAbove(await files.read(`${device}/cur_state`), 0);
}

async function isHotPi(files: SystemFiles, celsius: number | null): Promise<boolean | null> {
  const model = await files.read("proc/device-tree/model");
  return celsius === null || model?.startsWith("Raspberry Pi") !== true ? null : celsius >= PI_LIMIT;
}

async function readCelsius(files: SystemFiles): Promise<number | null> {
  const zone = await findByFile(files, "sys/class/thermal", "type", /^(?:cpu|soc|x86_pkg_temp)/);
  const thousandths = zone === null ? null : numberIn(await files.read(`${zone}/temp`));
  return thousandths === null ? null : thousandths / 1_000;
}

/** The first entry of `directory` whose `file` says so; null if there is none. */
async function findByFile(
  files: SystemFiles,
  directory: string,
  file: string,
  pattern: RegExp,
): Promise<string | null> {
  for (const name of await files.list(directory)) {
    const path = `${directory}/${name}`;
    if (pattern.test((await files.read(`${path}/${file}`)) ?? "")) return path;
  }
  return null;
}

function isAbove(text: string | null, limit: number): boolean | null {
  const value = numberIn(text);
  return value === null ? null : value > limit;
}

function numberIn(text: string | null): number | null {
  return text !== null && /^-?\d+$/.test(text) ? Number(text) : null;
}
