import type { Scope } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import { type Directory, type DiskFile, systemErrorCode } from "../../platform/files/directory.ts";
import type { SyncTimes } from "./measure-syncs.ts";
import type { FileSystemState } from "./measures.ts";

const FILE = "probe";
const BLOCK_BYTES = 4096;
/** Without news from the log: 240 KiB of writes an hour. */
const EVERY_MS = 60_000;
/** At the beginning; and after a write that was far slower than usual, to know soon whether that was chance. */
const AGAIN_MS = 5_000;
const AGAIN_MAX = 5;
const SUSPICIOUS = 2;
/** The log has written so lately that it may be at it again in a moment. */
const BUSY_MS = 1_000;
/** The start of an agent needs the disk for itself. */
const FIRST_MS = 2_000;

interface DiskProbeOptions {
  /** On the disk of the data, of its own. Asked again until it is there. */
  readonly directory: () => Promise<Directory>;
  readonly times: SyncTimes;
  readonly scope: Scope;
  readonly clock: Clock;
}

/**
 * Writes 4 KiB and syncs them now and then, where the log does not: always the same block, as the log writes to blocks that are there
 * already.
 *
 * A disk that becomes slow shows within a minute and a half: at the next probe, and those few that follow it at once.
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
    // Controllers may have a short way for zeros.
    for (let at = 0; at < BLOCK_BYTES; at += 1) this.#block[at] = (at * 167 + (at >> 8) * 13) & 0xff;
  }

  /** What the last try met; null if it went well. */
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

  /** Resolves with how long to wait for the next time. */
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
      // From now on the block is there.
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

  /** A full disk is no fault of the disk: its free space tells of it. */
  #fail(error: unknown): void {
    const code = systemErrorCode(error);
    if (code === undefined) throw error;
    this.#fault = code === "EROFS" ? "read-only" : code === "ENOSPC" || code === "EDQUOT" ? null : "failing";
  }
}
