import {
  constants,
  cp,
  link,
  mkdir,
  open,
  readdir,
  rename,
  rm,
  rmdir,
  stat,
  writeFile,
} from "node:fs/promises";
import { join } from "node:path";
import {
  sizeOnDisk,
  syncDirectory,
  systemErrorCode,
  unlessMissing,
} from "../../../platform/files/directory.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { describeShortfall } from "../../replica/disk-state.ts";
import { DATABASES_DAMAGED, LOG_LOST } from "./node-record.ts";

/** Damaged data is moved unchanged to `<data>/quarantine/<slot>/` instead of being deleted, so an operator can still salvage it. */
export const QUARANTINE = "quarantine";
/** How many slots (numbered quarantine directories) survive pruning, besides the permanent ones. Slots can be large, so keep few. */
const KEPT_MAX = 2;
/** The name suffix of a slot that is never removed. */
const LEFT = "-left";
const DIRECTORY_MODE = 0o700;
/** The directory that holds a copy until it is complete. */
const PARTIAL = "partial";
/** An empty file of this name marks a slot that holds a diverged replica. */
const DIVERGED = "diverged";

export const LOG_DATA = ["raft", LOG_LOST.file] as const;
/** The databases, their companion files, and the files of an incoming snapshot. */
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
  // Keep this marker file last, so that the databases stay marked as damaged until all of them are quarantined.
  DATABASES_DAMAGED.file,
] as const;

/** Returns `slot` if it is unused, and otherwise a number above all existing slots. */
export async function freeSlot(dataPath: string, slot: number): Promise<number> {
  const slots = (await listSlots(dataPath)).map((name) => Number.parseInt(name, 10));
  return slots.includes(slot) ? Math.max(...slots) + 1 : slot;
}

/**
 * Durably moves the existing files among `names` to a numbered quarantine directory (a slot), and resolves with its path. Later slots have
 * larger numbers. Calling again with the same slot finishes a move that a crash interrupted. Set `isKept` if the cluster has no other copy
 * of the data: the slot is then never pruned.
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
    if (await exists(join(dataPath, name))) await move(join(dataPath, name), join(path, name));
  }
  // Sync the destination first: after a power cut the files may then appear twice, but are never lost.
  await syncDirectory(path);
  await syncDirectory(dataPath);
  return path;
}

/** Renames `from` to `to`. If the directory was already moved before a crash, `from` is an empty leftover and is removed instead. */
async function move(from: string, to: string): Promise<void> {
  try {
    await rename(from, to);
  } catch (error) {
    if (systemErrorCode(error) !== "ENOTEMPTY") throw error;
    await rmdir(from);
  }
}

/**
 * Durably copies the existing files among `names` to an unused slot, and resolves with its path. Rejects with `no-backup-space` if they are
 * larger than `freeBytes`. A failed call leaves no partial copy. `isKept` is as for `moveToQuarantine`.
 */
export async function copyToQuarantine(
  dataPath: string,
  slot: number,
  names: readonly string[],
  freeBytes: number,
  isKept = false,
): Promise<string> {
  const parent = join(dataPath, QUARANTINE);
  const path = join(parent, `${slot}${isKept ? LEFT : ""}`);
  // Copy into a temporary directory first, so that a partial copy is never mistaken for a complete one.
  const partial = join(parent, PARTIAL);
  const sizes = await Promise.all(names.map((name) => sizeOnDisk(join(dataPath, name))));
  const bytes = sizes.reduce((sum, size) => sum + size, 0);
  if (bytes > freeBytes) throw noBackupSpace(bytes - freeBytes);
  await rm(partial, { recursive: true, force: true });
  await mkdir(partial, { recursive: true, mode: DIRECTORY_MODE });
  try {
    for (const name of names) {
      if (!(await exists(join(dataPath, name)))) continue;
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

/** A replica that was kept because it differed from the others. */
export interface DivergedReplica {
  readonly path: string;
  readonly keptWallMs: number;
}

/**
 * Durably keeps the closed databases in an unused slot, just before a snapshot replaces them. Hard links take no space or time, and leave
 * the databases in place until then.
 */
export async function linkToQuarantine(dataPath: string, slot: number): Promise<void> {
  const parent = join(dataPath, QUARANTINE);
  const path = join(parent, String(slot));
  await mkdir(path, { recursive: true, mode: DIRECTORY_MODE });
  for (const name of ["app.db", "app.db-wal", "state.db", "state.db-wal"])
    await unlessMissing(link(join(dataPath, name), join(path, name)));
  await writeFile(join(path, DIVERGED), "");
  for (const directory of [path, parent, dataPath]) await syncDirectory(directory);
}

/** Resolves with the newest replica that `linkToQuarantine` has kept, or null. */
export async function findDiverged(dataPath: string): Promise<DivergedReplica | null> {
  for (const slot of (await listSlots(dataPath)).toSorted(
    (a, b) => Number.parseInt(b, 10) - Number.parseInt(a, 10),
  )) {
    const path = join(dataPath, QUARANTINE, slot);
    const marker = await unlessMissing(stat(join(path, DIVERGED)));
    if (marker !== null) return { path, keptWallMs: marker.mtimeMs };
  }
  return null;
}

/** Resolves with the path of the newest slot that is never pruned, or null. */
export async function findKept(dataPath: string): Promise<string | null> {
  const kept = (await listSlots(dataPath)).filter((name) => name.endsWith(LEFT));
  const [newest] = kept.sort((a, b) => Number.parseInt(b, 10) - Number.parseInt(a, 10));
  return newest === undefined ? null : join(dataPath, QUARANTINE, newest);
}

function noBackupSpace(lackBytes: number): TrivetError {
  return new TrivetError(
    "no-backup-space",
    `Cannot back up this node's data before continuing: the data directory needs ${describeShortfall(lackBytes)}. Nothing was changed.`,
  );
}

async function syncAll(path: string): Promise<void> {
  for (const entry of await readdir(path, { withFileTypes: true })) {
    const each = join(path, entry.name);
    if (entry.isDirectory()) await syncAll(each);
    else await syncFile(each);
  }
  await syncDirectory(path);
}

async function syncFile(path: string): Promise<void> {
  await using file = await open(path, "r+");
  await file.datasync();
}

/**
 * Removes all but the newest slots. Call this only while the node has a complete, trusted replica. Until then any slot may hold the last
 * copy of some data, because later slots may be damaged too.
 */
export async function pruneQuarantine(dataPath: string): Promise<void> {
  await rm(join(dataPath, QUARANTINE, PARTIAL), { recursive: true, force: true });
  const removable = (await listSlots(dataPath)).filter((name) => !name.endsWith(LEFT)).map(Number);
  for (const slot of removable.sort((a, b) => b - a).slice(KEPT_MAX)) await removeSlot(dataPath, slot);
}

/** Deletes a slot. Call this only if the slot's data will never be needed. */
export async function removeSlot(dataPath: string, slot: number): Promise<void> {
  await rm(join(dataPath, QUARANTINE, String(slot)), { recursive: true });
}

async function listSlots(dataPath: string): Promise<readonly string[]> {
  const names = await unlessMissing(readdir(join(dataPath, QUARANTINE)));
  return names?.filter((name) => /^\d+(-left)?$/.test(name)) ?? [];
}

async function exists(path: string): Promise<boolean> {
  return (await unlessMissing(stat(path))) !== null;
}
