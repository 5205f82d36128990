import type { DiskSpace } from "../../../agent/platform/files/disk-space.ts";
import { systemError } from "../../platform/memory-directory.ts";
import type { SimRandom } from "./sim-random.ts";

/** Little more than a snapshot has in some runs: one on its way can make a disk full. */
export const WATERMARK_BYTES = 1024 * 1024;

/** How full a file system may be, as parts of the watermark that are left free. */
const LEVELS = {
  // Enough for the longest log and the largest snapshot at once, and for writes without a dry run.
  roomy: [160, 1000],
  low: [0.26, 0.99],
  critical: [0.001, 0.24],
  none: [0, 0],
} as const;
export const LEVEL_NAMES = Object.keys(LEVELS) as readonly (keyof typeof LEVELS)[];
export type SpaceLevel = keyof typeof LEVELS;

/**
 * The room on a node's file system. Others fill it and make it free again; of what the node writes itself, only a snapshot on its way
 * here is much.
 */
export class SimDiskSpace implements DiskSpace {
  readonly #random: SimRandom;
  readonly #isUnreadable: () => boolean;
  /** Without what is staged. */
  #freeBytes = LEVELS.roomy[0] * WATERMARK_BYTES;
  #stagedBytes = 0;

  /** `isUnreadable` is asked at each look. */
  constructor(random: SimRandom, isUnreadable: () => boolean) {
    this.#random = random;
    this.#isUnreadable = isUnreadable;
  }

  /** No block is free: what needs one fails. */
  get isFull(): boolean {
    return this.#leftBytes === 0;
  }

  /** Throws the system's error if there is no room for so much more of a snapshot. */
  stage(bytes: number): void {
    if (bytes > this.#leftBytes) throw systemError("ENOSPC", "write", "snapshot");
    this.#stagedBytes += bytes;
  }

  /** What was staged is removed, or has taken the place of what was there. */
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
