/**
 * A node's behaviour depends on its free disk space:
 *
 * - `ok`: no restrictions.
 * - `low`: the node leads only if no other node can, and accepts only writes that free space. It uses the remaining space to keep
 *   following.
 * - `critical`: the node neither appends nor applies entries. It still votes and serves reads.
 */
export const DISK_STATES = ["ok", "low", "critical"] as const;
export type DiskState = (typeof DISK_STATES)[number];

/** This fraction of the watermark is reserved for operations that must not fail: votes, a checkpoint, and freeing space. */
const RESERVE_PART = 1 / 4;
/** Leaving a state takes this factor more free space than its threshold, so that a disk near the threshold does not flap. */
const HYSTERESIS = 1.125;

/** Returns the state of a disk with `freeBytes`, given its previous state. A watermark of 0 disables the check. */
export function diskStateOf(freeBytes: number, before: DiskState, watermarkBytes: number): DiskState {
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
