import fs from "node:fs";
import { basename, dirname } from "node:path";
import { isMediumError, syncDirectoryNow } from "../../../platform/files/directory.ts";
import { PAGE_BYTES, SCRUB_SLICE_PAGES } from "../data/limits.ts";
import { sumsName } from "../data/snapshot.ts";
import { PageSums, pageSum } from "./page-sums.ts";
import { belongsToWal, readWal, type WalContent } from "./read-wal.ts";
import { withFile } from "./sync-files.ts";

export interface PageFinding {
  /** False if the finding is only informational. */
  readonly isDamage: boolean;
  readonly text: string;
}

/** The progress after one step of a scrub. */
export interface ScrubbedSlice {
  /** The next page to verify, or null at the end of the file. */
  readonly next: number | null;
  /** The current number of pages in the file. */
  readonly pages: number;
}

/**
 * Detects corruption of a database file by keeping a checksum of each page. In WAL mode the file changes only during a checkpoint, and the
 * WAL shows in advance which pages the checkpoint will write:
 * 1. `prepare` reads the WAL (which has its own checksums), verifies the pages that will be overwritten, and syncs the WAL. It then durably
 *    records the new checksums with a mark that identifies the end of the WAL.
 * 2. SQLite copies the pages, syncs the file and truncates the WAL.
 *
 * After a crash between these steps, the WAL still matches the mark, and SQLite reads those pages from the WAL until the next checkpoint.
 * If the WAL has lost frames, the file may mix old and new pages. No new checksums are recorded then, so some page fails verification.
 * A corrupt page keeps its old checksum even when it is overwritten, so the corruption stays detectable until `accept` is called.
 * If another program opens the file (see `wasOpenedByOthers`), the file is trusted and the checksums are rebuilt.
 */
export class PageGuard {
  /** True if another program had opened the file when this object was created. That program may have changed rows. */
  readonly wasOpenedByOthers: boolean;
  readonly #path: string;
  readonly #walPath: string;
  readonly #sums: PageSums;
  /** The corrupt pages that have been reported. */
  readonly #reported = new Set<number>();
  #hasReportedOthers = false;
  #findings: PageFinding[] = [];
  #hasLearned = false;

