import { cpus } from "node:os";
import { deflateRawSync } from "node:zlib";
import { type Clock, nextTurn } from "../../../platform/clock.ts";
import { findByFile, findMount, type SystemFiles } from "../../../platform/files/system-files.ts";
import { type Hardware, readBoardName } from "./hardware.ts";
import { type Measures, movingAverage, NOTHING_MEASURED } from "./measures.ts";

/** CPU speed is measured rarely. It changes only with throttling, which is detected separately. */
const SPEED_MS = 600_000;
/** The newest sample's weight in a moving average. With this weight, the last three samples (three minutes) make up half of the average. */
const SHARE = 0.2;
const SPEED_SHARE = 0.5;
/** The box counts as running on battery after this many consecutive samples show it. This filters out brief power outages. */
const BATTERY_SAMPLES = 2;

export interface MachineWatchOptions {
  /** The kernel's /proc and /sys files. */
  readonly files: SystemFiles;
  readonly hardware: Hardware;
  /** The path of the data directory. It must be absolute and free of symbolic links. */
  readonly dataPath: string;
  readonly clock: Clock;
}

interface Sample {
  readonly atMs: number;
  readonly cpu: CpuTimes | null;
  readonly throttling: Throttling;
}

/** Samples the kernel's statistics about the machine. Counters are turned into rates, and noisy values are averaged. */
export class MachineWatch {
  readonly #options: MachineWatchOptions;
  #measures = NOTHING_MEASURED;
  #speedMs = Number.NEGATIVE_INFINITY;
  #last: Sample | null = null;
  #batterySamples = 0;

  constructor(options: MachineWatchOptions) {
    this.#options = options;
  }

  /** Only the measures that come from the kernel and the CPU test are set. The others are null. */
  get measures(): Measures {
    return this.#measures;
  }

