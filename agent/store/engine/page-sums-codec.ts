import { crc32 } from "node:zlib";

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

/** Identifies the contents of a WAL up to one frame, by that frame's cumulative checksum. */
export interface WalMark {
  /** The number of times the WAL has restarted. The salts alone are not unique, because SQLite reuses them if a new header is torn. */
  readonly restart: number;
  readonly salts: bigint;
  /** At least 1. */
  readonly frames: number;
  readonly checksum: bigint;
}

interface SumsState {
  /** The end of the WAL in the current or most recent checkpoint. Null before the first checkpoint. */
  readonly mark: WalMark | null;
  /** The number of pages in the database after that checkpoint. */
  readonly pageCount: number;
}

export interface SumsRecord extends SumsState {
  /** The checksums after the checkpoint, by page number. */
  readonly sums: ReadonlyMap<number, number>;
}

/** "foreign" means that the file has another format. */
export type DecodedSums =
  | {
      readonly kind: "sums";
      /** True if an agent has the database open or crashed with it open. A WAL must then exist, though it may be empty. */
      readonly isOpen: boolean;
      /** The table with all changes applied. `mark` comes from the last change record. */
      readonly table: SumTable;
      readonly mark: WalMark | null;
      /** The offset of the end of the table. `end` is the offset after the last change record. */
      readonly tableEnd: number;
      readonly end: number;
    }
  | { readonly kind: "foreign" }
  | { readonly kind: "damaged" };

/** Reads the checksum file in parts, because it may be large. */
interface SumsSource {
  readonly bytes: number;
  /** Fills `into` from `offset`. The range must lie within `bytes`. */
  read(into: Uint8Array, offset: number): void;
}

const MAGIC = "trivetps";
const FORMAT = 3;
export const IS_OPEN_AT = 16;
const HEADER_BYTES = IS_OPEN_AT + 1;
/** A flipped bit cannot turn one value into the other. */
const [CLOSED, OPEN] = [0x00, 0xff];
const STATE_BYTES = 28;
const CRC_BYTES = 4;
const SUM_BYTES = 4;
const CHANGES_BYTES = 4 + STATE_BYTES;
const CHANGE_BYTES = 8;
/** The number of checksums that are read or written at a time. */
const PIECE_SUMS = 64 * 1024;

/** Never returns 0, which means "unknown". Detects every single-bit error, and all but one in 2^32 of other changes. */
export function sumOf(page: Uint8Array): number {
  return crc32(page) || 1;
}

/**
 * Yields a whole checksum file in chunks. A sum of 0 means "unknown". By default the database is marked as closed.
 * The chunks share memory with `sums`, which must not change until the last chunk is written.
 */
export function* encodeSums(
  sums: Uint32Array,
  { isOpen, mark }: { readonly isOpen: boolean; readonly mark: WalMark | null } = {
    isOpen: false,
    mark: null,
  },
): Generator<Uint8Array, void, undefined> {
  yield encodeHeader(isOpen);
  const state = encodeState({ mark, pageCount: sums.length });
  yield state;
  let crc = crc32(state);
  for (const piece of piecesOf(sums)) {
    yield piece;
    crc = crc32(piece, crc);
  }
  yield encodeCrc(crc);
}

export function encodeIsOpen(isOpen: boolean): Buffer {
  return Buffer.of(isOpen ? OPEN : CLOSED);
}

/** Encodes a change record for appending to the file. */
export function encodeChanges(record: SumsRecord): Buffer {
  const { sums } = record;
  const bytes = Buffer.alloc(CHANGES_BYTES + CHANGE_BYTES * sums.size + CRC_BYTES);
  bytes.writeUInt32LE(sums.size, 0);
  encodeState(record).copy(bytes, 4);
  let at = CHANGES_BYTES;
  for (const [page, sum] of sums) {
    bytes.writeUInt32LE(page, at);
    bytes.writeUInt32LE(sum, at + 4);
    at += CHANGE_BYTES;
  }
  bytes.writeUInt32LE(crc32(bytes.subarray(0, at)), at);
  return bytes;
}

