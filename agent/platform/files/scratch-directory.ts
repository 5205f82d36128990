import { type FileHandle, mkdir, open, rm, unlink } from "node:fs/promises";
import { join } from "node:path";
import { TrivetError } from "../trivet-error.ts";
import { diskSpaceAt } from "./disk-space.ts";

/** Free space is checked again after writing this many bytes. */
const CHECK_BYTES = 1024 * 1024;

export type Scratch = Pick<ScratchDirectory, keyof ScratchDirectory>;

/** A directory for large temporary files that need not survive the process. */
export class ScratchDirectory {
  readonly #path: string;
  readonly #leaveBytes: number;
  #count = 0;

  private constructor(path: string, leaveBytes: number) {
    this.#path = path;
    this.#leaveBytes = leaveBytes;
  }

  /** Opens the directory and deletes any files left by an earlier process. `write` will leave about `leaveBytes` free on the disk. */
  static async open(path: string, leaveBytes: number): Promise<ScratchDirectory> {
    await rm(path, { recursive: true, force: true });
    return new ScratchDirectory(path, leaveBytes);
  }

  /** Returns an unused path in the directory. */
  async nextPath(): Promise<string> {
    // Create the directory lazily, so that the process can start on a full disk.
    await mkdir(this.#path, { recursive: true, mode: 0o700 });
    this.#count += 1;
    return join(this.#path, String(this.#count));
  }

  /** Opens and unlinks a file, so that its space is freed when the handle is closed. */
  async take(path: string): Promise<FileHandle> {
    const file = await open(path);
    await unlink(path);
    return file;
  }

  /** Writes a file and resolves with its size. On failure, removes the file and rejects with `disk-full` or the error from `pieces`. */
  async write(path: string, pieces: AsyncIterable<Uint8Array>): Promise<number> {
    const file = await open(path, "wx", 0o600);
    let bytes = 0;
    let checkAt = 0;
    try {
      for await (const piece of pieces) {
        if (bytes + piece.byteLength > checkAt) {
          await this.#requireFreeSpace();
          checkAt = bytes + CHECK_BYTES;
        }
        await file.writeFile(piece);
        bytes += piece.byteLength;
      }
      return bytes;
    } catch (error) {
      await this.remove(path);
      throw error;
    } finally {
      await file.close();
    }
  }

  /** Reads at most `length` bytes from the start of a file. */
  async read(path: string, length: number): Promise<Buffer> {
    await using file = await open(path);
    const { buffer, bytesRead } = await file.read(Buffer.alloc(length), 0, length, 0);
    return buffer.subarray(0, bytesRead);
  }

  /** Does nothing if the file does not exist. */
  async remove(path: string): Promise<void> {
    await rm(path, { force: true });
  }

  async #requireFreeSpace(): Promise<void> {
    if ((await diskSpaceAt(this.#path).freeBytes()) >= this.#leaveBytes + CHECK_BYTES) return;
    throw new TrivetError(
      "disk-full",
      "Disk full: this node has no space for the upload. Nothing was changed.",
    );
  }
}