  /** Takes one sample, which lasts a few milliseconds, mostly in I/O. Calls must not overlap. */
  async sample(): Promise<void> {
    const { files, hardware, dataPath, clock } = this.#options;
    if (clock.nowMs() - this.#speedMs >= SPEED_MS) {
      this.#speedMs = clock.nowMs();
      const cpuSpeed = movingAverage(this.#measures.cpuSpeed, await measureCpuSpeed(clock), SPEED_SHARE);
      this.#measures = { ...this.#measures, cpuSpeed };
    }
    const before = this.#last;
    const sample = {
      atMs: clock.nowMs(),
      cpu: (await readCpuTimes(files)) ?? osCpuTimes(),
      throttling: await readThrottling(files, await hardware.celsius()),
    };
    this.#last = sample;
    const cpuLeft = before?.cpu && sample.cpu ? cpuLeftBetween(before.cpu, sample.cpu) : null;
    this.#measures = {
      ...this.#measures,
      cores: sample.cpu?.cores ?? null,
      cpuLeft: movingAverage(this.#measures.cpuLeft, cpuLeft, SHARE),
      unthrottled: movingAverage(this.#measures.unthrottled, unthrottledBetween(before, sample), SHARE),
      celsius: sample.throttling.celsius,
    };

    const isOnBattery = await readIsOnBattery(files);
    this.#batterySamples = isOnBattery === true ? this.#batterySamples + 1 : 0;
    this.#measures = {
      ...this.#measures,
      ...(await readMedium(files, dataPath)),
      memoryBytes: await readMemory(files, await hardware.availableBytes()),
      isOnBattery: isOnBattery === null ? null : this.#batterySamples >= BATTERY_SAMPLES,
    };
  }
}

/** Returns the fraction of the time that the CPU was not throttled, or null if the kernel does not report throttling. */
function unthrottledBetween(before: Sample | null, { atMs, throttling }: Sample): number | null {
  const { isThrottled, throttledMs } = throttling;
  const beforeMs = before?.throttling.throttledMs ?? null;
  const isCounted = before !== null && beforeMs !== null && throttledMs !== null && atMs > before.atMs;
  const counted = isCounted ? Math.min(1, Math.max(0, throttledMs - beforeMs) / (atMs - before.atMs)) : 0;
  if (isThrottled === null && throttledMs === null) return null;
  return isThrottled === true ? 0 : 1 - counted;
}

const TEXT_BYTES = 16 * 1024;
const RUNS = 5;

/**
 * Measures how fast one thread compresses a fixed text, in MB/s. Like most of the agent's work, this uses integers, branches and memory. It
 * needs no JIT warm-up and no special instructions. The result is the best of several runs of about 1 ms, since a run may be preempted.
 */
export async function measureCpuSpeed(clock: Clock): Promise<number> {
  const text = fixedText();
  let bestMs = Number.POSITIVE_INFINITY;
  for (let run = 0; run < RUNS; run += 1) {
    await nextTurn(clock);
    const sinceMs = clock.nowMs();
    deflateRawSync(text, { level: 1 });
    bestMs = Math.min(bestMs, clock.nowMs() - sinceMs);
  }
  return TEXT_BYTES / 1_000 / Math.max(0.001, bestMs);
}

/** Returns a text that compresses to less than half its size. Never change it: speeds would no longer be comparable between nodes. */
function fixedText(): Buffer {
  const text = Buffer.alloc(TEXT_BYTES);
  let state = 1;
  for (let at = 0; at < TEXT_BYTES; at += 1) {
    state = (Math.imul(state, 1_103_515_245) + 12_345) >>> 0;
    text[at] = 97 + (state >>> 28 > 9 ? (state >>> 16) % 26 : 0);
  }
  return text;
}

/** CPU time since boot, in kernel ticks or in milliseconds. */
interface CpuTimes {
  readonly cores: number;
  readonly total: number;
  readonly idle: number;
  /** The time used by this process. */
  readonly own: number;
}

/** Returns null if `/proc/stat` is unavailable. */
export async function readCpuTimes(files: SystemFiles): Promise<CpuTimes | null> {
  const lines = (await files.read("proc/stat"))?.split("\n") ?? [];
  // proc(5): user nice system idle iowait irq softirq steal; guest time is in user already.
  const [all = ""] = lines;
  const ticks = all.split(/\s+/).slice(1, 9).map(Number);
  const [, , , idle = Number.NaN, waiting = 0] = ticks;
  const total = ticks.reduce((sum, each) => sum + each, 0);
  const cores = lines.filter((line) => /^cpu\d/.test(line)).length;
  if (!all.startsWith("cpu ") || !Number.isFinite(total + idle) || cores === 0) return null;
  return { cores, total, idle: idle + waiting, own: await readOwnTicks(files) };
}

/** The fallback for systems without /proc. Avoid it on Linux, where `cpus()` also reads each core's frequency and can block for 10 ms. */
export function osCpuTimes(): CpuTimes | null {
  const cores = cpus().map(({ times }) => times);
  if (cores.length === 0) return null;
  const { user, system } = process.cpuUsage();
  const sum = (numbers: readonly number[]): number => numbers.reduce((all, each) => all + each, 0);
  return {
    cores: cores.length,
    total: sum(cores.flatMap((times) => Object.values(times))),
    idle: sum(cores.map(({ idle }) => idle)),
    own: (user + system) / 1_000,
  };
}

/**
 * Returns the fraction of the CPU that other programs left unused between two samples. The agent's own CPU time counts as unused. Otherwise
 * doing the cluster's work would lower a node's score, and the work would keep moving between nodes.
 */
export function cpuLeftBetween(before: CpuTimes, after: CpuTimes): number | null {
  const total = after.total - before.total;
  if (total <= 0) return null;
  const left = (after.idle - before.idle + Math.max(0, after.own - before.own)) / total;
  return Math.min(1, Math.max(0, left));
}

async function readOwnTicks(files: SystemFiles): Promise<number> {
  // The program name in parentheses may contain spaces, so split only the text after it. utime and stime are fields 14 and 15.
  const fields = (await files.read("proc/self/stat"))?.replace(/^.*\) /s, "").split(" ") ?? [];
  const ticks = Number(fields[11]) + Number(fields[12]);
  return Number.isFinite(ticks) ? ticks : 0;
}

/** Returns the health of the disk that holds `dataPath`, which must be absolute and free of symbolic links. */
export async function readMedium(
  files: SystemFiles,
  dataPath: string,
): Promise<Pick<Measures, "fileSystem" | "lifeLeftPercent">> {
  const mount = findMount(dataPath, (await files.read("proc/self/mountinfo")) ?? "");
  if (mount === null) return { fileSystem: null, lifeLeftPercent: null };
  const device = `sys/dev/block/${mount.device}`;
  const [, name] = /^DEVNAME=(.+)$/m.exec((await files.read(`${device}/uevent`)) ?? "") ?? [];
  // ext4 keeps a persistent count of the errors since fsck last repaired the file system.
  const errors = name === undefined ? null : await files.read(`sys/fs/ext4/${name}/errors_count`);
  const state = errors === null || errors === "0" ? "sound" : "errors";
  return {
    fileSystem: mount.isReadOnly ? "read-only" : state,
    // The device may be a partition, whose parent directory in sysfs is the disk.
    lifeLeftPercent: (await readLifeLeft(files, device)) ?? (await readLifeLeft(files, `${device}/..`)),
  };
}

