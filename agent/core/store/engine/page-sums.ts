import fs from "node:fs";
import { dirname } from "node:path";
import { crc32 } from "node:zlib";
import { isMediumError, syncDirectoryNow, systemErrorCode } from "../../../platform/files/directory.ts";
import { readWhole, withFile, writeWhole } from "./sync-files.ts";

/**
 * The format of the checksum file that `PageSums` keeps next to a database. Sizes are in bytes.
 *
 *     header   magic (8), format (4), CRC of both (4), open flag (1)
 *     table    state (28), checksum of each page (4, or 0 if unknown), CRC of the table (4)
 *     changes  count (4), state (28), page (4) and checksum (4) of each change, CRC of the record (4)
 *     changes  ...
 *     state    page count (4), then the mark: frames (4), restart (4), salts (8), checksum (8), or all zeros
 *
 * The open flag is overwritten in place, because a one-byte write cannot be torn and works on a full disk.
 * Integers are little-endian, like all supported processors, so the table is copied to and from memory directly. Pages are numbered from 1,
 * as in SQLite. Later changes override earlier ones. The table is written atomically, so a crash can truncate only the last changes.
 */

/** Identifies the contents of a write-ahead log (WAL) from its start up to one frame, using that frame's cumulative checksum. */
export interface WalMark {
  /** How often the WAL has restarted. The salts alone cannot identify a WAL, because SQLite reuses them after a torn header write. */
  readonly restart: number;
  readonly salts: bigint;
  /** The number of frames that the mark covers. At least 1. */
  readonly frames: number;
  readonly checksum: bigint;
}

interface SumsState {
  /** The WAL position up to which the running or most recent checkpoint copies pages. Null before the first checkpoint. */
  readonly mark: WalMark | null;
  /** The number of pages in the database after that checkpoint. */
  readonly pageCount: number;
}

export interface SumsRecord extends SumsState {
  /** The checksums after the checkpoint, by page number. */
  readonly sums: ReadonlyMap<number, number>;
}

const MAGIC = "trivetps";
const FORMAT = 3;
const IS_OPEN_AT = 16;
const HEADER_BYTES = IS_OPEN_AT + 1;
/** The values of the open flag. They differ in every bit, so that a bit flip cannot turn one into the other. */
const CLOSED = 0x00;
const OPEN = 0xff;
const STATE_BYTES = 28;
const CRC_BYTES = 4;
const SUM_BYTES = 4;
const CHANGES_BYTES = 4 + STATE_BYTES;
const CHANGE_BYTES = 8;
/** The number of checksums that are read or written at a time. */
const CHUNK_SUMS = 64 * 1024;
/** The file is compacted once the appended changes exceed both this size and the size of the table. */
const APPENDED_BYTES_MIN = 64 * 1024;

/** Returns a page's checksum, which is never 0 ("unknown"). It detects every single-bit error, and all but one in 2^32 other changes. */
export function pageSum(page: Uint8Array): number {
  return crc32(page) || 1;
}

/** The result of reading the checksum file. "foreign" means that its magic string or format number is not the expected one. */
type SumsOrigin = "read" | "missing" | "foreign" | "damaged";

/** The page checksums of a database. They are kept in memory (0.1% of the database's size) and in an append-only file next to it. */
export class PageSums {
  readonly origin: SumsOrigin;
  /** Changes to this table stay in memory until `save`. */
  table = new SumTable();
  readonly #path: string;
  #mark: WalMark | null = null;
  #isOpen = false;
  /** The offset of the next record, or 0 if there is no file to append to. */
  #end = 0;
  #tableEnd = 0;

