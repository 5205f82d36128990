import { chmodSync, existsSync, mkdtempSync, statfsSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";

const IN_MEMORY = "/dev/shm";
/** A container often has only 64 MiB there, which is too little for PostgreSQL. */
const FREE_BYTES_MIN = 2 ** 30;

/** Creates a directory that every user can reach. It is in memory if possible, because the databases sync thousands of times in each test. */
export function createScratchDirectory(prefix: string): string {
  const directory = mkdtempSync(join(hasRoomInMemory() ? IN_MEMORY : tmpdir(), prefix));
  chmodSync(directory, 0o755);
  return directory;
}

function hasRoomInMemory(): boolean {
  if (!existsSync(IN_MEMORY)) return false;
  const { bavail, bsize } = statfsSync(IN_MEMORY);
  return bavail * bsize >= FREE_BYTES_MIN;
}
