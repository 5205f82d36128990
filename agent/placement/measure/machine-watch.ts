import { cpus } from "node:os";
import { deflateRawSync } from "node:zlib";
import type { Clock } from "../../platform/clock.ts";
import type { SystemFiles } from "../../platform/files/system-files.ts";
import { readIsOnBattery, readThrottling, type Throttling } from "./measure-power.ts";
import { RunningMean } from "./measure-syncs.ts";
import type { FileSystemState, Measures } from "./measures.ts";

/** A board changes its speed only when it is throttled, which shows elsewhere, too. */
const SPEED_MS = 600_000;
/** Of the newest look in what is smoothed: with one a minute, half of it is from the last three. */
const SHARE = 0.2;
/** The kernel knows better than chance: only a few looks in a row make a battery a fact, and no flicker of the mains does. */
const BATTERY_LOOKS = 2;

type MachineMeasures = Pick<
  Measures,
  | "fileSystem"
  | "lifeLeftPercent"
  | "cpuSpeed"
  | "cores"
  | "cpuLeft"
  | "unthrottled"
  | "celsius"
  | "memoryBytes"
  | "isOnBattery"
>;

interface Look {
  readonly atMs: number;
  readonly cpu: CpuTimes | null;
  readonly throttling: Throttling;
}

/** What the kernel tells of the box, from look to look: some of it are counters, and some of it is worth only a mean. */
export class MachineWatch {
  readonly #options: { readonly files: SystemFiles; readonly dataPath: string; readonly clock: Clock };
  readonly #speed = new RunningMean(0.5);
  readonly #cpuLeft = new RunningMean(SHARE);
  readonly #unthrottled = new RunningMean(SHARE);
  #speedMs = Number.NEGATIVE_INFINITY;
  #last: Look | null = null;
  #batteryLooks = 0;
  #direct: Pick<Measures, "fileSystem" | "lifeLeftPercent" | "memoryBytes" | "isOnBattery"> = {
    fileSystem: null,
    lifeLeftPercent: null,
    memoryBytes: null,
    isOnBattery: null,
  };

  constructor(options: { readonly files: SystemFiles; readonly dataPath: string; readonly clock: Clock }) {
    this.#options = options;
  }

  get measures(): MachineMeasures {
    return {
      ...this.#direct,
      cpuSpeed: this.#speed.value,
      cores: this.#last?.cpu?.cores ?? null,
      cpuLeft: this.#cpuLeft.value,
      unthrottled: this.#unthrottled.value,
      celsius: this.#last?.throttling.celsius ?? null,
    };
  }

  /** Takes some milliseconds, most of them waiting. One at a time. */
  async look(): Promise<void> {
    const { files, dataPath, clock } = this.#options;
    if (clock.nowMs() - this.#speedMs >= SPEED_MS) {
      this.#speedMs = clock.nowMs();
      this.#speed.add(await measureCpuSpeed(clock));
    }
    const before = this.#last;
    const look = {
      atMs: clock.nowMs(),
      cpu: (await readCpuTimes(files)) ?? askCpuTimes(),
      throttling: await readThrottling(files),
    };
    this.#last = look;
    this.#unthrottled.add(unthrottledBetween(before, look));
    if (before?.cpu && look.cpu) this.#cpuLeft.add(cpuLeftBetween(before.cpu, look.cpu));

    const isOnBattery = await readIsOnBattery(files);
    this.#batteryLooks = isOnBattery === true ? this.#batteryLooks + 1 : 0;
    this.#direct = {
      ...(await readMedium(files, dataPath)),
      memoryBytes: await readMemory(files),
      isOnBattery: isOnBattery === null ? null : this.#batteryLooks >= BATTERY_LOOKS,
    };
  }
}