export function decodeSums(source: SumsSource): DecodedSums {
  if (source.bytes < HEADER_BYTES) return { kind: "damaged" };
  const header = readBytes(source, 0, HEADER_BYTES);
  if (crc32(header.subarray(0, 12)) !== header.readUInt32LE(12)) return { kind: "damaged" };
  if (header.toString("latin1", 0, 8) !== MAGIC || header.readUInt32LE(8) !== FORMAT)
    return { kind: "foreign" };
  const isOpen = header[IS_OPEN_AT] === OPEN;
  if (!isOpen && header[IS_OPEN_AT] !== CLOSED) return { kind: "damaged" };
  const read = readTable(source, HEADER_BYTES);
  if (read === null) return { kind: "damaged" };
  const { table, end: tableEnd } = read;
  let { mark } = read;
  let end = tableEnd;
  for (;;) {
    const changes = readChanges(source, end);
    if (changes === null) return { kind: "sums", isOpen, table, mark, tableEnd, end };
    table.resize(changes.pageCount);
    for (const [page, sum] of changes.sums) table.set(page, sum);
    ({ mark, end } = changes);
  }
}

/** Returns null unless an intact table starts at `from`. */
function readTable(
  source: SumsSource,
  from: number,
): { readonly table: SumTable; readonly mark: WalMark | null; readonly end: number } | null {
  const sumsFrom = from + STATE_BYTES;
  if (sumsFrom > source.bytes) return null;
  const state = readBytes(source, from, STATE_BYTES);
  const { mark, pageCount } = decodeState(state);
  const crcAt = sumsFrom + SUM_BYTES * pageCount;
  if (crcAt + CRC_BYTES > source.bytes) return null;
  const sums = new Uint32Array(pageCount);
  let crc = crc32(state);
  let at = sumsFrom;
  for (const piece of piecesOf(sums)) {
    source.read(piece, at);
    crc = crc32(piece, crc);
    at += piece.byteLength;
  }
  if (crc !== readBytes(source, crcAt, CRC_BYTES).readUInt32LE()) return null;
  return { table: new SumTable(sums), mark, end: crcAt + CRC_BYTES };
}

/** Returns null unless an intact change record starts at `from`. */
function readChanges(source: SumsSource, from: number): (SumsRecord & { readonly end: number }) | null {
  if (from + CHANGES_BYTES > source.bytes) return null;
  const head = readBytes(source, from, CHANGES_BYTES);
  const crcAt = CHANGES_BYTES + CHANGE_BYTES * head.readUInt32LE(0);
  const end = from + crcAt + CRC_BYTES;
  if (end > source.bytes) return null;
  const bytes = readBytes(source, from, end - from);
  if (crc32(bytes.subarray(0, crcAt)) !== bytes.readUInt32LE(crcAt)) return null;
  const sums = new Map<number, number>();
  for (let at = CHANGES_BYTES; at < crcAt; at += CHANGE_BYTES)
    sums.set(bytes.readUInt32LE(at), bytes.readUInt32LE(at + 4));
  return { ...decodeState(head.subarray(4)), sums, end };
}

function encodeHeader(isOpen: boolean): Buffer {
  const header = Buffer.alloc(HEADER_BYTES);
  header.write(MAGIC, "latin1");
  header.writeUInt32LE(FORMAT, 8);
  header.writeUInt32LE(crc32(header.subarray(0, 12)), 12);
  encodeIsOpen(isOpen).copy(header, IS_OPEN_AT);
  return header;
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

function encodeCrc(crc: number): Buffer {
  const bytes = Buffer.alloc(CRC_BYTES);
  bytes.writeUInt32LE(crc);
  return bytes;
}

function readBytes(source: SumsSource, offset: number, length: number): Buffer {
  const bytes = Buffer.alloc(length);
  source.read(bytes, offset);
  return bytes;
}

/** Yields views of `sums`. No view is empty, because zlib may reset the running CRC when its input is empty. */
function* piecesOf(sums: Uint32Array): Generator<Uint8Array, void, undefined> {
  for (let from = 0; from < sums.length; from += PIECE_SUMS) {
    const piece = sums.subarray(from, from + PIECE_SUMS);
    yield new Uint8Array(piece.buffer, piece.byteOffset, piece.byteLength);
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

  /** Ignores a page beyond `pageCount`. */
  set(page: number, sum: number): void {
    if (page <= this.#pageCount) this.#buffer[page - 1] = sum;
  }

  /** Grows the capacity geometrically, because a database grows a little at each checkpoint. */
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
