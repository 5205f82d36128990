import { createHash } from "node:crypto";
import type { Clock } from "../../../platform/clock.ts";
import type { Directory, DiskFile } from "../../../platform/files/directory.ts";
import { PAGE_BYTES, SNAPSHOT_REFUSAL_MS } from "../data/limits.ts";
import {
  type PinnedState,
  SNAPSHOT_FILES,
  type SnapshotFileName,
  type SnapshotManifest,
  type StoreSnapshot,
  snapshotFailed,
  snapshotGone,
  snapshotNotReady,
} from "../data/snapshot.ts";
import { pageSum } from "../engine/page-sums.ts";

interface SnapshotSourceOptions {
  readonly directory: Directory;
  readonly clock: Clock;
  /** Checkpoints the database files and then keeps them unchanged. New writes stay in the WALs until `unpin`. */
  readonly pin: () => Promise<PinnedState>;
  readonly unpin: () => void;
  /** Called if a database file is corrupt. */
  readonly reportDamage: (found: string) => void;
}

type ManifestFile = SnapshotManifest["files"][number];

interface PinnedFiles {
  readonly manifest: SnapshotManifest;
  readonly files: ReadonlyMap<SnapshotFileName, DiskFile>;
}

interface Sharing {
  readonly snapshot: Promise<PinnedFiles>;
  /** Aborting this ends the snapshot, whether it is still opening or already open. */
  readonly ending: AbortController;
  /** The progress callbacks of the callers that are waiting for the snapshot to open. */
  readonly listeners: Set<() => void>;
  readers: number;
}

/**
 * Serves snapshots to other nodes. Concurrent readers share one snapshot, because there is only one pair of database files. The first
 * reader pins the files and the last one releases them. A later reader may thus get an outdated snapshot, and must check its position.
 */
export class SnapshotSource {
  readonly #options: SnapshotSourceOptions;
  #sharing: Sharing | undefined;
  #pins = 0;
  /** Corruption found while opening an earlier snapshot. New requests are refused until `untilMs`, without reading the files again. */
  #refusal: { readonly found: string; readonly untilMs: number } | undefined;

  constructor(options: SnapshotSourceOptions) {
    this.#options = options;
  }

