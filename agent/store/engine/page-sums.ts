import fs from "node:fs";
import { dirname } from "node:path";
import { isMediumError, syncDirectoryNow, systemErrorCode } from "../../platform/files/directory.ts";
import { invariant } from "../../platform/invariant.ts";
import {
  type DecodedSums,
  decodeSums,
  encodeChanges,
  encodeIsOpen,
  encodeSums,
  IS_OPEN_AT,
  type SumsRecord,
  SumTable,
  type WalMark,
} from "./page-sums-codec.ts";

/** The file is compacted once the appended changes exceed both this size and the size of the table. */
const APPENDED_BYTES_MIN = 64 * 1024;

/** The result of reading the checksum file. "missing" and "foreign" can also result from a change of version. */
type SumsOrigin = "read" | "missing" | "foreign" | "damaged";

/** The page checksums of a database, kept in memory (0.1% of its size) and in an append-only file next to it. */
export class PageSums {
  readonly origin: SumsOrigin;
  readonly #path: string;
  #table = new SumTable();
  #mark: WalMark | null = null;
  #isOpen = false;
  /** The offset of the next record, or 0 if there is no file to append to. */
  #end = 0;
  #tableEnd = 0;

  private constructor(path: string, origin: SumsOrigin) {
    this.#path = path;
    this.origin = origin;
  }

  /** Starts with no checksums if the file is missing or unusable. `origin` gives the reason. */
  static open(path: string): PageSums {
    const decoded = readSums(path);
    if (decoded.kind !== "sums") return new PageSums(path, decoded.kind);
    const sums = new PageSums(path, "read");
    sums.#table = decoded.table;
    sums.#mark = decoded.mark;
    sums.#isOpen = decoded.isOpen;
    sums.#end = decoded.end;
    sums.#tableEnd = decoded.tableEnd;
    return sums;
  }

  /** See `SumsRecord`. */
  get mark(): WalMark | null {
    return this.#mark;
  }

  /** See `DecodedSums`. */
  get isOpen(): boolean {
    return this.#isOpen;
  }

  get pageCount(): number {
    return this.#table.pageCount;
  }

  /** Returns 0 if the checksum is unknown. */
  at(page: number): number {
    return this.#table.at(page);
  }

  /** Returns a copy of the checksums. Page 1 is at index 0, and a sum of 0 means "unknown". */
  toTable(): Uint32Array<ArrayBuffer> {
    return this.#table.sums.slice();
  }

  /** Sets a checksum in memory only. `save` persists it. */
  learn(page: number, sum: number): void {
    if (page > this.#table.pageCount) this.#table.resize(page);
    this.#table.set(page, sum);
  }

  /** Durably sets the open flag. */
  setOpen(isOpen: boolean): void {
    this.#isOpen = isOpen;
    if (this.#end === 0) this.save();
    else this.#write((file) => writeWhole(file, encodeIsOpen(isOpen), IS_OPEN_AT));
  }

  /** Durably discards all checksums. */
  forget(): void {
    this.#table = new SumTable();
    this.#mark = null;
    this.save();
  }

  /** Durably and atomically appends a record. */
  record(record: SumsRecord): void {
    this.#take(record);
    if (this.#end === 0) {
      this.save();
      return;
    }
    const bytes = encodeChanges(record);
    this.#write((file) => {
      // A crash may have left a partial record that is longer than the new one.
      fs.ftruncateSync(file, this.#end);
      writeWhole(file, bytes, this.#end);
    });
    this.#end += bytes.length;
  }

  /** Keeps the file at about twice the size that it needs. */
  maybeCompact(): void {
    const appended = this.#end - this.#tableEnd;
    if (appended > Math.max(APPENDED_BYTES_MIN, this.#tableEnd)) this.save();
  }

  /** Durably and atomically rewrites the whole file. */
  save(): void {
    const temporary = `${this.#path}.new`;
    const file = fs.openSync(temporary, "w", 0o600);
    let end = 0;
    try {
      for (const piece of encodeSums(this.#table.sums, { isOpen: this.#isOpen, mark: this.#mark })) {
        writeWhole(file, piece, end);
        end += piece.byteLength;
      }
      fs.fdatasyncSync(file);
    } finally {
      fs.closeSync(file);
    }
    fs.renameSync(temporary, this.#path);
    syncDirectoryNow(dirname(this.#path));
    this.#end = end;
    this.#tableEnd = end;
  }

  /** Calls `write` on the existing file, and then syncs the file. */
  #write(write: (file: number) => void): void {
    const file = fs.openSync(this.#path, "r+");
    try {
      write(file);
      fs.fdatasyncSync(file);
    } finally {
      fs.closeSync(file);
    }
  }

  #take({ mark, pageCount, sums }: SumsRecord): void {
    this.#mark = mark;
    this.#table.resize(pageCount);
    for (const [page, sum] of sums) this.#table.set(page, sum);
  }
}

/** An unreadable file counts as damaged. */
function readSums(path: string): DecodedSums | { readonly kind: "missing" } {
  try {
    const file = fs.openSync(path, "r");
    try {
      const { size: bytes } = fs.fstatSync(file);
      return decodeSums({ bytes, read: (into, offset) => readWhole(file, into, offset) });
    } finally {
      fs.closeSync(file);
    }
  } catch (error) {
    if (systemErrorCode(error) === "ENOENT") return { kind: "missing" };
    if (isMediumError(error)) return { kind: "damaged" };
    throw error;
  }
}

function readWhole(file: number, into: Uint8Array, offset: number): void {
  for (let at = 0; at < into.length; ) {
    const read = fs.readSync(file, into, at, into.length - at, offset + at);
    invariant(read > 0, "the sums of a database became shorter while they were read");
    at += read;
  }
}

function writeWhole(file: number, bytes: Uint8Array, offset: number): void {
  for (let at = 0; at < bytes.length; ) at += fs.writeSync(file, bytes, at, bytes.length - at, offset + at);
}
