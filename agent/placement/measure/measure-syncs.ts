import type { Clock } from "../../platform/clock.ts";
import { type Directory, type DiskFile, writeDurably } from "../../platform/files/directory.ts";

/** What is larger takes its time for the bytes, and says little of how long any sync takes. */
const BYTES_MAX = 64 * 1024;
/** A busy log syncs hundreds of times a second: one of them a second is enough, and a second of trouble is one value. */
const EVERY_MS = 1_000;
/** A sync that takes so long counts before it ends. It may never do. */
const HANGS_MS = 5_000;

/** How long the disk takes to make something durable, learned from what the log writes anyway. */
export class SyncTimes {
  readonly #clock: Clock;
  readonly #p95 = new RunningP95();
  /** When those under way began. */
  readonly #running = new Set<{ readonly sinceMs: number }>();
  #learnedMs = Number.NEGATIVE_INFINITY;
  #busyMs = Number.NEGATIVE_INFINITY;

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  /** Smoothed, milliseconds; null until there was one. */
  get p95Ms(): number | null {
    const [oldest] = this.#running;
    const hangsMs = oldest === undefined ? 0 : this.#clock.nowMs() - oldest.sinceMs;
    return hangsMs < HANGS_MS ? this.#p95.value : Math.max(hangsMs, this.#p95.value ?? 0);
  }

  /** Only a few values are known yet. */
  get isEarly(): boolean {
    return this.#p95.isEarly;
  }

  /** Since the last value. */
  get ageMs(): number {
    return this.#clock.nowMs() - this.#learnedMs;
  }

  /** For how long the disk has had nothing to do for the log. */
  get idleMs(): number {
    return this.#running.size > 0 ? 0 : this.#clock.nowMs() - this.#busyMs;
  }

  /** A write begins, which a sync is to follow. Returns what ends both; `bytes` null: they failed, or there was no sync. */
  begin(): (bytes: number | null) => void {
    const sinceMs = this.#clock.nowMs();
    const running = { sinceMs };
    this.#running.add(running);
    return (bytes) => {
      this.#running.delete(running);
      this.#busyMs = this.#clock.nowMs();
      if (bytes !== null && bytes <= BYTES_MAX && this.ageMs >= EVERY_MS) this.add(this.#busyMs - sinceMs);
    };
  }

  /** One that was measured elsewhere. */
  add(ms: number): void {
    this.#learnedMs = this.#clock.nowMs();
    this.#p95.add(ms);
  }
}

/** The same directory; `times` learns from each write to its files that is followed by a sync. */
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

/** Adds no promise to the way of a write: the log waits for each of them. */
class TimedFile implements DiskFile {
  readonly #file: DiskFile;
  readonly #times: SyncTimes;
  /** Set between a write and its sync. */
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
    const [end, bytes] = [this.#end, this.#bytes];
    this.#end = null;
    this.#bytes = 0;
    const synced = this.#file.sync();
    if (end !== null)
      synced.then(
        () => end(bytes),
        () => end(null),
      );
    return synced;
  }

  writeDurably(offset: number, bytes: Uint8Array): Promise<void> {
    const end = this.#times.begin();
    const written = writeDurably(this.#file, offset, bytes);
    written.then(
      () => end(bytes.length),
      () => end(null),
    );
    return written;
  }

  close(): Promise<void> {
    this.#end?.(null);
    this.#end = null;
    return this.#file.close();
  }
}

/** In the logarithm: how far one value above moves the estimate. At most 3 in 100, once it has settled, as a score sees it. */
const STEP_UP = 0.285;
/** 19 values below weigh as much as one above: that is where the estimate comes to rest. */
const STEP_DOWN = STEP_UP / 19;
/** So many values below in a row are rare (1 in 5) unless the estimate is too high. */
const PATIENCE = 30;

/** So many values come first; of these, only the newest few count. */
const EARLY = 24;
const EARLY_KEPT = 12;
/** Of the few, the slowest two may be chance. */
const EARLY_RANK = 2;

/**
 * The value that 19 of 20 stay below, as one number.
 *
 * A single outlier moves it by a third at most, whatever its size. But each further one in a row counts twice as much, which chance
 * brings about in one of 400, then 8,000 cases: five slow writes, and a disk that became slow by a hundred times shows as it is.
 * The way back is long on purpose.
 *
 * At the beginning it goes by the newest values alone: a box that has just been switched on is busy with itself.
 */
export class RunningP95 {
  #log: number | null = null;
  #early: readonly number[] = [];
  #count = 0;
  #above = 0;
  #below = 0;

  /** Null until there is a value. */
  get value(): number | null {
    return this.#log === null ? null : Math.exp(this.#log);
  }

  /** It goes by few values yet: more are welcome. */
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
      this.#log = Math.max(log, this.#log - STEP_DOWN * 2 ** Math.floor(this.#below / PATIENCE));
      this.#below += 1;
      this.#above = 0;
    }
  }
}

/** Clocks are not finer than this, and zero has no logarithm. */
const VALUE_MIN = 0.001;

/** A mean that forgets: each new value has the same share of it. */
export class RunningMean {
  readonly #share: number;
  #mean: number | null = null;

  /** `share`: above 0, up to 1, which keeps only the last one. */
  constructor(share: number) {
    this.#share = share;
  }

  /** Null until there is a value. */
  get value(): number | null {
    return this.#mean;
  }

  /** What is not known changes nothing. */
  add(value: number | null): void {
    if (value === null) return;
    this.#mean = this.#mean === null ? value : this.#mean + this.#share * (value - this.#mean);
  }
}