/** Share of the time; null if the kernel does not tell. */
function unthrottledBetween(before: Look | null, { atMs, throttling }: Look): number | null {
  const { isHeldBack, heldBackMs } = throttling;
  const beforeMs = before?.throttling.heldBackMs ?? null;
  const isCounted = before !== null && beforeMs !== null && heldBackMs !== null && atMs > before.atMs;
  const counted = isCounted ? Math.min(1, Math.max(0, heldBackMs - beforeMs) / (atMs - before.atMs)) : 0;
  if (isHeldBack === null && heldBackMs === null) return null;
  return isHeldBack === true ? 0 : 1 - counted;
}

const TEXT_BYTES = 16 * 1024;
const RUNS = 5;

/**
 * How fast one thread compresses a fixed text, MB/s: whole numbers, branches and memory, as in most of what an agent does, and
 * neither a compiler that has to warm up nor instructions that only some boards have. The best of a few runs of about a millisecond: others
 * may have had the CPU in the middle of one.
 */
export async function measureCpuSpeed(clock: Clock): Promise<number> {
  const text = fixedText();
  let bestMs = Number.POSITIVE_INFINITY;
  for (let run = 0; run < RUNS; run += 1) {
    // Nothing that waits has to wait for all of them.
    await new Promise<void>((resolve) => clock.defer(resolve));
    const sinceMs = clock.nowMs();
    deflateRawSync(text, { level: 1 });
    bestMs = Math.min(bestMs, clock.nowMs() - sinceMs);
  }
  return TEXT_BYTES / 1_000 / Math.max(0.001, bestMs);
}

/** Compresses to less than half. The same on every box, for good: another text would be another unit. */
function fixedText(): Buffer {
  const text = Buffer.alloc(TEXT_BYTES);
  let state = 1;
  for (let at = 0; at < TEXT_BYTES; at += 1) {
    state = (Math.imul(state, 1_103_515_245) + 12_345) >>> 0;
    text[at] = 97 + (state >>> 28 > 9 ? (state >>> 16) % 26 : 0);
  }
  return text;
}

/** What the kernel has counted since the start of the box, in its ticks or in milliseconds. */
interface CpuTimes {
  readonly cores: number;
  readonly total: number;
  readonly idle: number;
  /** Of this process. */
  readonly own: number;
}

/** Null if the kernel does not tell. */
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

/**
 * As Node tells it, for systems without /proc. On Linux Node also reads the clock of each core, for which some kernels make this thread wait
 * 10 ms.
 */
export function askCpuTimes(): CpuTimes | null {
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
 * What other programs left of the CPU between the two, 0 to 1. What this process took does not count: the node that does the work of the
 * cluster must not look worse for it, or the work would wander.
 */
export function cpuLeftBetween(before: CpuTimes, after: CpuTimes): number | null {
  const total = after.total - before.total;
  if (total <= 0) return null;
  const left = (after.idle - before.idle + Math.max(0, after.own - before.own)) / total;
  return Math.min(1, Math.max(0, left));
}

async function readOwnTicks(files: SystemFiles): Promise<number> {
  // The name of the program, in brackets, may hold anything: fields are counted behind it (utime and stime are 14 and 15).
  const fields = (await files.read("proc/self/stat"))?.replace(/^.*\) /s, "").split(" ") ?? [];
  const ticks = Number(fields[11]) + Number(fields[12]);
  return Number.isFinite(ticks) ? ticks : 0;
}

/** What the kernel tells of the disk under the data. */
interface Medium {
  readonly fileSystem: FileSystemState | null;
  readonly lifeLeftPercent: number | null;
}

const UNKNOWN: Medium = { fileSystem: null, lifeLeftPercent: null };

