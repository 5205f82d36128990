import { constants, fdatasync, write } from "node:fs";
import { type FileHandle, mkdir, open, readdir, rename, stat, unlink } from "node:fs/promises";
import { basename, dirname, join, resolve } from "node:path";
import { invariant } from "../invariant.ts";
import { type Directory, type DiskFile, syncDirectory, systemErrorCode, unlessMissing } from "./directory.ts";

/** Only the agent's user may access the files. */
const FILE_MODE = 0o600;
const DIRECTORY_MODE = 0o700;

export class NodeDirectory implements Directory {
  readonly path: string;

  private constructor(path: string) {
    this.path = path;
  }

  /** Durably creates the directory and its parents if they do not exist. */
  static async open(path: string): Promise<NodeDirectory> {
    const absolute = resolve(path);
    await makeDurably(absolute);
    return new NodeDirectory(absolute);
  }

  async list(): Promise<readonly string[]> {
    const found = await readdir(this.path, { withFileTypes: true });
    return found
      .filter((each) => each.isFile())
      .map((each) => each.name)
      .sort();
  }

  async open(name: string): Promise<DiskFile> {
    const path = this.#pathOf(name);
    // Do not follow symlinks, because commands that run as root also open files in this directory.
    const flags = constants.O_RDWR | constants.O_CREAT | constants.O_NOFOLLOW;
    return new NodeFile(path, await open(path, flags, FILE_MODE));
  }

  async rename(from: string, to: string): Promise<void> {
    await rename(this.#pathOf(from), this.#pathOf(to));
  }

  async remove(name: string): Promise<void> {
    await unlink(this.#pathOf(name));
  }

  async sync(): Promise<void> {
    await syncDirectory(this.path);
  }

  #pathOf(name: string): string {
    invariant(name !== "" && name === basename(name), `A file name, not a path, was expected: ${name}`);
    return join(this.path, name);
  }
}

/**
 * Creates a directory and its parents. Several agents may do so concurrently. Each level is created separately, because Node's recursive
 * mkdir loops forever if the kernel returns ENOENT inside an existing directory, as in /proc.
 */
async function makeDurably(path: string): Promise<void> {
  if (await isDirectory(path)) return;
  const parent = dirname(path);
  await makeDurably(parent);
  try {
    await mkdir(path, { mode: DIRECTORY_MODE });
  } catch (error) {
    if (systemErrorCode(error) !== "EEXIST" || !(await isDirectory(path))) throw error;
  }
  await syncDirectory(parent);
}

async function isDirectory(path: string): Promise<boolean> {
  return (await unlessMissing(stat(path)))?.isDirectory() ?? false;
}

/** Writes and syncs use the raw file descriptor, because `FileHandle`'s promises would account for a tenth of each append's duration. */
class NodeFile implements DiskFile {
  readonly #path: string;
  readonly #handle: FileHandle;
  /** A second handle with O_DSYNC, opened on first use. */
  #syncing: Promise<FileHandle> | null = null;

  constructor(path: string, handle: FileHandle) {
    this.#path = path;
    this.#handle = handle;
  }

  async size(): Promise<number> {
    return (await this.#handle.stat()).size;
  }

  async read(offset: number, length: number): Promise<Buffer> {
    const buffer = Buffer.allocUnsafeSlow(length);
    let done = 0;
    while (done < length) {
      const { bytesRead } = await this.#handle.read(buffer, done, length - done, offset + done);
      if (bytesRead === 0) break;
      done += bytesRead;
    }
    return buffer.subarray(0, done);
  }

  write(offset: number, bytes: Uint8Array): Promise<void> {
    return writeAll(this.#handle, offset, bytes);
  }

  /** Writes with O_DSYNC, which saves a separate sync call on Linux (open(2)). macOS still needs the sync to flush the disk's cache. */
  async writeDurably(offset: number, bytes: Uint8Array): Promise<void> {
    this.#syncing ??= open(this.#path, constants.O_WRONLY | constants.O_DSYNC);
    await writeAll(await this.#syncing, offset, bytes);
    if (process.platform !== "linux") await this.sync();
  }

  sync(): Promise<void> {
    return new Promise((resolve, reject) => {
      fdatasync(this.#handle.fd, (error) => (error === null ? resolve() : reject(error)));
    });
  }

  async close(): Promise<void> {
    // If opening failed, `writeDurably` has already reported the error.
    const syncing = await this.#syncing?.catch(() => null);
    await Promise.all([this.#handle.close(), syncing?.close()]);
  }
}

async function writeAll({ fd }: FileHandle, offset: number, bytes: Uint8Array): Promise<void> {
  for (let done = 0; done < bytes.length;) {
    const written = await new Promise<number>((resolve, reject) => {
      write(fd, bytes, done, bytes.length - done, offset + done, (error, written) =>
        error === null ? resolve(written) : reject(error),
      );
    });
    invariant(written > 0, "write(2) took no bytes and gave no error");
    done += written;
  }
}
