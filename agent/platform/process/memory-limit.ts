import { totalmem } from "node:os";

const MIB = 1024 * 1024;
/** The memory that a busy agent uses without any large requests. */
const BASE_BYTES = 160 * MIB;
/** With at least this much memory, no limit is scaled down. */
const AMPLE_BYTES = 512 * MIB;
const SHARE_MIN = 1 / 5;

/** The memory of the box, or the limit of the agent's control group if that is less. */
export const MEMORY_LIMIT_BYTES = Math.min(
  totalmem(),
  process.constrainedMemory() || Number.POSITIVE_INFINITY,
);

/**
 * Scales a memory limit down on a small box, so that a request is refused before the kernel kills the agent. Do not use this for
 * limits that affect the result of a log entry, because those must be equal on all nodes.
 */
export function fitToMemory(bytesMax: number): number {
  const share = (MEMORY_LIMIT_BYTES - BASE_BYTES) / (AMPLE_BYTES - BASE_BYTES);
  return Math.floor(bytesMax * Math.min(1, Math.max(SHARE_MIN, share)));
}