  /** The database must not be open yet. */
  constructor(path: string) {
    this.#path = path;
    this.#walPath = `${path}-wal`;
    this.#sums = new PageSums(sumsName(path));
    const { origin } = this.#sums;
    if (origin === "damaged") this.#report(true, "the page checksums cannot be read");
    else if (origin !== "read" && this.#filePages() > 1)
      this.#reportRebuild(`the checksum file is ${origin === "foreign" ? "incompatible" : origin}`);
    this.wasOpenedByOthers = this.#maybeForget();
    // Remove any WAL index that another program left. It matters only while that program has the database open.
    fs.rmSync(`${path}-shm`, { force: true });
    // The database is gone but its checksums remain, for example after an interrupted quarantine. They do not apply to the new file.
    if (this.hasChecksums && !fs.existsSync(path)) this.#sums.forget();
  }

  get hasChecksums(): boolean {
    return this.#sums.table.pageCount > 0;
  }

  /** Accepts the current contents of the file as correct. */
  accept(): void {
    // mark: store: corrupt pages are accepted as correct
    this.#sums.forget();
    this.#reported.clear();
  }

  /** Call this after the WAL is opened and before the first write. */
  enter(): void {
    syncDirectoryNow(dirname(this.#path));
    this.#sums.setOpen(true);
  }

  /** Call this after the last checkpoint and before the WAL is removed. */
  leave(): void {
    this.#maybeForget();
    this.#sums.setOpen(false);
  }

  /** True if a checkpoint was interrupted. It must be repeated before anything else. */
  get isCheckpointInterrupted(): boolean {
    const { mark } = this.#sums;
    return mark !== null && belongsToWal(this.#walPath, mark);
  }

  /** A copy of the checksums. Page 1 is at index 0, and a sum of 0 means "unknown". */
  get table(): Uint32Array<ArrayBuffer> {
    return this.#sums.table.sums.slice();
  }

  /** Returns the findings since the last call. Each page is reported only once. */
  takeFindings(): readonly PageFinding[] {
    const findings = this.#findings;
    this.#findings = [];
    return findings;
  }

  /** Call this before a checkpoint. `frames` is the number of frames in the WAL, all of which must be committed. */
  prepare(frames: number): void {
    // If another program opened the database, the WAL on disk may not be the one that the checkpoint copies.
    if (this.#maybeForget()) return;
    const { mark } = this.#sums;
    const wal = readWal(this.#walPath, frames, mark);
    const { end, pageCount } = wal;
    const readable = end?.frames ?? 0;
    if (readable < frames)
      this.#report(true, `the write-ahead log is corrupt after frame ${readable} of ${frames}`);
    if (end === null) return;
    // Syncing a new handle also flushes what SQLite wrote through its own handle. Use "r+", because Windows syncs only writable handles.
    withFile(this.#walPath, "r+", fs.fdatasyncSync);
    this.#sums.record({ mark: end, pageCount, sums: this.#newSums(wal) });
  }

  /** Call this after a checkpoint. */
  finish(): void {
    this.#sums.maybeCompact();
  }

  /**
   * Verifies a few milliseconds' worth of pages, starting at `page`, and records the checksums of pages that have none yet.
   * Pages in the kernel's cache are not read from the disk.
   */
  scrub(page: number): ScrubbedSlice {
    const last = Math.max(this.#sums.table.pageCount, this.#filePages());
    const next = Math.min(page + SCRUB_SLICE_PAGES, last + 1);
    const pages = Array.from({ length: Math.max(0, next - page) }, (_, nth) => page + nth);
    this.#readPages(pages, (number, bytes) => {
      if (this.#sums.table.at(number) !== 0 || bytes === null) this.#compare(number, bytes && pageSum(bytes));
      else {
        this.#sums.table.set(number, pageSum(bytes));
        this.#hasLearned = true;
      }
    });
    if (next <= last) return { next, pages: last };
    if (this.#hasLearned) this.#sums.save();
    this.#hasLearned = false;
    return { next: null, pages: last };
  }

  /** Returns the checksums of the pages that the checkpoint writes. Omits corrupt pages, because their new contents may be corrupt too. */
  #newSums({ sums, atMark }: WalContent): ReadonlyMap<number, number> {
    const isRetry = this.isCheckpointInterrupted;
    if (isRetry && atMark === null) {
      this.#report(true, "the write-ahead log lost data during a checkpoint");
      return new Map();
    }
    const kept = new Map(sums);
    const verify = (page: number, sum: number | null): void => {
      if (!this.#compare(page, sum)) kept.delete(page);
    };
    const known = [...sums.keys()].filter((page) => this.#sums.table.at(page) !== 0);
    // mark: store: an interrupted checkpoint is repeated
    // After an interrupted checkpoint, a page in the file may be old, new or torn. Verify its copy in the WAL, which is what SQLite read.
    const moved = isRetry ? (atMark ?? new Map()) : new Map<number, number>();
    for (const page of known) if (moved.has(page)) verify(page, moved.get(page) ?? null);
    this.#readPages(
      known.filter((page) => !moved.has(page)),
      (page, bytes) => verify(page, bytes && pageSum(bytes)),
    );
    return kept;
  }

  /** Returns false, and reports a finding, if `sum` shows that the page is corrupt. */
  #compare(page: number, sum: number | null): boolean {
    if (sum === this.#sums.table.at(page) || this.#maybeForget()) return true;
    // mark: store: a page fails its checksum
    if (!this.#reported.has(page))
      this.#report(true, `checksum mismatch on page ${page} of ${this.#sums.table.pageCount}`);
    this.#reported.add(page);
    return false;
  }

  /** If another program has opened the file, discards the checksums and returns true. The file is then assumed to be correct. */
  #maybeForget(): boolean {
    if (!wasOpenedByOthers(this.#path, this.#sums.isOpen)) return false;
    if (!this.hasChecksums) return true;
    // mark: store: another program opened a database
    this.#sums.forget();
    if (!this.#hasReportedOthers) this.#reportRebuild("another program opened the database");
    this.#hasReportedOthers = true;
    return true;
  }

  #reportRebuild(text: string): void {
    // mark: store: the page checksums are rebuilt
    this.#report(false, `${text}, so the page checksums are being rebuilt`);
  }

  #report(isDamage: boolean, text: string): void {
    this.#findings.push({ isDamage, text: `${basename(this.#path)}: ${text}` });
  }

  #filePages(): number {
    const bytes = fs.statSync(this.#path, { throwIfNoEntry: false })?.size ?? 0;
    return Math.floor(bytes / PAGE_BYTES);
  }

  /** Calls `visit` with the contents of each page, or with null if the page is missing or unreadable. */
  #readPages(pages: readonly number[], visit: (page: number, bytes: Uint8Array | null) => void): void {
    const bytes = Buffer.allocUnsafe(PAGE_BYTES);
    withFile(this.#path, "r", (file) => {
      for (const page of pages.toSorted((a, b) => a - b))
        visit(page, readPage(file, page, bytes) ? bytes : null);
    });
  }
}

function readPage(file: number, page: number, bytes: Buffer): boolean {
  try {
    return fs.readSync(file, bytes, 0, PAGE_BYTES, (page - 1) * PAGE_BYTES) === PAGE_BYTES;
  } catch (error) {
    if (!isMediumError(error)) throw error;
    return false;
  }
}

/**
 * True if another program has opened the database, and so may have changed it without updating the checksums. Unlike disk corruption, such
 * a program leaves one of two traces. The first is a missing WAL, since an agent keeps that file until a clean close. The second is a WAL
 * index on disk, since an agent keeps the index in memory.
 * The WAL's salts and SQLite's change counter cannot serve as evidence, because a checkpoint leaves neither in the database file. `isOpen`
 * is true if an agent has the file open or crashed while it was open.
 */
function wasOpenedByOthers(path: string, isOpen: boolean): boolean {
  return fs.existsSync(`${path}-shm`) || (isOpen && !fs.existsSync(`${path}-wal`));
}
