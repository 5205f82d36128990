import type { Directory, DiskFile } from "../../platform/files/directory.ts";
import { PAGE_BYTES } from "../data/limits.ts";
import {
  SNAPSHOT_FILES,
  type SnapshotFileName,
  type SnapshotManifest,
  snapshotCorrupt,
  snapshotGone,
  sumsName,
} from "../data/snapshot.ts";
import { encodeSums } from "../engine/page-sums-codec.ts";
import { hashFile } from "./shared-snapshot.ts";

/**
 * Returns the name under which a database is staged. It is in the same directory as the file that it replaces, because `Directory`
 * guarantees an atomic rename only there.
 */
export function stagedName(name: SnapshotFileName): string {
  return `snapshot-${name}`;
}

/** The removal need not be durable, because staged files are ignored without the install marker. */
export async function removeStaged(directory: Directory): Promise<void> {
  const names = await directory.list();
  for (const name of SNAPSHOT_FILES.map(stagedName)) {
    for (const each of [name, sumsName(name)]) if (names.includes(each)) await directory.remove(each);
  }
}

interface StagedFile {
  readonly file: DiskFile;
  readonly bytes: number;
  readonly sha256: string;
}

/** The files of an incoming snapshot. `seal` and `discard` close them permanently. */
export class SnapshotStaging {
  readonly #directory: Directory;
  readonly #files: ReadonlyMap<SnapshotFileName, StagedFile>;
  readonly #writes = new Set<Promise<void>>();
  #isOpen = true;

  private constructor(directory: Directory, files: ReadonlyMap<SnapshotFileName, StagedFile>) {
    this.#directory = directory;
    this.#files = files;
  }

  /** Removes any previously staged files. Rejects with `snapshot-corrupt` if the manifest is invalid. */
  static async begin(directory: Directory, manifest: SnapshotManifest): Promise<SnapshotStaging> {
    const isWhole = SNAPSHOT_FILES.every((name) => manifest.files.some((file) => file.name === name));
    if (!isWhole || manifest.files.length !== SNAPSHOT_FILES.length) {
      throw snapshotCorrupt("the manifest must list each database exactly once");
    }
    await removeStaged(directory);
    const files = new Map<SnapshotFileName, StagedFile>();
    const staging = new SnapshotStaging(directory, files);
    try {
      for (const { name, bytes, sha256 } of manifest.files) {
        files.set(name, { file: await directory.open(stagedName(name)), bytes, sha256 });
      }
    } catch (error) {
      await staging.#close();
      throw error;
    }
    return staging;
  }

  get isOpen(): boolean {
    return this.#isOpen;
  }

  /** Chunks may come in any order and may repeat. `bytes` must not change until the promise resolves. */
  async write(name: SnapshotFileName, offset: number, bytes: Uint8Array): Promise<void> {
    const staged = this.#get(name);
    if (!Number.isSafeInteger(offset) || offset < 0 || offset + bytes.byteLength > staged.bytes) {
      throw snapshotCorrupt(`the chunk at offset ${offset} is outside ${name} (${staged.bytes} bytes)`);
    }
    const write = staged.file.write(offset, bytes);
    this.#writes.add(write);
    try {
      await write;
    } finally {
      this.#writes.delete(write);
    }
  }

  /** Syncs the files, reads them back and saves their page checksums. Rejects with `snapshot-corrupt` if they do not match the manifest. */
  async seal(): Promise<void> {
    this.#requireOpen();
    this.#isOpen = false;
    try {
      await Promise.allSettled(this.#writes);
      for (const [name, staged] of this.#files) {
        const sums = await requireSame(name, staged);
        await writeDurably(this.#directory, sumsName(stagedName(name)), encodeSums(sums));
      }
      await this.#directory.sync();
    } finally {
      await this.#close();
    }
  }

  /** Idempotent. May also be called after `seal`, unless the files have been installed. */
  async discard(): Promise<void> {
    if (this.#isOpen) {
      this.#isOpen = false;
      await Promise.allSettled(this.#writes);
      await this.#close();
    }
    await removeStaged(this.#directory);
  }

  #get(name: SnapshotFileName): StagedFile {
    this.#requireOpen();
    const staged = this.#files.get(name);
    if (staged === undefined) throw snapshotCorrupt(`the manifest does not list ${name}`);
    return staged;
  }

  #requireOpen(): void {
    if (!this.#isOpen) throw snapshotGone("the download has ended");
  }

  async #close(): Promise<void> {
    for (const { file } of this.#files.values()) await file.close();
  }
}

/** Verifies a staged file against the manifest, and returns its page checksums. */
async function requireSame(
  name: SnapshotFileName,
  { file, bytes, sha256 }: StagedFile,
): Promise<Uint32Array> {
  const size = await file.size();
  if (size !== bytes) throw snapshotCorrupt(`${name} has ${size} bytes instead of ${bytes}`);
  await file.sync();
  const sums = new Uint32Array(Math.ceil(bytes / PAGE_BYTES));
  const onPage = (page: number, sum: number): void => {
    sums[page - 1] = sum;
  };
  if ((await hashFile(file, bytes, { onPage })) === sha256) return sums;
  // mark: store: a received snapshot has another hash
  throw snapshotCorrupt(`the SHA-256 of ${name} does not match the manifest`);
}

/** Syncs the file's contents, but not its directory entry. */
async function writeDurably(directory: Directory, name: string, pieces: Iterable<Uint8Array>): Promise<void> {
  const file = await directory.open(name);
  let offset = 0;
  try {
    for (const piece of pieces) {
      await file.write(offset, piece);
      offset += piece.byteLength;
    }
    await file.sync();
  } finally {
    await file.close();
  }
}
