import fs from "node:fs";
import { dirname } from "node:path";
import { systemErrorCode } from "../../../platform/files/directory.ts";
import { PAGE_BYTES, PRESERVED_PAGES_MAX } from "../data/limits.ts";
import { sharedCells } from "../data/shared-cells.ts";
import { endSnapshot, hasEnded, type SnapshotHandle } from "../data/snapshot-handle.ts";
import { pageOffsetInWal, readWalPages } from "./read-wal.ts";
import { withFile, writeWhole } from "./sync-files.ts";

/**
 * The pages of a database as of one commit, which any thread can read while writes and checkpoints continue. SQLite's own snapshots are of no
 * use, because this build has no shared memory for a second connection, and because they would hold back the checkpoints that backups need.
 * Instead, a checkpoint first copies the pages that it would destroy (copy-on-write).
 */
export interface PageSnapshot extends SnapshotHandle {
  readonly databasePath: string;
  /** Where each page is, in shared memory: `IN_DATABASE`, `PRESERVED`, or the number of a WAL frame. Page 1 is at index 0. */
  readonly places: Int32Array;
}

const IN_DATABASE = 0;
const PRESERVED = -1;

/** Reads the pages of a snapshot, on any thread. */
export class SnapshotReader {
  readonly #snapshot: PageSnapshot;
  readonly #files = new Map<string, number>();
  readonly #page = Buffer.allocUnsafe(PAGE_BYTES);

  constructor(snapshot: PageSnapshot) {
    this.#snapshot = snapshot;
  }

  /** The result is valid until the next call. As in SQLite, a page that was never written has zeros. */
  read(page: number): Buffer {
    const { places } = this.#snapshot;
    if (hasEnded(this.#snapshot)) throw new Error("the snapshot has ended");
    for (;;) {
      const place = Atomics.load(places, page - 1);
      const [path, offset] = this.#locate(page, place);
      const file = this.#files.getOrInsertComputed(path, () => fs.openSync(path, "r"));
      const length = fs.readSync(file, this.#page, 0, PAGE_BYTES, offset);
      // A page gets its new place before the old one is overwritten, so an unchanged place proves that the read was in time.
      if (Atomics.load(places, page - 1) === place) return this.#page.fill(0, length);
    }
  }

  [Symbol.dispose](): void {
    for (const file of this.#files.values()) fs.closeSync(file);
  }

  #locate(page: number, place: number): readonly [path: string, offset: number] {
    const { databasePath, preservedPath } = this.#snapshot;
    if (place === IN_DATABASE) return [databasePath, pageOffset(page)];
    if (place === PRESERVED) return [preservedPath, pageOffset(page)];
    return [`${databasePath}-wal`, pageOffsetInWal(place)];
  }
}

function pageOffset(page: number): number {
  return (page - 1) * PAGE_BYTES;
}

/** A database as of its last commit. */
interface Committed {
  readonly pageCount: number;
  readonly walFrames: number;
}

/** Takes the snapshots of one database, and keeps them valid. It runs on the thread that writes the database. */
export class PageSnapshots {
  readonly #databasePath: string;
  #snapshots: readonly PageSnapshot[];
  /** The page in each frame of the WAL, as far as that has been read. */
  #walPages: number[] = [];

  /** `inherited` are the snapshots that an earlier thread has taken. */
  constructor(databasePath: string, inherited: readonly PageSnapshot[]) {
    this.#databasePath = databasePath;
    this.#snapshots = inherited;
  }

  find(id: number): PageSnapshot | undefined {
    return this.#snapshots.find((snapshot) => snapshot.id === id);
  }

  take(handle: SnapshotHandle, { pageCount, walFrames }: Committed): PageSnapshot {
    const places = sharedCells(pageCount);
    for (const [nth, page] of this.#readWal(walFrames).entries())
      if (page <= pageCount) places[page - 1] = nth + 1;
    const snapshot = { ...handle, databasePath: this.#databasePath, places };
    this.#snapshots = [...this.#openSnapshots(), snapshot];
    return snapshot;
  }

  /** Call this before a checkpoint. It ends a snapshot instead if the copies would not fit into `roomBytes`, or cannot be written. */
  preserve({ pageCount, walFrames }: Committed, roomBytes: number): void {
    this.#snapshots = this.#openSnapshots();
    const overwritten = new Set(this.#snapshots.length > 0 ? this.#readWal(walFrames) : []);
    const isDestroyed = (page: number): boolean => overwritten.has(page) || page > pageCount;
    const pagesMax = Math.min(PRESERVED_PAGES_MAX, roomBytes / PAGE_BYTES / this.#snapshots.length);
    for (const snapshot of this.#snapshots) {
      try {
        preservePages(snapshot, isDestroyed, pagesMax);
      } catch (error) {
        if (systemErrorCode(error) === undefined && !hasEnded(snapshot)) throw error;
        endSnapshot(snapshot);
      }
      // The main thread may have ended the snapshot, and removed its file, just before this thread created it.
      if (hasEnded(snapshot)) fs.rmSync(snapshot.preservedPath, { force: true });
    }
    this.#walPages = [];
  }

  #openSnapshots(): readonly PageSnapshot[] {
    return this.#snapshots.filter((snapshot) => !hasEnded(snapshot));
  }

  #readWal(frames: number): readonly number[] {
    const more = readWalPages(`${this.#databasePath}-wal`, this.#walPages.length, frames);
    this.#walPages = this.#walPages.concat(more);
    return this.#walPages;
  }
}

function preservePages(
  snapshot: PageSnapshot,
  isDestroyed: (page: number) => boolean,
  pagesMax: number,
): void {
  const { places, preservedPath } = snapshot;
  const pages: number[] = [];
  let preservedBefore = 0;
  for (let page = 1; page <= places.length; page++) {
    if (places[page - 1] === PRESERVED) preservedBefore += 1;
    else if (isDestroyed(page)) pages.push(page);
  }
  if (pages.length === 0) return;
  if (preservedBefore + pages.length > pagesMax) {
    // mark: store: a report's snapshot has outgrown its room
    endSnapshot(snapshot);
    return;
  }
  fs.mkdirSync(dirname(preservedPath), { recursive: true, mode: 0o700 });
  using reader = new SnapshotReader(snapshot);
  withFile(preservedPath, preservedBefore === 0 ? "w" : "r+", (file) => {
    for (const page of pages) {
      writeWhole(file, reader.read(page), pageOffset(page));
      Atomics.store(places, page - 1, PRESERVED);
    }
  });
}
