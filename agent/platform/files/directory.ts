import fs from "node:fs";
import { constants, open } from "node:fs/promises";

/**
 * The disk as the durable parts of the agent see it: one flat directory of files. Nothing else may touch the files in
 * it while it is in use.
 *
 * Two things become durable separately (fsync(2)): what is in a file, by `DiskFile.sync()`, and which names there
 * are, by `Directory.sync()`. Until then a power cut may take or keep any part of it, in any order.
 *
 * Calls reject with the system's error (`code` is EIO, ENOSPC, EACCES, ...).
 */
export interface Directory {
  /** For messages to the operator. */
  readonly path: string;
  /** The names of the files, sorted by code unit. */
  list(): Promise<readonly string[]>;
  /** Opens for reading and writing; makes an empty file if there is none (its name is not durable yet). */
  open(name: string): Promise<DiskFile>;
  /** Atomic, replaces `to` if there is one: after a power cut either both effects are seen or none. */
  rename(from: string, to: string): Promise<void>;
  /** Rejects with ENOENT if there is no such file. */
  remove(name: string): Promise<void>;
  /** Names made, changed and removed by calls that have resolved are durable. */
  sync(): Promise<void>;
}

/** An open file. Belongs to one user, who closes it. */
export interface DiskFile {
  /** In bytes, as the calls that have resolved left it. */
  size(): Promise<number>;
  /** A buffer of its own with `length` bytes from `offset`; fewer only where the file ends. */
  read(offset: number, length: number): Promise<Buffer>;
  /**
   * Writes all of `bytes`, which must not change until it resolves; grows the file (with zeros up to `offset`)
   * where needed. Rejected: any part may have been written.
   */
  write(offset: number, bytes: Uint8Array): Promise<void>;
  /**
   * fdatasync(2): the writes that have resolved, and the size, are durable. After a rejection it is unknown what
   * is, and trying again proves nothing: the kernel may have dropped the dirty pages.
   */
  sync(): Promise<void>;
  /** See the function of this name. Left out where it would be no faster than the two calls. */
  writeDurably?(offset: number, bytes: Uint8Array): Promise<void>;
  /** Makes nothing durable. */
  close(): Promise<void>;
}

/** `write`, then `sync`, but it vouches for no earlier write. The file must have the name that it was opened by. */
export async function writeDurably(file: DiskFile, offset: number, bytes: Uint8Array): Promise<void> {
  if (file.writeDurably !== undefined) return file.writeDurably(offset, bytes);
  await file.write(offset, bytes);
  await file.sync();
}

/** Errors of a read that say that what was written is gone: of the medium, or of the file system's own checksums. */
const MEDIUM_ERRORS: readonly string[] = ["EIO", "EBADMSG", "EUCLEAN"];

/** What was to be read is damaged, as if it had been read and did not check out. */
export function isMediumError(error: unknown): boolean {
  return MEDIUM_ERRORS.includes(systemErrorCode(error) ?? "");
}

/** There is no room, be it on the disk or for this user. */
export function isDiskFullError(error: unknown): boolean {
  return ["ENOSPC", "EDQUOT"].includes(systemErrorCode(error) ?? "");
}

/** The `code` of a system error, such as ENOSPC; undefined for anything else. */
export function systemErrorCode(error: unknown): string | undefined {
  if (!(error instanceof Error) || !("code" in error)) return undefined;
  return typeof error.code === "string" ? error.code : undefined;
}

/** Null if what `reading` wants is not there. */
export function unlessMissing<T>(reading: Promise<T>): Promise<T | null> {
  return reading.catch((error: unknown) => {
    if (systemErrorCode(error) !== "ENOENT") throw error;
    return null;
  });
}

/** Windows has neither permission bits (Node reports 0666) nor a way to sync a directory. */
const isPosix = process.platform !== "win32";

/** True if every user has access to a file with this mode. The group does not count: systemd gives credentials to a service's group. */
export function isOpenToOthers(mode: number): boolean {
  return isPosix && (mode & constants.S_IRWXO) !== 0;
}

/** Makes the names in a directory durable (fsync(2)). */
export async function syncDirectory(path: string): Promise<void> {
  if (!isPosix) return;
  const directory = await open(path, constants.O_RDONLY | constants.O_DIRECTORY);
  try {
    await directory.sync();
  } finally {
    await directory.close();
  }
}

/** Likewise, for the thread of SQLite, which waits for its disk. */
export function syncDirectoryNow(path: string): void {
  if (!isPosix) return;
  const directory = fs.openSync(path, constants.O_RDONLY | constants.O_DIRECTORY);
  try {
    fs.fsyncSync(directory);
  } finally {
    fs.closeSync(directory);
  }
}
