import fs from "node:fs";
import { constants, open, readdir, stat } from "node:fs/promises";
import { join } from "node:path";

/**
 * The disk interface for the agent's durable state: one flat directory of files. Nothing else may touch these files while the
 * directory is in use.
 *
 * `DiskFile.sync()` makes a file's contents durable, and `Directory.sync()` makes the file names durable (fsync(2)). A power cut may keep
 * or lose any unsynced change, regardless of the order in which the changes were made.
 *
 * Calls reject with the system's error (`code` is EIO, ENOSPC, EACCES, ...).
 */
export interface Directory {
  /** The directory's path, for use in messages to the operator. */
  readonly path: string;
  /** The names of the files, sorted by code unit. */
  list(): Promise<readonly string[]>;
  /** Opens a file for reading and writing, and creates it if needed. A new file's name is not durable until `sync`. */
  open(name: string): Promise<DiskFile>;
  /** Renames a file and replaces any existing `to`. The rename is atomic, even across a power cut. */
  rename(from: string, to: string): Promise<void>;
  /** Rejects with ENOENT if there is no such file. */
  remove(name: string): Promise<void>;
  /** Makes all completed creations, renames and removals durable. */
  sync(): Promise<void>;
}

/** An open file. It has a single owner, which must close it. */
export interface DiskFile {
  /** The size in bytes, including all completed writes. */
  size(): Promise<number>;
  /** Reads `length` bytes at `offset` into a new buffer. The result is shorter only at the end of the file. */
  read(offset: number, length: number): Promise<Buffer>;
  /**
   * Writes all of `bytes`, which must not be modified until the call resolves. Extends the file if needed, filling any gap with
   * zeros. If the call rejects, any part may have been written.
   */
  write(offset: number, bytes: Uint8Array): Promise<void>;
  /**
   * Makes all completed writes and the size durable (fdatasync(2)). After a failure it is unknown what is durable, and a
   * successful retry proves nothing, because the kernel may have dropped the dirty pages.
   */
  sync(): Promise<void>;
  /** An optional fast path for the function `writeDurably` below. Implement it only if it is faster than `write` followed by `sync`. */
  writeDurably?(offset: number, bytes: Uint8Array): Promise<void>;
  /** Closing does not make anything durable. */
  close(): Promise<void>;
}

/** Writes `bytes` durably, but may leave earlier writes unsynced. The file must not have been renamed since it was opened. */
export async function writeDurably(file: DiskFile, offset: number, bytes: Uint8Array): Promise<void> {
  if (file.writeDurably !== undefined) return file.writeDurably(offset, bytes);
  await file.write(offset, bytes);
  await file.sync();
}

/** The read errors that indicate lost data, reported by the medium or by the file system's checksums. */
const MEDIUM_ERRORS: readonly string[] = ["EIO", "EBADMSG", "EUCLEAN"];

/** Whether a read failed because the data is damaged. Treat this like a checksum mismatch. */
export function isMediumError(error: unknown): boolean {
  return MEDIUM_ERRORS.includes(systemErrorCode(error) ?? "");
}

/** Whether the disk is full or the user's quota is exhausted. */
export function isDiskFullError(error: unknown): boolean {
  return ["ENOSPC", "EDQUOT"].includes(systemErrorCode(error) ?? "");
}

/** The `code` of a system error, such as ENOSPC; undefined for anything else. */
export function systemErrorCode(error: unknown): string | undefined {
  if (!(error instanceof Error) || !("code" in error)) return undefined;
  return typeof error.code === "string" ? error.code : undefined;
}

/** Resolves with null if `reading` fails with ENOENT. */
export function unlessMissing<T>(reading: Promise<T>): Promise<T | null> {
  return reading.catch((error: unknown) => {
    if (systemErrorCode(error) !== "ENOENT") throw error;
    return null;
  });
}

/** Resolves with null if `work` fails with any system error. */
export function unlessSystemError<T>(work: Promise<T>): Promise<T | null> {
  return work.catch((error: unknown) => {
    if (systemErrorCode(error) === undefined) throw error;
    return null;
  });
}

/** Resolves with the size in bytes of a file or a directory tree. A path that does not exist, or is deleted meanwhile, counts as 0. */
export async function sizeOnDisk(path: string): Promise<number> {
  const found = await unlessMissing(stat(path));
  if (!found?.isDirectory()) return found?.size ?? 0;
  const sizes = await Promise.all((await readdir(path)).map((name) => sizeOnDisk(join(path, name))));
  return sizes.reduce((sum, size) => sum + size, 0);
}

/** Windows has neither permission bits (Node reports 0666) nor a way to sync a directory. */
const isPosix = process.platform !== "win32";

/** True if `mode` gives "others" any access. Group access is ignored, because systemd uses it to give a service its credentials. */
export function isOpenToOthers(mode: number): boolean {
  return isPosix && (mode & constants.S_IRWXO) !== 0;
}

/** Makes the names in a directory durable (fsync(2)). */
export async function syncDirectory(path: string): Promise<void> {
  if (!isPosix) return;
  await using directory = await open(path, constants.O_RDONLY | constants.O_DIRECTORY);
  await directory.sync();
}

/** A synchronous `syncDirectory`, for the SQLite thread. */
export function syncDirectoryNow(path: string): void {
  if (!isPosix) return;
  const directory = fs.openSync(path, constants.O_RDONLY | constants.O_DIRECTORY);
  try {
    fs.fsyncSync(directory);
  } finally {
    fs.closeSync(directory);
  }
}
