import type { Context } from "../../platform/async/context.ts";
import { systemErrorCode } from "../../platform/files/directory.ts";
import type { DiskSpace } from "../../platform/files/disk-space.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { Deadline } from "./deadline.ts";
/**
 * A node's behaviour depends on its free disk space:
 *
 * - `ok`: no restrictions.
 * - `low` (below the `disk-watermark` setting): the node leads only if no other node can, and then accepts only writes that free up space.
 *   As a follower, it keeps storing entries in the remaining space.
 * - `critical` (below `RESERVE_PART` of the watermark): the node neither appends nor applies entries. It still votes and serves reads.
 */
export const DISK_STATES = ["ok", "low", "critical"] as const;
export type DiskState = (typeof DISK_STATES)[number];

/** This fraction of the watermark is reserved for operations that must not fail: votes, a checkpoint, and freeing space. */
const RESERVE_PART = 1 / 4;
/** To return to a better state, free space must exceed the threshold by this factor, so that the state does not flap. */
const HYSTERESIS = 1.125;

/** Returns the state of a disk with `freeBytes`, given its previous state. A watermark of 0 disables the check. */
export function nextDiskState(freeBytes: number, before: DiskState, watermarkBytes: number): DiskState {
  const isBelow = (bytes: number, isInside: boolean): boolean =>
    freeBytes < (isInside ? bytes * HYSTERESIS : bytes);
  if (isBelow(watermarkBytes * RESERVE_PART, before === "critical")) return "critical";
  return isBelow(watermarkBytes, before !== "ok") ? "low" : "ok";
}

/** Returns the free space above which a disk is never critical, regardless of its previous state. */
export function reserveBytes(watermarkBytes: number): number {
  return watermarkBytes * RESERVE_PART * HYSTERESIS;
}

/** Formats an amount of free space for a message. Null means unknown. */
export function describeSpace(bytes: number | null): string {
  return bytes === null ? "an unknown amount" : `${Math.floor(bytes / 1024)} KiB`;
}

/** Formats a shortfall for a message. Rounds up, so that freeing the stated amount is enough. */
export function describeShortfall(bytes: number): string {
  return `${Math.ceil(bytes / 1024 / 1024)} MiB more free space`;
}

/** The polling interval. Even at full write speed, using up the space below the watermark takes longer than this. */
const POLL_MS = 1_000;
/** Polling slows down while free space exceeds the watermark by this much. A small device cannot write that much between two polls. */
const SLOW_POLL_BYTES = 1024 ** 3;
const SLOW_POLL_MS = 5_000;

/** After this long without a response, the disk is considered hung and its free space unknown. */
const POLL_TIMEOUT_MS = 2_000;

interface DiskWatchOptions extends Omit<Context, "random"> {
  readonly space: DiskSpace;
  /** 0 disables polling, and the state is then always `ok`. */
  readonly watermarkBytes: number;
}

/** Polls the free disk space and reports changes in `DiskState`. */
export class DiskWatch {
  readonly #options: DiskWatchOptions;
  readonly #listeners = new Set<(state: DiskState) => void>();
  readonly #pollListeners = new Set<() => void>();
  #state: DiskState = "ok";
  #freeBytes: number | null = null;
  /** The pending call to `freeBytes`, if any. */
  #reading: Promise<number> | null = null;
  #isUnknown = false;

  constructor(options: DiskWatchOptions) {
    this.#options = options;
  }

  get state(): DiskState {
    return this.#state;
  }

  /** The result of the last poll. Null before the first poll, and while polling fails. */
  get freeBytes(): number | null {
    return this.#freeBytes;
  }

  get watermarkBytes(): number {
    return this.#options.watermarkBytes;
  }

  /** Resolves after the first poll, so that no work starts on a full disk. */
  async start(): Promise<void> {
    const { watermarkBytes, scope } = this.#options;
    if (watermarkBytes > 0) scope.every(POLL_MS, () => this.#check(), await this.#check());
  }

  /** Calls `listener` with each new state. Returns a function that unsubscribes. */
  onChange(listener: (state: DiskState) => void): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }

  /** Calls `listener` after each successful poll. Returns a function that unsubscribes. */
  onPoll(listener: () => void): () => void {
    this.#pollListeners.add(listener);
    return () => this.#pollListeners.delete(listener);
  }

  /** Reads the free bytes now, even if polling is disabled. Resolves with null if the call fails or times out, or if the scope closes. */
  async poll(): Promise<number | null> {
    const { space, clock } = this.#options;
    const { signal } = this.#options.scope;
    // Allow only one call at a time. Each hung call occupies one of the few threads that all file operations share.
    this.#reading ??= space.freeBytes().finally(() => {
      this.#reading = null;
    });
    try {
      const freeBytes = await new Deadline(clock, POLL_TIMEOUT_MS).race(this.#reading, diskHangs, signal);
      this.#isUnknown = false;
      return freeBytes;
    } catch (error) {
      if (signal.aborted) return null;
      if (systemErrorCode(error) === undefined && !isTrivetError(error, "disk-hangs")) throw error;
      this.#reportUnknown(error);
      return null;
    }
  }

  /** Resolves with the time until the next check. */
  async #check(): Promise<number> {
    const freeBytes = await this.poll();
    if (freeBytes === null || this.#options.scope.isClosed) return POLL_MS;
    this.#take(freeBytes);
    return freeBytes - this.watermarkBytes >= SLOW_POLL_BYTES ? SLOW_POLL_MS : POLL_MS;
  }

  #take(freeBytes: number): void {
    const { watermarkBytes, logger } = this.#options;
    const state = nextDiskState(freeBytes, this.#state, watermarkBytes);
    this.#freeBytes = freeBytes;
    for (const listener of this.#pollListeners) listener();
    if (state === this.#state) return;
    // mark: disk: the free space changed the disk state
    logger.log(state === "ok" ? "info" : "warn", MESSAGES[state], { freeBytes, watermarkBytes });
    this.#state = state;
    for (const listener of this.#listeners) listener(state);
  }

  /** Logs the first of a series of failed polls. The disk state is kept, because nothing shows that the free space has changed. */
  #reportUnknown(error: unknown): void {
    this.#freeBytes = null;
    if (this.#isUnknown) return;
    this.#isUnknown = true;
    this.#options.logger.log("warn", "Failed to check free space in the data directory.", { reason: error });
  }
}

function diskHangs(): TrivetError {
  return new TrivetError("disk-hangs", `The disk has not responded for ${POLL_TIMEOUT_MS} ms.`);
}

const MESSAGES: Readonly<Record<DiskState, string>> = {
  ok: "The disk has enough free space again. Resuming normal operation.",
  low: "Disk nearly full: this node avoids leadership and rejects writes that add data. Free some space.",
  critical: "Disk full: writes on this node are blocked. Free some space.",
};
