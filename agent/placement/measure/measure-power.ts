import type { SystemFiles } from "../../platform/files/system-files.ts";

const SUPPLIES = "sys/class/power_supply";

/** Returns true if the machine is running on a battery or UPS, or null if it has none or the driver does not report its state. */
export async function readIsOnBattery(files: SystemFiles): Promise<boolean | null> {
  let isOnBattery: boolean | null = null;
  for (const name of await files.list(SUPPLIES)) {
    const path = `${SUPPLIES}/${name}`;
    // Skip the batteries of peripherals such as mice and keyboards.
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

/** The temperature in °C at which a Raspberry Pi's firmware throttles the CPU without notifying the kernel. */
const PI_LIMIT = 80;

export interface Throttling {
  /** True if heat or undervoltage is throttling the CPU now. Null if unknown. */
  readonly isHeldBack: boolean | null;
  /** The total time of thermal throttling since boot. Null if the kernel does not count it, as it does on x86. */
  readonly heldBackMs: number | null;
  /** The CPU temperature. */
  readonly celsius: number | null;
}

/**
 * Detects undervoltage from `rpi_volt`, and overheating from the temperature. It avoids `get_throttled` in the Raspberry Pi's firmware
 * driver: that file is deprecated, and reading it makes the kernel log a warning with a stack trace.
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

/** True if the kernel has lowered the CPU frequency for cooling. */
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

/** Returns the path of the first entry in `directory` whose `file` matches `pattern`, or null. */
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
