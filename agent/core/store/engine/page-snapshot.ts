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
  /**
   * Where each page is, in shared memory, with page 1 at index 0: `IN_DATABASE`, the number of a WAL frame, or the negated number of a slot
   * in the file of preserved pages. Frames and slots count from 1.
   */
  readonly places: Int32Array;
}

const IN_DATABASE = 0;

/** Reads the pages of snapshots, on any thread. */
export class SnapshotReader {
  readonly #files = new Map<string, number>();
  readonly #page = Buffer.allocUnsafe(PAGE_BYTES);

  /** The result is valid until the next call. As in SQLite, a page that was never written has zeros. */
  read(snapshot: PageSnapshot, page: number): Buffer {
    const { places } = snapshot;
    for (;;) {
      const place = Atomics.load(places, page - 1);
      const [path, offset] = locate(snapshot, page, place);
      const file = this.#files.getOrInsertComputed(path, () => fs.openSync(path, "r"));
      const length = fs.readSync(file, this.#page, 0, PAGE_BYTES, offset);
      // A page gets its new place before the old one is overwritten, so an unchanged place proves that the read was in time.
      if (Atomics.load(places, page - 1) === place) return this.#page.fill(0, length);
    }
  }

  [Symbol.dispose](): void {
    for (const file of this.#files.values()) fs.closeSync(file);
  }
}

function locate(
  { databasePath, preservedPath }: PageSnapshot,
  page: number,
  place: number,
): readonly [path: string, offset: number] {
  if (place === IN_DATABASE) return [databasePath, pageOffset(page)];
  if (place < 0) return [preservedPath, pageOffset(-place)];
  return [`${databasePath}-wal`, pageOffsetInWal(place)];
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

  /** Call this before a checkpoint. It ends snapshots instead if the copies would not fit into `roomBytes`, or cannot be written. */
  preserve({ pageCount, walFrames }: Committed, roomBytes: number): void {
    const [oldest] = this.#openSnapshots();
    if (oldest !== undefined) {
      const overwritten = new Set(this.#readWal(walFrames));
      const isDestroyed = (page: number): boolean => overwritten.has(page) || page > pageCount;
      const pagesMax = Math.min(PRESERVED_PAGES_MAX, roomBytes / PAGE_BYTES);
      try {
        preservePages(oldest.preservedPath, planCopies(this.#openSnapshots(), isDestroyed, pagesMax));
      } catch (error) {
        if (systemErrorCode(error) === undefined) throw error;
        this.#snapshots.forEach(endSnapshot);
      }
      // The main thread may have ended the last snapshot, and removed the file, just before this thread created it.
      if (this.#snapshots.every(hasEnded)) fs.rmSync(oldest.preservedPath, { force: true });
    }
    this.#snapshots = this.#openSnapshots();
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

/** One version of a page, and the snapshots that have it. */
interface Copy {
  readonly page: number;
  readonly owners: [PageSnapshot, ...PageSnapshot[]];
}

interface CopyPlan {
  readonly copies: readonly Copy[];
  readonly usedSlots: ReadonlySet<number>;
}

/** Snapshots share their copies, so that many cost little more than one. Ends the oldest snapshots until all copies fit into `pagesMax`. */
function planCopies(
  snapshots: readonly PageSnapshot[],
  isDestroyed: (page: number) => boolean,
  pagesMax: number,
): CopyPlan {
  const usedSlots = new Set<number>();
  /** By the WAL frame, or else by the negated page. */
  const copies = new Map<number, Copy>();
  for (const snapshot of snapshots.toReversed()) {
    const slots: number[] = [];
    const pages: number[] = [];
    snapshot.places.forEach((place, nth) => {
      if (place < 0) slots.push(-place);
      else if (isDestroyed(nth + 1)) pages.push(nth + 1);
    });
    const keyOf = (page: number): number => snapshot.places[page - 1] || -page;
    const added =
      slots.filter((slot) => !usedSlots.has(slot)).length +
      pages.filter((page) => !copies.has(keyOf(page))).length;
    if (usedSlots.size + copies.size + added > pagesMax) {
      // mark: store: a report's snapshot has outgrown its room
      endSnapshot(snapshot);
      continue;
    }
    for (const slot of slots) usedSlots.add(slot);
    for (const page of pages) {
      const shared = copies.get(keyOf(page));
      if (shared === undefined) copies.set(keyOf(page), { page, owners: [snapshot] });
      else shared.owners.push(snapshot);
    }
  }
  return { copies: [...copies.values()], usedSlots };
}

function preservePages(path: string, { copies, usedSlots }: CopyPlan): void {
  if (copies.length === 0) return;
  fs.mkdirSync(dirname(path), { recursive: true, mode: 0o700 });
  using reader = new SnapshotReader();
  withFile(path, usedSlots.size === 0 ? "w" : "r+", (file) => {
    let slot = 0;
    for (const { page, owners } of copies) {
      do slot += 1;
      while (usedSlots.has(slot));
      writeWhole(file, reader.read(owners[0], page), pageOffset(slot));
      for (const { places } of owners) Atomics.store(places, page - 1, -slot);
    }
  });
}
