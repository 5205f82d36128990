import { createHash } from "node:crypto";
import type { Directory, DiskFile } from "../../platform/files/directory.ts";
import { PAGE_BYTES } from "../data/limits.ts";
import {
  type PinnedState,
  SNAPSHOT_FILES,
  type SnapshotFileName,
  type SnapshotManifest,
  snapshotFailed,
  snapshotGone,
  snapshotNotLevel,
} from "../data/snapshot.ts";
import { sumOf } from "../engine/page-sums-codec.ts";

/** Checkpoints the database files and then keeps them unchanged. New writes stay in the WALs until `unpin`. */
export interface DatabasePin {
  pin(): Promise<PinnedState>;
  /** Called once for every `pin` that resolved, after the last read. */
  unpin(): void;
}

interface OpeningWatch {
  /** Aborts the opening, or ends the snapshot once it is open. */
  readonly signal: AbortSignal;
  /** Called repeatedly while the files are hashed. */
  readonly onProgress: () => void;
  /** Called if a file is corrupt. The snapshot is then not opened. */
  readonly onDamage: (found: string) => void;
}

type ManifestFile = SnapshotManifest["files"][number];

/**
 * The pinned database files and their manifest, valid until `signal` aborts. A read that is in progress at that moment rejects, because the
 * files may have changed.
 */
export class SharedSnapshot {
  readonly manifest: SnapshotManifest;
  readonly #files: ReadonlyMap<SnapshotFileName, DiskFile>;
  readonly #signal: AbortSignal;

  private constructor(
    manifest: SnapshotManifest,
    files: ReadonlyMap<SnapshotFileName, DiskFile>,
    signal: AbortSignal,
  ) {
    this.manifest = manifest;
    this.#files = files;
    this.#signal = signal;
  }

  /** Rejects with the reason of `signal`, with `snapshot-not-level`, or with the disk's error. */
  static async open(directory: Directory, pin: DatabasePin, watch: OpeningWatch): Promise<SharedSnapshot> {
    const { signal, onProgress } = watch;
    const { position, newest, configuration, terms, sums } = await pin.pin();
    onProgress();
    const isLevel = newest.index === position.index;
    if (signal.aborted || !isLevel) pin.unpin();
    signal.throwIfAborted();
    if (!isLevel) {
      // mark: store: a snapshot was asked for while one database was ahead of the other
      throw snapshotNotLevel(newest);
    }
    const files = new Map<SnapshotFileName, DiskFile>();
    signal.addEventListener("abort", () => pin.unpin(), { once: true });
    try {
      const described: ManifestFile[] = [];
      for (const name of SNAPSHOT_FILES) {
        const file = await directory.open(name);
        files.set(name, file);
        described.push(await describe(name, file, { ...watch, sums: sums[name] }));
      }
      signal.throwIfAborted();
      const snapshot = new SharedSnapshot(
        { position, configuration, terms, files: described },
        files,
        signal,
      );
      signal.addEventListener("abort", () => void closeAll(files.values()), { once: true });
      return snapshot;
    } catch (error) {
      await closeAll(files.values());
      throw error;
    }
  }

  /** Returns fewer than `length` bytes only at the end of the file. */
  async read(name: SnapshotFileName, offset: number, length: number): Promise<Uint8Array> {
    this.#signal.throwIfAborted();
    const file = this.#files.get(name);
    if (file === undefined) throw snapshotFailed("read", `there is no file ${name}`);
    let bytes: Uint8Array;
    try {
      bytes = await file.read(offset, length);
    } catch (error) {
      throw snapshotFailed("read", error);
    }
    this.#signal.throwIfAborted();
    return bytes;
  }
}

/** Hashes a file and verifies its page checksums. Reports corruption and rejects, so that a corrupt file is never sent. */
async function describe(
  name: SnapshotFileName,
  file: DiskFile,
  { sums, onDamage, ...watch }: OpeningWatch & { readonly sums: Uint32Array },
): Promise<ManifestFile> {
  const refuse = (page: number): never => {
    // mark: store: a snapshot was not given, because a page is not what was written
    const found = `${name}: checksum mismatch on page ${page}`;
    onDamage(found);
    throw snapshotFailed("opened", found);
  };
  const onPage = (page: number, sum: number): void => {
    const known = sums[page - 1] ?? 0;
    if (known !== 0 && known !== sum) refuse(page);
  };
  const bytes = await file.size();
  const sha256 = await hashFile(file, bytes, { ...watch, onPage });
  if (sha256 === null) throw snapshotGone(`${name} was truncated while being read`);
  const pages = bytes / PAGE_BYTES;
  if (pages < sums.length) refuse(Math.floor(pages) + 1);
  return { name, bytes, sha256 };
}

/** Ignores errors, because the files were only read. */
async function closeAll(files: Iterable<DiskFile>): Promise<void> {
  await Promise.allSettled([...files].map((file) => file.close()));
}

/** Hashing one chunk blocks the event loop for a few milliseconds on a small device. */
const CHUNK_PAGES = 32;
const CHUNK_BYTES = CHUNK_PAGES * PAGE_BYTES;

interface HashWatch {
  readonly signal?: AbortSignal;
  readonly onProgress?: () => void;
  /** Called with each page's number (from 1) and checksum. Throwing stops the hashing. */
  readonly onPage?: (page: number, sum: number) => void;
}

/**
 * Returns the hex SHA-256 of the first `bytes` bytes, or null if the file is shorter. Calls `onProgress` after each chunk, and rejects with
 * the reason of `signal` if it aborts.
 */
export async function hashFile(
  file: DiskFile,
  bytes: number,
  { signal, onProgress, onPage }: HashWatch = {},
): Promise<string | null> {
  const hash = createHash("sha256");
  for (let offset = 0; offset < bytes; offset += CHUNK_BYTES) {
    const length = Math.min(CHUNK_BYTES, bytes - offset);
    const chunk = await file.read(offset, length);
    signal?.throwIfAborted();
    if (chunk.byteLength < length) return null;
    hash.update(chunk);
    for (let at = 0; at < length; at += PAGE_BYTES)
      onPage?.((offset + at) / PAGE_BYTES + 1, sumOf(chunk.subarray(at, at + PAGE_BYTES)));
    onProgress?.();
  }
  return hash.digest("hex");
}
