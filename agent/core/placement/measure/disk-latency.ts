import type { Context } from "../../../platform/async/context.ts";
import type { Clock } from "../../../platform/clock.ts";
import {
  type Directory,
  type DiskFile,
  isDiskFullError,
  systemErrorCode,
  writeDurably,
} from "../../../platform/files/directory.ts";
import type { FileSystemState } from "./measures.ts";

/** Larger writes are not sampled, because their duration reflects throughput rather than sync latency. */
const BYTES_MAX = 64 * 1024;
/** A busy log syncs hundreds of times a second. One sample per second is enough, and a brief stall then counts only once. */
const SAMPLE_MS = 1_000;
/** Once a sync has been running this long, `p95Ms` reflects it without waiting for its end, since it may never finish. */
const HANGS_MS = 5_000;

/** Estimates the disk's sync latency from the writes that the log makes anyway. */
export class SyncTimes {
  readonly #clock: Clock;
  readonly #p95 = new RunningP95();
  /** The start times of the syncs in progress. */
  readonly #running = new Set<{ readonly sinceMs: number }>();
  #learnedMs = Number.NEGATIVE_INFINITY;
  #busyMs = Number.NEGATIVE_INFINITY;

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  /** The smoothed 95th percentile, or null before the first sample. */
  get p95Ms(): number | null {
    const [oldest] = this.#running;
    const hangsMs = oldest === undefined ? 0 : this.#clock.nowMs() - oldest.sinceMs;
    return hangsMs < HANGS_MS ? this.#p95.value : Math.max(hangsMs, this.#p95.value ?? 0);
  }

  /** True while there are only a few samples. */
  get isEarly(): boolean {
    return this.#p95.isEarly;
  }

  /** The time since the last sample. */
  get ageMs(): number {
    return this.#clock.nowMs() - this.#learnedMs;
  }

  /** The time since the log last used the disk. */
  get idleMs(): number {
    return this.#running.size > 0 ? 0 : this.#clock.nowMs() - this.#busyMs;
  }

  /** Starts timing a write and its sync. Call the returned function afterwards with the byte count, or with null to discard the sample. */
  begin(): (bytes: number | null) => void {
    const sinceMs = this.#clock.nowMs();
    const running = { sinceMs };
    this.#running.add(running);
    return (bytes) => {
      this.#running.delete(running);
      this.#busyMs = this.#clock.nowMs();
      if (bytes !== null && bytes <= BYTES_MAX && this.ageMs >= SAMPLE_MS) this.add(this.#busyMs - sinceMs);
    };
  }

  /** Adds a sample that was measured elsewhere. */
  add(ms: number): void {
    this.#learnedMs = this.#clock.nowMs();
    this.#p95.add(ms);
  }
}

/** Wraps a directory so that each synced write to its files is recorded in `times`. */
export function timedDirectory(directory: Directory, times: SyncTimes): Directory {
  return {
    path: directory.path,
    list: () => directory.list(),
    open: async (name) => new TimedFile(await directory.open(name), times),
    rename: (from, to) => directory.rename(from, to),
    remove: (name) => directory.remove(name),
    sync: () => directory.sync(),
  };
}

/** Times a file's writes and syncs. It returns the file's own promises, because an extra promise would add latency to every log write. */
class TimedFile implements DiskFile {
  readonly #file: DiskFile;
  readonly #times: SyncTimes;
  /** Ends the measurement that a write has started. Null if nothing has been written since the last sync. */
  #end: ((bytes: number | null) => void) | null = null;
  #bytes = 0;

  constructor(file: DiskFile, times: SyncTimes) {
    this.#file = file;
    this.#times = times;
  }

  size(): Promise<number> {
    return this.#file.size();
  }

  read(offset: number, length: number): Promise<Buffer> {
    return this.#file.read(offset, length);
  }

  write(offset: number, bytes: Uint8Array): Promise<void> {
    this.#end ??= this.#times.begin();
    this.#bytes += bytes.length;
    return this.#file.write(offset, bytes);
  }

  sync(): Promise<void> {
    const end = this.#end;
    const bytes = this.#bytes;
    this.#end = null;
    this.#bytes = 0;
    return end === null ? this.#file.sync() : endAfter(end, this.#file.sync(), bytes);
  }

  writeDurably(offset: number, bytes: Uint8Array): Promise<void> {
    return endAfter(this.#times.begin(), writeDurably(this.#file, offset, bytes), bytes.length);
  }

  close(): Promise<void> {
    this.#end?.(null);
    this.#end = null;
    return this.#file.close();
  }
}

/** Ends a measurement from `SyncTimes.begin` once `synced` has settled. Returns `synced`. */
function endAfter(end: (bytes: number | null) => void, synced: Promise<void>, bytes: number): Promise<void> {
  synced.then(
    () => end(bytes),
    () => end(null),
  );
  return synced;
}

/** A sample above the estimate raises the estimate's logarithm by this much. At a latency of 20 ms, that lowers the score by about 3 %. */
const STEP_UP = 0.285;
/** 19 samples below the estimate cancel out one above it, so the estimate converges on the 95th percentile. */
const STEP_DOWN = STEP_UP / 19;
/** The downward step doubles after this many low samples in a row. If the estimate is correct, such a run has a probability of 1 in 5. */
const LOW_RUN = 30;

/** The number of samples in the warm-up phase, during which only the newest `EARLY_KEPT` count. */
const EARLY = 24;
const EARLY_KEPT = 12;
/** During warm-up the estimate is the third slowest sample, so that two outliers are ignored. */
const EARLY_RANK = 2;

/**
 * A streaming estimate of the 95th percentile. Each sample moves the estimate one step up or down.
 *
 * A single outlier of any size raises the estimate by a third at most. The step doubles with each consecutive high sample, because such
 * runs are unlikely if the estimate is correct: 1 in 400 for two samples, and 1 in 8,000 for three. Five slow writes are thus enough to
 * show that a disk has become 100 times slower. The estimate deliberately falls much more slowly than it rises.
 *
 * During warm-up only the newest samples count, because a machine that has just booted is unusually busy.
 */
export class RunningP95 {
  #log: number | null = null;
  #early: readonly number[] = [];
  #count = 0;
  #above = 0;
  #below = 0;

