import fs from "node:fs";
import { realpath, statfs } from "node:fs/promises";
import { join } from "node:path";
import { AGAIN, retry } from "../async/retry.ts";
import type { Clock } from "../clock.ts";
import type { Logger } from "../logger.ts";
import { isDiskFullError } from "./directory.ts";
import { findMount, systemFilesAt } from "./system-files.ts";

export interface DiskSpace {
  /** Bytes that this process could still write. Rejects with the system's error. */
  freeBytes(): Promise<number>;
}

/** Measures the file system that contains `path`. */
export function diskSpaceAt(path: string): DiskSpace {
  let ownsReserve: boolean | undefined;
  return {
    async freeBytes() {
      const { bavail, bfree, bsize } = await statfs(path);
      ownsReserve ??= await isReserveOurs(path);
      return Math.max(bavail, ownsReserve ? bfree - EXT4_OWN_BLOCKS : 0) * bsize;
    },
  };
}

/** ext4 keeps up to this many blocks for its own use. It reports them as free, but no process can write to them. */
const EXT4_OWN_BLOCKS = 4_096;

/** True if this process may use the file system's reserved blocks. See `packaging/kubernetes/reserve-disk.sh`. */
async function isReserveOurs(path: string): Promise<boolean> {
  const mount = findMount(await realpath(path), (await systemFilesAt("").read("proc/self/mountinfo")) ?? "");
  return mount?.fsOptions.includes(`resuid=${process.getuid?.()}`) === true;
}

const PROBE_FILE = "space-probe";
/** The size of the probe file. It matches the space that one SQLite commit may need, which is slightly more than a large row's pages. */
const PROBE_BYTES = 256 * 1024;

/**
 * Tests whether the file system of `directory` is full by writing a probe file. The probe is needed because SQLite reports the same
 * "disk I/O error" for a full disk and a broken disk.
 */
export function isDiskFull(directory: string): boolean {
  const path = join(directory, PROBE_FILE);
  try {
    const file = fs.openSync(path, "w", 0o600);
    try {
      return fs.writeSync(file, Buffer.alloc(PROBE_BYTES)) < PROBE_BYTES;
    } finally {
      fs.closeSync(file);
      fs.unlinkSync(path);
    }
  } catch (error) {
    return isDiskFullError(error);
  }
}

const RETRY_MS = 1_000;

/**
 * Waits until the file system of `path` has space for the files that every start writes (the epoch and the logs). An agent that restarts
 * on a full disk, such as after a power cut, would otherwise exit and stay down. Rejects with the signal's reason on abort.
 */
export async function waitForFreeSpace(
  path: string,
  { clock, logger, signal }: { readonly clock: Clock; readonly logger: Logger; readonly signal: AbortSignal },
): Promise<void> {
  if (!isDiskFull(path)) return;
  const message =
    "Disk full: the agent cannot start. Free some space. The agent will then start automatically.";
  logger.log("error", message, { path });
  await retry({ clock, signal }, RETRY_MS, async () => (isDiskFull(path) ? AGAIN : null));
  logger.log("info", "The disk has free space again.", { path });
}
