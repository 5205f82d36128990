import type { Scope } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import { systemErrorCode } from "../../platform/files/directory.ts";
import type { DiskSpace } from "../../platform/files/disk-space.ts";
import type { Logger } from "../../platform/logger.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import { Deadline } from "../deadline.ts";
import { type DiskState, diskStateOf } from "../disk-state.ts";

/** A full disk fills further at the speed of the disk; but what is left below the watermark lasts longer than this. */
const LOOK_MS = 1_000;
/** With this much room above the watermark, the next look can wait longer: no disk of a small box fills it meanwhile. */
const ROOMY_BYTES = 1024 ** 3;
const ROOMY_LOOK_MS = 5_000;

/** An answer that takes longer is not waited for: the disk hangs, and how much room it has is not known. */
const ANSWER_MS = 2_000;

interface DiskWatchOptions {
  readonly space: DiskSpace;
  /** 0 watches nothing: the state is always `ok`. */
  readonly watermarkBytes: number;
  readonly scope: Scope;
  readonly clock: Clock;
  readonly logger: Logger;
}

/** Looks at the room that is left, on and on, and tells when that changes what this node may do. */
export class DiskWatch {
  readonly #options: DiskWatchOptions;
  readonly #listeners = new Set<(state: DiskState) => void>();
  readonly #lookListeners = new Set<() => void>();
  #state: DiskState = "ok";
  #freeBytes: number | null = null;
  /** Under way. */
  #reading: Promise<number> | null = null;
  #isUnknown = false;

  constructor(options: DiskWatchOptions) {
    this.#options = options;
  }

  get state(): DiskState {
    return this.#state;
  }

  /** As of the last look; null before the first one, and while the disk does not tell. */
  get freeBytes(): number | null {
    return this.#freeBytes;
  }

  get watermarkBytes(): number {
    return this.#options.watermarkBytes;
  }

  /** Resolves after the first look, so that nothing is begun on a disk that is known to be full. */
  async start(): Promise<void> {
    const { watermarkBytes, scope } = this.#options;
    if (watermarkBytes > 0) scope.every(LOOK_MS, () => this.#check(), await this.#check());
  }

  /** Calls `listener` with each new state. Returns what ends that. */
  onChange(listener: (state: DiskState) => void): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }

  /** Calls `listener` whenever `freeBytes` has been read anew. Returns what ends that. */
  onLook(listener: () => void): () => void {
    this.#lookListeners.add(listener);
    return () => this.#lookListeners.delete(listener);
  }

  /**
   * The bytes that are free now, whatever the watermark is. Null: the disk does not tell, or not in time, or nobody wants to know any
   * more.
   */
  async look(): Promise<number | null> {
    const { space, clock } = this.#options;
    const { signal } = this.#options.scope;
    // One question at a time: each that hangs holds one of the few threads that all file calls share.
    this.#reading ??= space.freeBytes().finally(() => {
      this.#reading = null;
    });
    try {
      const freeBytes = await new Deadline(clock, ANSWER_MS).race(this.#reading, diskHangs, signal);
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
    const freeBytes = await this.look();
    if (freeBytes === null || this.#options.scope.isClosed) return LOOK_MS;
    this.#take(freeBytes);
    return freeBytes - this.watermarkBytes >= ROOMY_BYTES ? ROOMY_LOOK_MS : LOOK_MS;
  }

  #take(freeBytes: number): void {
    const { watermarkBytes, logger } = this.#options;
    const state = diskStateOf(freeBytes, this.#state, watermarkBytes);
    this.#freeBytes = freeBytes;
    for (const listener of this.#lookListeners) listener();
    if (state === this.#state) return;
    // mark: disk: the room that is left changed what the node may do
    logger.log(state === "ok" ? "info" : "warn", MESSAGES[state], { freeBytes, watermarkBytes });
    this.#state = state;
    for (const listener of this.#listeners) listener(state);
  }

  /** Said once, until it is known again. The state stays: nothing says that there is more or less room than before. */
  #reportUnknown(error: unknown): void {
    this.#freeBytes = null;
    if (this.#isUnknown) return;
    this.#isUnknown = true;
    this.#options.logger.log("warn", "Failed to check free space in the data directory.", {
      reason: error,
    });
  }
}

function diskHangs(): TrivetError {
  return new TrivetError("disk-hangs", `The disk has not responded for ${ANSWER_MS} ms.`);
}

const MESSAGES: Readonly<Record<DiskState, string>> = {
  ok: "The disk has enough free space again. Resuming normal operation.",
  low: "Disk nearly full: this node avoids leadership and rejects writes that add data. Free some space.",
  critical: "Disk full: writes on this node are blocked. Free some space.",
};
