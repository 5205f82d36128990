import fs from "node:fs";
import { PAGE_BYTES } from "../data/limits.ts";
import { pageSum, type WalMark } from "./page-sums.ts";
import { readWhole, withFile } from "./sync-files.ts";

/** A WAL is a header followed by frames, each of which is a frame header and a page (SQLite's file format document, section 4). */
const HEADER_BYTES = 32;
const FRAME_HEADER_BYTES = 24;
const FRAME_BYTES = FRAME_HEADER_BYTES + PAGE_BYTES;
/** This magic number selects checksums over little-endian words, which this build uses. */
const MAGIC = 0x377f0682;
const FRAMES_PER_READ = 64;

/** The valid contents of a WAL, up to its last commit. */
export interface WalContent {
  /** The mark of the last commit, or null if there is none. */
  readonly end: WalMark | null;
  /** The number of pages in the database at that commit. */
  readonly pageCount: number;
  /** The checksum of the newest frame of each page. */
  readonly sums: ReadonlyMap<number, number>;
  /** The page checksums as of the `mark` that was passed to `readWal`. Null if the WAL does not reach that mark. */
  readonly atMark: ReadonlyMap<number, number> | null;
}

/** True if `mark` was taken from the current WAL at `path`. Only the header is compared, so the mark may lie beyond the end of the WAL. */
export function belongsToWal(path: string, mark: WalMark): boolean {
  const header = withWal(path, readHeader);
  return header?.restart === mark.restart && header.salts === mark.salts;
}

/**
 * Reads and verifies at most `framesMax` frames, stopping at the first invalid one. SQLite verifies a WAL only when it opens it. So without
 * this check, a checkpoint could copy a frame into the database even though the frame has since become corrupt.
 */
export function readWal(path: string, framesMax: number, mark: WalMark | null): WalContent {
  const sums = new Map<number, number>();
  let end: WalMark | null = null;
  let pageCount = 0;
  let atMark: ReadonlyMap<number, number> | null = null;
  withWal(path, (file) => {
    const uncommitted = new Map<number, number>();
    for (const frame of readFrames(file, framesMax)) {
      uncommitted.set(frame.page, frame.sum);
      if (frame.pageCount === 0) continue;
      for (const [page, sum] of uncommitted) sums.set(page, sum);
      uncommitted.clear();
      ({ pageCount } = frame);
      end = frame.end;
      if (isSameMark(end, mark)) atMark = new Map(sums);
    }
  });
  return { end, pageCount, sums, atMark };
}

/** Returns the page number of each frame after the first `skipped`, up to `frames`. Verifies nothing. */
export function readWalPages(path: string, skipped: number, frames: number): readonly number[] {
  const number = Buffer.allocUnsafe(4);
  return withFile(path, "r", (file) =>
    Array.from({ length: frames - skipped }, (_, nth) =>
      readWhole(file, number, HEADER_BYTES + (skipped + nth) * FRAME_BYTES).readUInt32BE(),
    ),
  );
}

/** Frames count from 1. */
export function pageOffsetInWal(frame: number): number {
  return HEADER_BYTES + frame * FRAME_BYTES - PAGE_BYTES;
}

interface Frame {
  readonly page: number;
  readonly sum: number;
  /** The number of pages in the database if this frame ends a commit, and otherwise 0. */
  readonly pageCount: number;
  readonly end: WalMark;
}

function* readFrames(file: number, framesMax: number): Generator<Frame, void, undefined> {
  const header = readHeader(file);
  if (header === null) return;
  const { restart, salts } = header;
  let { checksum } = header;
  const bytes = Buffer.from(new ArrayBuffer(FRAMES_PER_READ * FRAME_BYTES));
  for (let frames = 0; frames < framesMax;) {
    const read = fs.readSync(file, bytes, 0, bytes.length, HEADER_BYTES + frames * FRAME_BYTES);
    for (let at = 0; at + FRAME_BYTES <= read && frames < framesMax; at += FRAME_BYTES) {
      checksum = extendChecksum(checksum, bytes, at, 8);
      checksum = extendChecksum(checksum, bytes, at + FRAME_HEADER_BYTES, PAGE_BYTES);
      if (bytes.readBigUInt64BE(at + 8) !== salts || bytes.readBigUInt64BE(at + 16) !== checksum) return;
      frames += 1;
      yield {
        page: bytes.readUInt32BE(at),
        sum: pageSum(bytes.subarray(at + FRAME_HEADER_BYTES, at + FRAME_BYTES)),
        pageCount: bytes.readUInt32BE(at + 4),
        end: { restart, salts, frames, checksum },
      };
    }
    if (read < bytes.length) return;
  }
}

/** Returns null if the header is missing or invalid. */
function readHeader(file: number): Omit<WalMark, "frames"> | null {
  const header = Buffer.from(new ArrayBuffer(HEADER_BYTES));
  if (fs.readSync(file, header, 0, HEADER_BYTES, 0) < HEADER_BYTES) return null;
  const checksum = extendChecksum(0n, header, 0, 24);
  const isValid = header.readUInt32BE(0) === MAGIC && header.readUInt32BE(8) === PAGE_BYTES;
  if (!isValid || header.readBigUInt64BE(24) !== checksum) return null;
  return { restart: header.readUInt32BE(12), salts: header.readBigUInt64BE(16), checksum };
}

/**
 * Extends SQLite's WAL checksum, which is cumulative: each value covers the header and all earlier frames.
 * `length` must be a multiple of 8, and `bytes` must start at a multiple of 4 in its underlying buffer.
 */
function extendChecksum(checksum: bigint, bytes: Buffer, from: number, length: number): bigint {
  const words = new Int32Array(bytes.buffer, bytes.byteOffset + from, length / 4);
  let first = Number(checksum >> 32n) | 0;
  let second = Number(checksum & 0xffffffffn) | 0;
  for (let at = 0; at < words.length; at += 2) {
    first = (first + (words[at] ?? 0) + second) | 0;
    second = (second + (words[at + 1] ?? 0) + first) | 0;
  }
  return (BigInt(first >>> 0) << 32n) | BigInt(second >>> 0);
}

/** Does not compare the salts, because they are part of the WAL header, which the checksum covers. */
function isSameMark(one: WalMark, other: WalMark | null): boolean {
  return one.frames === other?.frames && one.checksum === other.checksum;
}

function withWal<T>(path: string, use: (file: number) => T): T | null {
  return fs.statSync(path, { throwIfNoEntry: false }) === undefined ? null : withFile(path, "r", use);
}
