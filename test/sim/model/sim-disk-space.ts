import type { DiskSpace } from "../../../agent/platform/files/disk-space.ts";
import { systemError } from "../../harness/memory-directory.ts";
import type { SimRandom } from "./sim-random.ts";

/** Only a little larger than the snapshots of some runs, so that an incoming snapshot can fill a disk. */
export const WATERMARK_BYTES = 1024 * 1024;

/** The ranges of free space, as multiples of the watermark. */
const LEVELS = {
  // Enough for the longest log and the largest snapshot at once, and for writes without a dry run.
  ample: [160, 1000],
  low: [0.26, 0.99],
  critical: [0.001, 0.24],
  none: [0, 0],
} as const;
export const LEVEL_NAMES = Object.keys(LEVELS) as readonly (keyof typeof LEVELS)[];
export type SpaceLevel = keyof typeof LEVELS;

/**
 * The free space on a node's file system. Other programs fill it and free it again. Of the node's own writes, only an incoming snapshot is
 * large enough to count.
 */
export class SimDiskSpace implements DiskSpace {
  readonly #random: SimRandom;
  readonly #isUnreadable: () => boolean;
  /** Does not include the staged bytes. */
  #freeBytes = LEVELS.ample[0] * WATERMARK_BYTES;
  #stagedBytes = 0;

  /** `isUnreadable` is called for each query of the free space. */
  constructor(random: SimRandom, isUnreadable: () => boolean) {
    this.#random = random;
    this.#isUnreadable = isUnreadable;
  }

  /** True if no block is free, so that every allocation fails. */
  get isFull(): boolean {
    return this.#leftBytes === 0;
  }

  /** Throws ENOSPC if this many more bytes of a snapshot do not fit. */
  stage(bytes: number): void {
    if (bytes > this.#leftBytes) throw systemError("ENOSPC", "write", "snapshot");
    this.#stagedBytes += bytes;
  }

  /** Call this when the staged files are removed or have replaced the old ones. */
  unstage(): void {
    this.#stagedBytes = 0;
  }

  become(level: SpaceLevel): void {
    const [low, high] = LEVELS[level];
    this.#freeBytes = Math.floor(this.#random.between(low, high) * WATERMARK_BYTES);
  }

  async freeBytes(): Promise<number> {
    if (this.#isUnreadable()) throw systemError("EIO", "statfs", ".");
    return this.#leftBytes;
  }

  get isLow(): boolean {
    return this.#leftBytes < WATERMARK_BYTES;
  }

  get #leftBytes(): number {
    return Math.max(0, this.#freeBytes - this.#stagedBytes);
  }
}