/** `dataPath`: absolute, without symbolic links. */
export async function readMedium(files: SystemFiles, dataPath: string): Promise<Medium> {
  const mount = mountOf(dataPath, (await files.read("proc/self/mountinfo")) ?? "");
  if (mount === null) return UNKNOWN;
  const device = `sys/dev/block/${mount.device}`;
  const [, name] = /^DEVNAME=(.+)$/m.exec((await files.read(`${device}/uevent`)) ?? "") ?? [];
  // Counted since the last fsck that mended it (ext4 keeps it on the disk).
  const errors = name === undefined ? null : await files.read(`sys/fs/ext4/${name}/errors_count`);
  const state = errors === null || errors === "0" ? "sound" : "errors";
  return {
    fileSystem: mount.isReadOnly ? "read-only" : state,
    // The link leads to the partition, which stands in the directory of its disk.
    lifeLeftPercent: (await readLifeLeft(files, device)) ?? (await readLifeLeft(files, `${device}/..`)),
  };
}

interface Mount {
  /** `179:2`. */
  readonly device: string;
  readonly isReadOnly: boolean;
  /** The file system itself is read-only, whatever a sandbox has made of the mount. */
  readonly isShut: boolean;
}

/** The one that `path` is on: the last of those with the longest path (proc(5), mountinfo). */
export function mountOf(path: string, mountinfo: string): Mount | null {
  let found: (Mount & { readonly length: number }) | null = null;
  for (const line of mountinfo.split("\n")) {
    const [before = "", after = ""] = line.split(" - ");
    const [, , device, , escaped, options] = before.split(" ");
    if (device === undefined || escaped === undefined || options === undefined) continue;
    const point = escaped.replace(/\\(\d{3})/g, (_, octal) => String.fromCharCode(Number.parseInt(octal, 8)));
    const isAbove = path === point || path.startsWith(point.endsWith("/") ? point : `${point}/`);
    if (!isAbove || point.length < (found?.length ?? 0)) continue;
    // An error makes the file system read-only, not the mount: that shows behind the dash.
    const isShut = /(?:^|,)(?:emergency_)?ro(?:,|$)/.test(after.split(" ")[2] ?? "");
    found = { device, isShut, isReadOnly: isShut || options.split(",").includes("ro"), length: point.length };
  }
  return found;
}

/**
 * An eMMC says itself how much of its life is over, in tenths (JESD84-B51: 0x01 is up to 10 %, 0x0b is beyond its end), and warns when its
 * spare blocks run out (0x02: four fifths are used, 0x03: nearly all). SD cards say nothing.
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

/**
 * What programs can still get without swapping, bytes: of the box, or of the control group that holds the agent if that is less. Null without
 * /proc: what Node calls free on macOS is next to nothing on a healthy machine.
 */
export async function readMemory(files: SystemFiles): Promise<number | null> {
  const [ofBox, ofGroup] = [await readBox(files), await readGroup(files)];
  if (ofBox === null || ofGroup === null) return ofBox ?? ofGroup;
  return Math.min(ofBox, ofGroup);
}

async function readBox(files: SystemFiles): Promise<number | null> {
  const [, kib] = /^MemAvailable:\s+(\d+) kB$/m.exec((await files.read("proc/meminfo")) ?? "") ?? [];
  return kib === undefined ? null : 1024 * Number(kib);
}

/** Control groups of version 2 (a container, or MemoryMax= of a systemd unit); null without a limit. */
async function readGroup(files: SystemFiles): Promise<number | null> {
  const [, group] = /^0::(\/.*)$/m.exec((await files.read("proc/self/cgroup")) ?? "") ?? [];
  if (group === undefined) return null;
  const path = `sys/fs/cgroup${group}`;
  const [max, current] = [await files.read(`${path}/memory.max`), await files.read(`${path}/memory.current`)];
  if (max === null || current === null || !/^\d+$/.test(max) || !/^\d+$/.test(current)) return null;
  // The kernel gives up cached files before it refuses memory.
  const [, cached = "0"] =
    /^inactive_file (\d+)$/m.exec((await files.read(`${path}/memory.stat`)) ?? "") ?? [];
  return Math.max(0, Number(max) - Number(current) + Number(cached));
}
