import type { Scope } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import { type Directory, type DiskFile, systemErrorCode } from "../../platform/files/directory.ts";
import type { SyncTimes } from "./measure-syncs.ts";
import type { FileSystemState } from "./measures.ts";

const FILE = "probe";
const BLOCK_BYTES = 4096;
/** The probe interval while the log is idle. It amounts to 240 KiB of writes an hour. */
const EVERY_MS = 60_000;
/** The shorter interval used during warm-up, and after an unusually slow write to find out quickly whether it was an outlier. */
const AGAIN_MS = 5_000;
const AGAIN_MAX = 5;
const SUSPICIOUS = 2;
/** The probe is postponed if the log has written this recently, since it may be about to write again. */
const BUSY_MS = 1_000;
/** The first probe is delayed so that it does not compete with the agent's startup. */
const FIRST_MS = 2_000;

interface DiskProbeOptions {
  /** Opens a separate directory on the data disk. It is retried until it succeeds. */
  readonly directory: () => Promise<Directory>;
  readonly times: SyncTimes;
  readonly scope: Scope;
  readonly clock: Clock;
}

/**
 * Measures sync latency while the log is idle, by periodically writing and syncing 4 KiB. It always overwrites the same block, because the
 * log also writes to preallocated blocks.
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

  /** A full disk is not a fault. It already shows in the free space. */
  #fail(error: unknown): void {
    const code = systemErrorCode(error);
    if (code === undefined) throw error;
    this.#fault = code === "EROFS" ? "read-only" : code === "ENOSPC" || code === "EDQUOT" ? null : "failing";
  }
}
