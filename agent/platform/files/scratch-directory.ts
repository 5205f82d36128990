import { type FileHandle, mkdir, open, rm, unlink } from "node:fs/promises";
import { join } from "node:path";
import { TrivetError } from "../trivet-error.ts";
import { diskSpaceAt } from "./disk-space.ts";

/** Written before the room that is left is looked at again. */
const LOOK_BYTES = 1024 * 1024;

/** What is public of one. */
export type Scratch = Pick<ScratchDirectory, keyof ScratchDirectory>;

/** A directory for large files that are of no use once the process has ended. */
export class ScratchDirectory {
  readonly #path: string;
  readonly #leaveBytes: number;
  #count = 0;

  private constructor(path: string, leaveBytes: number) {
    this.#path = path;
    this.#leaveBytes = leaveBytes;
  }

  /** What an earlier process has left there goes. `leaveBytes` stay free on the disk, about. */
  static async open(path: string, leaveBytes: number): Promise<ScratchDirectory> {
    await rm(path, { recursive: true, force: true });
    return new ScratchDirectory(path, leaveBytes);
  }

  /** Of a file that is not there yet. */
  async nextPath(): Promise<string> {
    // Not before it is needed: a process can start without it on a disk that is full.
    await mkdir(this.#path, { recursive: true, mode: 0o700 });
    this.#count += 1;
    return join(this.#path, String(this.#count));
  }

  /** Opens a file, which takes up room until it is closed, and no longer. */
  async take(path: string): Promise<FileHandle> {
    const file = await open(path);
    await unlink(path);
    return file;
  }

  /** Writes a file, and resolves with its size. Rejects with `disk-full`, or as `pieces` does: then it is not there. */
  async write(path: string, pieces: AsyncIterable<Uint8Array>): Promise<number> {
    const file = await open(path, "wx", 0o600);
    let [bytes, lookAt] = [0, 0];
    try {
      for await (const piece of pieces) {
        if (bytes + piece.byteLength > lookAt) {
          await this.#requireRoom();
          lookAt = bytes + LOOK_BYTES;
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

  /** The beginning of a file, at most `length` bytes. */
  async read(path: string, length: number): Promise<Buffer> {
    const file = await open(path);
    try {
      const { buffer, bytesRead } = await file.read(Buffer.alloc(length), 0, length, 0);
      return buffer.subarray(0, bytesRead);
    } finally {
      await file.close();
    }
  }

  /** A file, if it is there. */
  async remove(path: string): Promise<void> {
    await rm(path, { force: true });
  }

  async #requireRoom(): Promise<void> {
    if ((await diskSpaceAt(this.#path).freeBytes()) >= this.#leaveBytes + LOOK_BYTES) return;
    throw new TrivetError(
      "disk-full",
      "Disk full: this node has no space for the upload. Nothing was changed.",
    );
  }
}
