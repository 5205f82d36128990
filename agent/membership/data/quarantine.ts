import { access, constants, cp, mkdir, open, readdir, rename, rm, rmdir, stat } from "node:fs/promises";
import { join } from "node:path";
import { syncDirectory, systemErrorCode } from "../../platform/files/directory.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { describeLack } from "../../replica/disk-state.ts";
import { DATABASES_DAMAGED, LOG_LOST } from "./node-record.ts";

/**
 * Where damaged data goes instead of being deleted: `<data>/quarantine/<slot>/`, as it was. A person may still get
 * something out of it, and the cluster does without.
 */
const QUARANTINE = "quarantine";
/** Copies of the data may be large: of those that are not needed any more, the newest are kept. */
const KEPT_MAX = 2;
/** Stands behind the number of a slot that is never removed. */
const LEFT = "-left";
const DIRECTORY_MODE = 0o700;
/** What is being copied there. */
const PARTIAL = "partial";

export const LOG_DATA = ["raft", LOG_LOST.file] as const;
/** With what stands beside each file, and what a snapshot is received into. */
export const DATABASE_DATA = [
  "app.db",
  "app.db-wal",
  "app.db-shm",
  "app.db-sums",
  "state.db",
  "state.db-wal",
  "state.db-shm",
  "state.db-sums",
  "snapshot-install.json",
  "snapshot-app.db",
  "snapshot-app.db-sums",
  "snapshot-state.db",
  "snapshot-state.db-sums",
  // Last: until all of them are put by, they are the damaged ones.
  DATABASES_DAMAGED.file,
] as const;

/** `slot` if there is none of that number yet; else one that is later than all. */
export async function freeSlot(dataPath: string, slot: number): Promise<number> {
  const slots = (await namesOf(dataPath)).map((name) => Number.parseInt(name, 10));
  return slots.includes(slot) ? Math.max(...slots) + 1 : slot;
}

/**
 * Moves those of `names` that are in the data directory to the quarantine, durably. Slots are numbers, later ones larger; a
 * call with a slot that is there goes on with it, so that a crash in the middle is mended by calling again. Resolves with
 * the path of the slot. `isKept`: for good, since a whole copy of what the cluster has now does not make up for it.
 */
export async function moveToQuarantine(
  dataPath: string,
  slot: number,
  names: readonly string[],
  isKept = false,
): Promise<string> {
  const parent = join(dataPath, QUARANTINE);
  const path = join(parent, `${slot}${isKept ? LEFT : ""}`);
  await mkdir(path, { recursive: true, mode: DIRECTORY_MODE });
  await syncDirectory(dataPath);
  await syncDirectory(parent);
  for (const name of names) {
    if (await isThere(join(dataPath, name))) await move(join(dataPath, name), join(path, name));
  }
  // First where they are now: a power cut may show them twice, never nowhere.
  await syncDirectory(path);
  await syncDirectory(dataPath);
  return path;
}

/** A directory that is there already is the one: a start that was cut off has made an empty one in its place. */
async function move(from: string, to: string): Promise<void> {
  try {
    await rename(from, to);
  } catch (error) {
    if (systemErrorCode(error) !== "ENOTEMPTY") throw error;
    await rmdir(from);
  }
}

/**
 * Copies those of `names` that are in the data directory, durably. The slot must be a free one. Resolves with its path. Rejects with
 * `no-backup-room` if they take more than `roomBytes`; nothing is left of it then, nor where the disk fails.
 */
export async function copyToQuarantine(
  dataPath: string,
  slot: number,
  names: readonly string[],
  roomBytes: number,
): Promise<string> {
  const parent = join(dataPath, QUARANTINE);
  const path = join(parent, String(slot));
  // Half of a copy must never pass for one.
  const partial = join(parent, PARTIAL);
  const sizes = await Promise.all(names.map((name) => sizeOf(join(dataPath, name))));
  const bytes = sizes.reduce((sum, size) => sum + size, 0);
  if (bytes > roomBytes) throw noBackupRoom(bytes - roomBytes);
  await rm(partial, { recursive: true, force: true });
  await mkdir(partial, { recursive: true, mode: DIRECTORY_MODE });
  try {
    for (const name of names) {
      if (!(await isThere(join(dataPath, name)))) continue;
      const options = { recursive: true, mode: constants.COPYFILE_FICLONE };
      await cp(join(dataPath, name), join(partial, name), options);
    }
    await syncAll(partial);
    await rename(partial, path);
  } catch (error) {
    await rm(partial, { recursive: true, force: true });
    throw error;
  }
  await syncDirectory(parent);
  await syncDirectory(dataPath);
  return path;
}

/** Of a file, or of all files in a directory; 0 if there is none. */
async function sizeOf(path: string): Promise<number> {
  if (!(await isThere(path))) return 0;
  const { size, isDirectory } = await stat(path).then((found) => ({
    size: found.size,
    isDirectory: found.isDirectory(),
  }));
  if (!isDirectory) return size;
  const sizes = await Promise.all((await readdir(path)).map((name) => sizeOf(join(path, name))));
  return sizes.reduce((sum, each) => sum + each, 0);
}

function noBackupRoom(lackBytes: number): TrivetError {
  return new TrivetError(
    "no-backup-room",
    `Cannot back up this node's data before continuing: the data directory needs ${describeLack(lackBytes)}. Nothing was changed.`,
  );
}

/** All files below `path`, and all directories. */
async function syncAll(path: string): Promise<void> {
  for (const entry of await readdir(path, { withFileTypes: true })) {
    const each = join(path, entry.name);
    if (entry.isDirectory()) await syncAll(each);
    else await syncFile(each);
  }
  await syncDirectory(path);
}

async function syncFile(path: string): Promise<void> {
  const file = await open(path, "r+");
  try {
    await file.datasync();
  } finally {
    await file.close();
  }
}

/**
 * Removes all but the newest slots. To be called only while the node has a whole copy that it trusts: until then each of them may
 * hold the only one that is left of something, also where a later one was damaged, too.
 */
export async function thinOutQuarantine(dataPath: string): Promise<void> {
  await rm(join(dataPath, QUARANTINE, PARTIAL), { recursive: true, force: true });
  const old = (await slotsOf(dataPath)).toSorted((a, b) => b - a).slice(KEPT_MAX);
  for (const each of old) await removeSlot(dataPath, each);
}

/** To be called only where nobody may ever need what is in it. */
export async function removeSlot(dataPath: string, slot: number): Promise<void> {
  await rm(join(dataPath, QUARANTINE, String(slot)), { recursive: true });
}

/** Those that may be removed. */
async function slotsOf(dataPath: string): Promise<readonly number[]> {
  return (await namesOf(dataPath)).filter((name) => !name.endsWith(LEFT)).map(Number);
}

async function namesOf(dataPath: string): Promise<readonly string[]> {
  const parent = join(dataPath, QUARANTINE);
  if (!(await isThere(parent))) return [];
  return (await readdir(parent)).filter((name) => /^\d+(-left)?$/.test(name));
}

async function isThere(path: string): Promise<boolean> {
  try {
    await access(path);
    return true;
  } catch (error) {
    if (error instanceof Error && "code" in error && error.code === "ENOENT") return false;
    throw error;
  }
}