  /** Starts with no checksums if the file is missing or unusable. `origin` gives the reason. */
  constructor(path: string) {
    this.#path = path;
    try {
      this.origin = withFile(path, "r", (file) => this.#read(file));
    } catch (error) {
      if (systemErrorCode(error) !== "ENOENT" && !isMediumError(error)) throw error;
      this.origin = isMediumError(error) ? "damaged" : "missing";
    }
  }

  /** The WAL position up to which the running or most recent checkpoint copies pages. Null before the first checkpoint. */
  get mark(): WalMark | null {
    return this.#mark;
  }

  /** True if an agent has the database open or crashed with it open. A WAL must then exist, though it may be empty. */
  get isOpen(): boolean {
    return this.#isOpen;
  }

  /** Durably sets the open flag. */
  setOpen(isOpen: boolean): void {
    this.#isOpen = isOpen;
    if (this.#end === 0) this.save();
    else
      writeAndSync(this.#path, "r+", (file) =>
        writeWhole(file, Buffer.of(isOpen ? OPEN : CLOSED), IS_OPEN_AT),
      );
  }

  /** Durably discards all checksums. */
  forget(): void {
    this.table = new SumTable();
    this.#mark = null;
    this.save();
  }

  /** Durably and atomically appends a record. */
  record(record: SumsRecord): void {
    this.#mark = record.mark;
    this.table.apply(record);
    if (this.#end === 0) {
      this.save();
      return;
    }
    this.#end = writeAndSync(this.#path, "r+", (file) => {
      // A crash may have left a partial record that is longer than the new one.
      fs.ftruncateSync(file, this.#end);
      return writeWhole(file, encodeChanges(record), this.#end);
    });
  }

  /** Rewrites the file once the appended changes outgrow the table, so that it stays below about twice its minimum size. */
  maybeCompact(): void {
    const appended = this.#end - this.#tableEnd;
    if (appended > Math.max(APPENDED_BYTES_MIN, this.#tableEnd)) this.save();
  }

  /** Durably and atomically rewrites the whole file. */
  save(): void {
    const temporary = `${this.#path}.new`;
    const chunks = [...encodeSums(this.table.sums, this.#isOpen, this.#mark)];
    const end = writeAndSync(temporary, "w", (file) =>
      chunks.reduce((at, chunk) => writeWhole(file, chunk, at), 0),
    );
    fs.renameSync(temporary, this.#path);
    syncDirectoryNow(dirname(this.#path));
    this.#end = end;
    this.#tableEnd = end;
  }

  /** Loads the checksum file into this object. For any result other than "read", the object is left unchanged. */
  #read(file: number): SumsOrigin {
    const { size } = fs.fstatSync(file);
    if (size < HEADER_BYTES) return "damaged";
    const header = readWhole(file, Buffer.alloc(HEADER_BYTES), 0);
    if (crc32(header.subarray(0, 12)) !== header.readUInt32LE(12)) return "damaged";
    if (header.toString("latin1", 0, 8) !== MAGIC || header.readUInt32LE(8) !== FORMAT) return "foreign";
    const isOpen = header[IS_OPEN_AT] === OPEN;
    const first = isOpen || header[IS_OPEN_AT] === CLOSED ? readTable(file, size) : null;
    if (first === null) return "damaged";
    let { mark, end } = first;
    for (let next = readChanges(file, size, end); next !== null; next = readChanges(file, size, end)) {
      first.table.apply(next);
      ({ mark, end } = next);
    }
    this.table = first.table;
    this.#mark = mark;
    this.#isOpen = isOpen;
    this.#end = end;
    this.#tableEnd = first.end;
    return "read";
  }
}

function writeAndSync(path: string, flags: "r+" | "w", write: (file: number) => number): number {
  return withFile(path, flags, (file) => {
    const end = write(file);
    fs.fdatasyncSync(file);
    return end;
  });
}

/** Yields a whole checksum file in chunks. The chunks share memory with `sums`, so do not change `sums` until all are written. */
export function* encodeSums(
  sums: Uint32Array,
  isOpen = false,
  mark: WalMark | null = null,
): Generator<Uint8Array, void, undefined> {
  const header = Buffer.alloc(HEADER_BYTES);
  header.write(MAGIC, "latin1");
  header.writeUInt32LE(FORMAT, 8);
  header.writeUInt32LE(crc32(header.subarray(0, 12)), 12);
  header[IS_OPEN_AT] = isOpen ? OPEN : CLOSED;
  const state = encodeState({ mark, pageCount: sums.length });
  yield* [header, state];
  let crc = crc32(state);
  for (const chunk of splitSums(sums)) {
    yield chunk;
    crc = crc32(chunk, crc);
  }
  yield new Uint8Array(Uint32Array.of(crc).buffer);
}

/** Returns null unless an intact table follows the header. */
function readTable(file: number, size: number) {
  let at = HEADER_BYTES + STATE_BYTES;
  if (at > size) return null;
  const state = readWhole(file, Buffer.alloc(STATE_BYTES), HEADER_BYTES);
  const { mark, pageCount } = decodeState(state);
  const end = at + SUM_BYTES * pageCount + CRC_BYTES;
  if (end > size) return null;
  const sums = new Uint32Array(pageCount);
  let crc = crc32(state);
  for (const chunk of splitSums(sums)) {
    crc = crc32(readWhole(file, chunk, at), crc);
    at += chunk.byteLength;
  }
  if (crc !== readWhole(file, Buffer.alloc(CRC_BYTES), at).readUInt32LE()) return null;
  return { table: new SumTable(sums), mark, end };
}

function encodeChanges(record: SumsRecord): Buffer {
  const { sums } = record;
  const bytes = Buffer.alloc(CHANGES_BYTES + CHANGE_BYTES * sums.size + CRC_BYTES);
  bytes.writeUInt32LE(sums.size, 0);
  encodeState(record).copy(bytes, 4);
  let at = CHANGES_BYTES;
  for (const [page, sum] of sums) at = bytes.writeUInt32LE(sum, bytes.writeUInt32LE(page, at));
  bytes.writeUInt32LE(crc32(bytes.subarray(0, at)), at);
  return bytes;
}

/** Returns null unless an intact change record starts at `from`. */
function readChanges(
  file: number,
  size: number,
  from: number,
): (SumsRecord & { readonly end: number }) | null {
  if (from + CHANGES_BYTES > size) return null;
  const crcAt = CHANGES_BYTES + CHANGE_BYTES * readWhole(file, Buffer.alloc(4), from).readUInt32LE();
  const end = from + crcAt + CRC_BYTES;
  if (end > size) return null;
  const bytes = readWhole(file, Buffer.alloc(end - from), from);
  if (crc32(bytes.subarray(0, crcAt)) !== bytes.readUInt32LE(crcAt)) return null;
  const sums = new Map<number, number>();
  for (let at = CHANGES_BYTES; at < crcAt; at += CHANGE_BYTES)
    sums.set(bytes.readUInt32LE(at), bytes.readUInt32LE(at + 4));
  return { ...decodeState(bytes.subarray(4)), sums, end };
}

function encodeState({ mark, pageCount }: SumsState): Buffer {
  const bytes = Buffer.alloc(STATE_BYTES);
  bytes.writeUInt32LE(pageCount, 0);
  bytes.writeUInt32LE(mark?.frames ?? 0, 4);
  bytes.writeUInt32LE(mark?.restart ?? 0, 8);
  bytes.writeBigUInt64LE(mark?.salts ?? 0n, 12);
  bytes.writeBigUInt64LE(mark?.checksum ?? 0n, 20);
  return bytes;
}

function decodeState(bytes: Buffer): SumsState {
  const mark: WalMark = {
    frames: bytes.readUInt32LE(4),
    restart: bytes.readUInt32LE(8),
    salts: bytes.readBigUInt64LE(12),
    checksum: bytes.readBigUInt64LE(20),
  };
  return { mark: mark.frames === 0 ? null : mark, pageCount: bytes.readUInt32LE(0) };
}

/** Splits `sums` into chunks without copying. No chunk is empty, because zlib may reset the running CRC when its input is empty. */
function* splitSums(sums: Uint32Array): Generator<Uint8Array, void, undefined> {
  for (let from = 0; from < sums.length; from += CHUNK_SUMS) {
    const chunk = sums.subarray(from, from + CHUNK_SUMS);
    yield new Uint8Array(chunk.buffer, chunk.byteOffset, chunk.byteLength);
  }
}

/** The page checksums of a database, in one typed array because a 32 GiB database has 8 million pages. */
export class SumTable {
  /** May be longer than `pageCount`. The spare capacity is all zeros. */
  #buffer: Uint32Array;
  #pageCount: number;

  /** Takes ownership of `sums`. Page 1 is at index 0, and a sum of 0 means "unknown". */
  constructor(sums: Uint32Array = new Uint32Array(0)) {
    this.#buffer = sums;
    this.#pageCount = sums.length;
  }

  get pageCount(): number {
    return this.#pageCount;
  }

  /** A view that is valid until the table changes. */
  get sums(): Uint32Array {
    return this.#buffer.subarray(0, this.#pageCount);
  }

  /** Returns 0 if the checksum is unknown. */
  at(page: number): number {
    return this.#buffer[page - 1] ?? 0;
  }

  set(page: number, sum: number): void {
    if (page > this.#pageCount) this.resize(page);
    this.#buffer[page - 1] = sum;
  }

  apply({ pageCount, sums }: SumsRecord): void {
    this.resize(pageCount);
    for (const [page, sum] of sums) if (page <= pageCount) this.set(page, sum);
  }

  /** Sets the page count. The capacity grows geometrically to avoid frequent copying, as a database grows a little at each checkpoint. */
  resize(pageCount: number): void {
    if (pageCount > this.#buffer.length) {
      const buffer = new Uint32Array(Math.max(pageCount, Math.ceil(this.#buffer.length * 1.5)));
      buffer.set(this.#buffer);
      this.#buffer = buffer;
    }
    if (pageCount < this.#pageCount) this.#buffer.fill(0, pageCount, this.#pageCount);
    this.#pageCount = pageCount;
  }
}