  /**
   * Rejects with `snapshot-gone` if the snapshot ends while it is opening, and with `snapshot-failed` if the files are unreadable or
   * corrupt. Calls `onProgress` while the files are read.
   */
  async open(onProgress: () => void): Promise<StoreSnapshot> {
    this.#requireIntact();
    this.#sharing ??= this.#share();
    const sharing = this.#sharing;
    sharing.readers += 1;
    sharing.listeners.add(onProgress);
    try {
      return createReader(await sharing.snapshot, sharing.ending.signal, () => this.#leave(sharing));
    } catch (error) {
      this.#end(sharing, "the files could not be opened");
      throw snapshotFailed("opened", error);
    } finally {
      sharing.listeners.delete(onProgress);
    }
  }

  /** Ends the snapshot for all readers immediately. Also forgets any known corruption, so the next `open` verifies the files again. */
  end(reason: string): void {
    this.#refusal = undefined;
    if (this.#sharing !== undefined) this.#end(this.#sharing, reason);
  }

  #leave(sharing: Sharing): void {
    sharing.readers -= 1;
    if (sharing.readers === 0) this.#end(sharing, "closed by the last reader");
  }

  #end(sharing: Sharing, reason: string): void {
    if (this.#sharing === sharing) this.#sharing = undefined;
    sharing.ending.abort(snapshotGone(reason));
  }

  #share(): Sharing {
    const ending = new AbortController();
    const listeners = new Set<() => void>();
    const onProgress = (): void => {
      for (const listener of listeners) listener();
    };
    return { snapshot: this.#openFiles(ending.signal, onProgress), ending, listeners, readers: 0 };
  }

  /** Opens the files, and keeps them pinned until `signal` aborts. Rejects with the abort reason, `snapshot-not-ready` or a disk error. */
  async #openFiles(signal: AbortSignal, onProgress: () => void): Promise<PinnedFiles> {
    this.#pins += 1;
    const { position, newest, configuration, terms, sums } = await this.#options.pin();
    onProgress();
    if (signal.aborted) this.#unpin();
    signal.throwIfAborted();
    signal.addEventListener("abort", () => this.#unpin(), { once: true });
    // mark: store: a snapshot was requested while one database was ahead of the other
    if (newest.index !== position.index) throw snapshotNotReady(newest);
    const files = new Map<SnapshotFileName, DiskFile>();
    try {
      const described: ManifestFile[] = [];
      for (const name of SNAPSHOT_FILES) {
        const file = await this.#options.directory.open(name);
        files.set(name, file);
        described.push(await this.#describe(name, file, sums[name], { signal, onProgress }));
      }
      signal.throwIfAborted();
      signal.addEventListener("abort", () => void closeAll(files.values()), { once: true });
      return { manifest: { position, configuration, terms, files: described }, files };
    } catch (error) {
      await closeAll(files.values());
      throw error;
    }
  }

  #unpin(): void {
    this.#pins -= 1;
    // Pins are counted, because a snapshot that was cancelled while opening may unpin after the next snapshot has pinned the files.
    if (this.#pins === 0) this.#options.unpin();
  }

  /** Hashes a file and verifies its page checksums. If a page is corrupt, reports the damage and rejects, so the file is never sent. */
  async #describe(
    name: SnapshotFileName,
    file: DiskFile,
    sums: Uint32Array,
    watch: HashWatch,
  ): Promise<ManifestFile> {
    const onPage = (page: number, sum: number): void => {
      const known = sums[page - 1] ?? 0;
      if (known !== 0 && known !== sum) this.#refuse(name, page);
    };
    const bytes = await file.size();
    const sha256 = await hashFile(file, bytes, { ...watch, onPage });
    if (sha256 === null) throw snapshotGone(`${name} was truncated while being read`);
    const pages = bytes / PAGE_BYTES;
    if (pages < sums.length) this.#refuse(name, Math.floor(pages) + 1);
    return { name, bytes, sha256 };
  }

  #refuse(name: SnapshotFileName, page: number): never {
    const { clock, reportDamage } = this.#options;
    // mark: store: a snapshot was refused because a page is corrupt
    const found = `${name}: checksum mismatch on page ${page}`;
    this.#refusal = { found, untilMs: clock.nowMs() + SNAPSHOT_REFUSAL_MS };
    reportDamage(found);
    throw snapshotFailed("opened", found);
  }

  #requireIntact(): void {
    if (this.#refusal === undefined) return;
    const { found, untilMs } = this.#refusal;
    // mark: store: a snapshot was refused for damage that is known
    if (this.#options.clock.nowMs() < untilMs) throw snapshotFailed("opened", found);
    this.#refusal = undefined;
  }
}

function createReader(
  { manifest, files }: PinnedFiles,
  signal: AbortSignal,
  leave: () => void,
): StoreSnapshot {
  let isOpen = true;
  return {
    ...manifest,
    async read(name, offset, length) {
      if (!isOpen) throw snapshotGone("closed by the reader");
      signal.throwIfAborted();
      const file = files.get(name);
      if (file === undefined) throw snapshotFailed("read", `there is no file ${name}`);
      const bytes = await file.read(offset, length).catch((error: unknown) => {
        throw snapshotFailed("read", error);
      });
      // If the snapshot ended during the read, the file may have changed.
      signal.throwIfAborted();
      return bytes;
    },
    async close() {
      if (!isOpen) return;
      isOpen = false;
      leave();
    },
    [Symbol.asyncDispose]() {
      return this.close();
    },
  };
}

/** Ignores errors, because the files were only read. */
async function closeAll(files: Iterable<DiskFile>): Promise<void> {
  await Promise.allSettled([...files].map((file) => file.close()));
}

/** Files are hashed in chunks of this many pages. One chunk blocks the event loop for a few milliseconds on a small device. */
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
  { signal, onProgress, onPage }: HashWatch,
): Promise<string | null> {
  const hash = createHash("sha256");
  for (let offset = 0; offset < bytes; offset += CHUNK_BYTES) {
    const length = Math.min(CHUNK_BYTES, bytes - offset);
    const chunk = await file.read(offset, length);
    signal?.throwIfAborted();
    if (chunk.byteLength < length) return null;
    hash.update(chunk);
    for (let at = 0; at < length; at += PAGE_BYTES)
      onPage?.((offset + at) / PAGE_BYTES + 1, pageSum(chunk.subarray(at, at + PAGE_BYTES)));
    onProgress?.();
  }
  return hash.digest("hex");
}