/**
 * Returns the remaining life of an eMMC in percent. `life_time` reports wear in tenths (JESD84-B51: 0x01 is up to 10 %, 0x0b is past the
 * end of life). `pre_eol_info` warns when spare blocks run low (0x02: 80 % used, 0x03: nearly all used). SD cards report neither.
 */
async function readLifeLeft(files: SystemFiles, device: string): Promise<number | null> {
  const lives = ((await files.read(`${device}/device/life_time`)) ?? "").split(/\s+/).map(Number);
  const used = lives.filter((tenths) => tenths >= 1 && tenths <= 11);
  const warning = Number((await files.read(`${device}/device/pre_eol_info`)) ?? "0");
  const left = used.map((tenths) => 10 * (11 - tenths));
  if (warning === 2) left.push(20);
  if (warning === 3) left.push(5);
  return left.length === 0 ? null : Math.min(...left);
}

/** Returns the bytes available without swapping, on the machine or in the agent's cgroup, whichever is less. */
export async function readMemory(files: SystemFiles, ofBox: number | null): Promise<number | null> {
  const ofGroup = await readCgroupMemory(files);
  if (ofBox === null || ofGroup === null) return ofBox ?? ofGroup;
  return Math.min(ofBox, ofGroup);
}

/** Returns the memory left under a cgroup v2 limit (a container, or MemoryMax= in a systemd unit), or null if there is no limit. */
async function readCgroupMemory(files: SystemFiles): Promise<number | null> {
  const [, group] = /^0::(\/.*)$/m.exec((await files.read("proc/self/cgroup")) ?? "") ?? [];
  if (group === undefined) return null;
  const path = `sys/fs/cgroup${group}`;
  const max = await files.read(`${path}/memory.max`);
  const current = await files.read(`${path}/memory.current`);
  if (max === null || current === null || !/^\d+$/.test(max) || !/^\d+$/.test(current)) return null;
  // The page cache counts as available, since the kernel reclaims it before it refuses memory.
  const [, cached = "0"] =
    /^inactive_file (\d+)$/m.exec((await files.read(`${path}/memory.stat`)) ?? "") ?? [];
  return Math.max(0, Number(max) - Number(current) + Number(cached));
}

const SUPPLIES = "sys/class/power_supply";

/** Returns true if the machine is running on a battery or UPS, or null if it has none or the driver does not report its state. */
export async function readIsOnBattery(files: SystemFiles): Promise<boolean | null> {
  // `systeminformation` would miss a UPS, and would take a full battery for an unplugged one unless the mains is named AC or AC0.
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

interface Throttling {
  /** True if heat or undervoltage is throttling the CPU now. Null if unknown. */
  readonly isThrottled: boolean | null;
  /** The total time of thermal throttling since boot. The kernel counts it on x86. Null if there is no such counter. */
  readonly throttledMs: number | null;
  readonly celsius: number | null;
}

/**
 * Detects undervoltage from `rpi_volt`, and overheating from the temperature. It avoids `get_throttled` in the Raspberry Pi's firmware
 * driver: that file is deprecated, and reading it makes the kernel log a warning with a stack trace.
 */
export async function readThrottling(files: SystemFiles, celsius: number | null): Promise<Throttling> {
  const signs = [await isUndervolted(files), await isCooling(files), await isHotPi(files, celsius)];
  const known = signs.filter((sign) => sign !== null);
  const isThrottled = known.length === 0 ? null : known.includes(true);
  const counted = await files.read(
    "sys/devices/system/cpu/cpu0/thermal_throttle/package_throttle_total_time_ms",
  );
  return { isThrottled, throttledMs: isAbove(counted, -1) === true ? numberIn(counted) : null, celsius };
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
  const model = await readBoardName(files);
  return celsius === null || model?.startsWith("Raspberry Pi") !== true ? null : celsius >= PI_LIMIT;
}

function isAbove(text: string | null, limit: number): boolean | null {
  const value = numberIn(text);
  return value === null ? null : value > limit;
}

function numberIn(text: string | null): number | null {
  return text !== null && /^-?\d+$/.test(text) ? Number(text) : null;
}