  /** Null before the first sample. */
  get value(): number | null {
    return this.#log === null ? null : Math.exp(this.#log);
  }

  /** True during warm-up, when the estimate needs more samples. */
  get isEarly(): boolean {
    return this.#count < EARLY;
  }

  add(value: number): void {
    const log = Math.log(Math.max(VALUE_MIN, value));
    if (this.#log === null || this.isEarly) {
      this.#count += 1;
      this.#early = [...this.#early, log].slice(-EARLY_KEPT);
      const sorted = this.#early.toSorted((a, b) => b - a);
      this.#log = sorted[Math.min(EARLY_RANK, Math.floor(sorted.length / 2))] ?? log;
    } else if (log > this.#log) {
      this.#log = Math.min(log, this.#log + STEP_UP * 2 ** this.#above);
      this.#above += 1;
      this.#below = 0;
    } else {
      this.#log = Math.max(log, this.#log - STEP_DOWN * 2 ** Math.floor(this.#below / LOW_RUN));
      this.#below += 1;
      this.#above = 0;
    }
  }
}

/** The lower bound of a sample. Clocks are no more precise than this, and zero has no logarithm. */
const VALUE_MIN = 0.001;

const FILE = "probe";
const BLOCK_BYTES = 4096;
/** The probe interval while the log is idle. It amounts to 240 KiB of writes an hour. */
const EVERY_MS = 60_000;
/** The probe interval during warm-up. It also applies after an unusually slow probe, to learn quickly whether that was an outlier. */
const AGAIN_MS = 5_000;
const AGAIN_MAX = 5;
const SUSPICIOUS = 2;
/** The probe is postponed if the log has written this recently, since it may be about to write again. */
const BUSY_MS = 1_000;
/** The first probe is delayed so that it does not compete with the agent's startup. */
const FIRST_MS = 2_000;

interface DiskProbeOptions extends Pick<Context, "scope" | "clock"> {
  /** Opens the probe's own directory on the data disk. After a failure, the next probe calls this again. */
  readonly directory: () => Promise<Directory>;
  readonly times: SyncTimes;
}

/**
 * Measures sync latency while the log is idle, by periodically writing and syncing 4 KiB. It always overwrites the same block, to mimic the
 * log, which writes to preallocated blocks.
 *
 * A disk that becomes slow is detected within 90 s, by the next probe and the quick probes that follow it.
 */
export class DiskProbe {
  readonly #options: DiskProbeOptions;
  readonly #block = Buffer.alloc(BLOCK_BYTES);
  #file: DiskFile | null = null;
  #rounds = 0;
  #again = 0;
  #fault: FileSystemState | null = null;

  constructor(options: DiskProbeOptions) {
    this.#options = options;
    // Use non-zero data, since disk controllers may optimize writes of zeros.
    for (let at = 0; at < BLOCK_BYTES; at += 1) this.#block[at] = (at * 167 + (at >> 8) * 13) & 0xff;
  }

  /** The fault that the last probe found, or null if it found none. */
  get fault(): FileSystemState | null {
    return this.#fault;
  }

  start(): void {
    const { scope } = this.#options;
    const task = scope.every(EVERY_MS, () => this.#probeIfIdle(), FIRST_MS);
    scope.defer(async () => {
      await task.idle();
      await this.#file?.close();
    });
  }

  /** Resolves with the delay until the next run. */
  async #probeIfIdle(): Promise<number> {
    const { times } = this.#options;
    if (times.idleMs < BUSY_MS) return AGAIN_MS;
    const everyMs = times.isEarly || this.#again > 0 ? AGAIN_MS : EVERY_MS;
    if (times.ageMs < everyMs) return everyMs - times.ageMs;
    try {
      const usualMs = times.p95Ms;
      const tookMs = await this.#probe();
      times.add(tookMs);
      this.#fault = null;
      this.#rounds += 1;
      const isSuspicious = usualMs !== null && tookMs > SUSPICIOUS * usualMs;
      this.#again = isSuspicious && this.#again < AGAIN_MAX ? this.#again + 1 : 0;
      return this.#again > 0 || times.isEarly ? AGAIN_MS : EVERY_MS;
    } catch (error) {
      this.#fail(error);
      return EVERY_MS;
    }
  }

  async #probe(): Promise<number> {
    const { directory, times, clock } = this.#options;
    if (this.#file === null) {
      const file = await (await directory()).open(FILE);
      this.#file = file;
      // Allocate the block with an untimed write.
      await file.write(0, this.#block);
      await file.sync();
    }
    this.#block.writeUInt32LE(this.#rounds >>> 0, 0);
    const sinceMs = clock.nowMs();
    const end = times.begin();
    try {
      await this.#file.write(0, this.#block);
      await this.#file.sync();
    } finally {
      end(null);
    }
    return clock.nowMs() - sinceMs;
  }

  /** Records a failed probe as a fault. A full disk is not a fault, because the free space measurement already covers it. */
  #fail(error: unknown): void {
    const code = systemErrorCode(error);
    if (code === undefined) throw error;
    this.#fault = code === "EROFS" ? "read-only" : isDiskFullError(error) ? null : "failing";
  }
}
