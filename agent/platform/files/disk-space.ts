import fs from "node:fs";
import { statfs } from "node:fs/promises";
import { join } from "node:path";
import { type Clock, pause } from "../clock.ts";
import type { Logger } from "../logger.ts";
import { isDiskFullError } from "./directory.ts";

/** How much room a file system has. */
export interface DiskSpace {
  /** Bytes that this process could still write. Rejects with the system's error. */
  freeBytes(): Promise<number>;
}

/** Of the file system that holds `path`. */
export function diskSpaceAt(path: string): DiskSpace {
  return {
    async freeBytes() {
      // Not `bfree`: that counts what the file system keeps for itself, too.
      const { bavail, bsize } = await statfs(path);
      return bavail * bsize;
    },
  };
}

const PROBE_FILE = "room-probe";
/** What a commit may need at once: a little more than the pages of a large row. */
const PROBE_BYTES = 256 * 1024;

/**
 * True if the file system of `directory` has no room. SQLite says only "disk I/O error" of it, as of a disk that is broken; so
 * this tries.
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
 * Resolves when the file system of `path` has room for what every start writes (its session, its logs); rejects with the reason of
 * `signal` if that is aborted before. A power cut on a site whose disks are full must not leave agents that have given up.
 */
export async function waitForRoom(
  path: string,
  { clock, logger, signal }: { readonly clock: Clock; readonly logger: Logger; readonly signal: AbortSignal },
): Promise<void> {
  if (!isDiskFull(path)) return;
  logger.log(
    "error",
    "Disk full: the agent cannot start. Free some space. The agent will then start automatically.",
    { path },
  );
  do {
    await pause(clock, RETRY_MS, signal);
  } while (isDiskFull(path));
  logger.log("info", "The disk has free space again.", { path });
}
