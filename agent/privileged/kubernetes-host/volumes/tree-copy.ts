import fs, { type BigIntStats } from "node:fs";
import { lstat } from "node:fs/promises";
import { setImmediate as nextTurn } from "node:timers/promises";
import { systemErrorCode, unlessMissing } from "../../../platform/files/directory.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { copyExtendedAttributes } from "./extended-attributes.ts";
import { Tally } from "./tally.ts";

const { O_CREAT, O_NOFOLLOW, O_NONBLOCK, O_RDONLY, O_RDWR, S_IFMT } = fs.constants;
/** Linux's flag for a handle that only identifies a file. It neither blocks on a FIFO nor opens a device. Node does not export it. */
const O_PATH = 0o10000000;
const PIECE_BYTES = 1024 * 1024;
const BLOCK_BYTES = 4096;
/** The copy uses synchronous calls, which are ten times faster for small files. It lets other requests run this often. */
const TURN_MS = 20;
/** A timestamp is coarse, and is set before the write that it stands for. So a file that has changed this recently is always compared. */
const SETTLE_MS = 1_000;

interface Pass {
  /** The Unix time in milliseconds before the last sync of the source's file system began. */
  readonly syncedMs: number;
  readonly tally: Tally;
  /** Called every few milliseconds. It may throw to end the pass. */
  readonly check: () => void;
}

/**
 * A copy of a directory, which can be brought up to date quickly. It writes only the blocks that differ, and skips the files that have not
 * changed since its last pass. It keeps owners, modes, times, extended attributes, holes and links, and leaves out sockets, FIFOs and devices.
 *
 * The source belongs to a pod, which may replace any entry with a symbolic link at any moment. So each entry is opened through its parent's
 * descriptor, and no link is followed. rsync reopens entries by path, and would have to rewrite or hash a large file that has changed.
 * Nobody else may write to the target.
 *
 * Paths are Latin-1 strings here, because a file's name need not be valid UTF-8.
 */
export class TreeCopy {
  readonly #source: string;
  readonly #target: string;
  /** The `signatureOf` each source file whose copy is known to be exact, by the copy's path. */
  readonly #exact = new Map<string, string>();
  /** The first copy of each file that has several names, by its inode in the source. */
  readonly #linked = new Map<bigint, string>();
  readonly #buffers = [Buffer.alloc(PIECE_BYTES), Buffer.alloc(PIECE_BYTES)] as const;

  constructor(source: string, target: string) {
    this.#source = source;
    this.#target = target;
  }

  /**
   * Makes one pass. The copy is exact if the source has not changed during it. Rejects with the system's error, or with that of `tally` or `check`.
   *
   * Sync the source's file system before the first pass. A write through a memory map updates a file's times only if its page is clean.
   */
  async update(pass: Pass): Promise<void> {
    fs.accessSync(this.#source);
    this.#linked.clear();
    let dueMs = 0;
    for (const _ of this.#copyEntry(this.#source, this.#target, pass)) {
      if (performance.now() < dueMs) continue;
      await nextTurn();
      pass.check();
      dueMs = performance.now() + TURN_MS;
    }
  }

  /** Yields after each small step. */
  *#copyEntry(from: string, to: string, pass: Pass): Generator<void> {
    const handle = unlessReplaced(() => fs.openSync(raw(from), O_PATH | O_NOFOLLOW));
    if (handle === null) return this.#remove(to);
    try {
      const stats = fs.fstatSync(handle, { bigint: true });
      const opened = `/proc/self/fd/${handle}`;
      const present = statOf(to);
      if (present && (present.mode ^ stats.mode) & BigInt(S_IFMT)) this.#remove(to);
      if (stats.isDirectory()) yield* this.#copyDirectory(opened, to, pass);
      else if (stats.isFile()) yield* this.#copyFile(opened, to, stats, pass);
      else if (stats.isSymbolicLink()) copyLink(from, to);
      copyAttributes(stats, to);
      // This comes last, because a write or a change of owner removes a file's capabilities.
      if (stats.isDirectory() || stats.isFile()) copyExtendedAttributes(opened, to);
      yield;
    } finally {
      fs.closeSync(handle);
    }
  }

  *#copyDirectory(from: string, to: string, pass: Pass): Generator<void> {
    if (!statOf(to)) fs.mkdirSync(raw(to));
    const names = new Set(unlessReplaced(() => pass.tally.list(from, to.slice(this.#target.length))));
    for (const name of fs.readdirSync(raw(to), "latin1")) if (!names.has(name)) this.#remove(`${to}/${name}`);
    for (const name of names) yield* this.#copyEntry(`${from}/${name}`, `${to}/${name}`, pass);
  }

  *#copyFile(from: string, to: string, stats: BigIntStats, pass: Pass): Generator<void> {
    const present = statOf(to);
    const first = stats.nlink > 1 ? this.#linked.get(stats.ino) : undefined;
    if (first !== undefined) {
      if (present?.ino === statOf(first)?.ino) return;
      this.#remove(to);
      return fs.linkSync(raw(first), raw(to));
    }
    pass.tally.addFile(Number(stats.size));
    if (stats.nlink > 1) this.#linked.set(stats.ino, to);
    if (present && this.#exact.get(to) === signatureOf(stats)) return;
    this.#exact.delete(to);
    // The copy's other names may no longer belong to this file.
    if (present && present.nlink > 1) this.#remove(to);
    yield* this.#copyContent(from, to, Number(stats.size));
    if (stats.ctimeMs < pass.syncedMs - SETTLE_MS) this.#exact.set(to, signatureOf(stats));
  }

  *#copyContent(from: string, to: string, size: number): Generator<void> {
    const [wanted, present] = this.#buffers;
    const files: number[] = [];
    try {
      files.push(openAtOnce(from));
      files.push(fs.openSync(raw(to), O_RDWR | O_CREAT | O_NOFOLLOW, 0o600));
      const [source, target] = files as [number, number];
      if (fs.fstatSync(target).size !== size) fs.ftruncateSync(target, size);
      for (let position = 0, length = 1; position < size && length > 0; position += length) {
        length = fs.readSync(source, wanted, 0, Math.min(PIECE_BYTES, size - position), position);
        length = fs.readSync(target, present, 0, length, position);
        for (const [start, end] of findDifferences(wanted.subarray(0, length), present.subarray(0, length)))
          for (let at = start; at < end;) at += fs.writeSync(target, wanted, at, end - at, position + at);
        yield;
      }
    } finally {
      for (const file of files) fs.closeSync(file);
    }
  }

  #remove(path: string): void {
    this.#exact.delete(path);
    const stats = statOf(path);
    if (stats === undefined) return;
    if (!stats.isDirectory()) {
      fs.unlinkSync(raw(path));
      return;
    }
    for (const name of fs.readdirSync(raw(path), "latin1")) this.#remove(`${path}/${name}`);
    fs.rmdirSync(raw(path));
  }
}

/** A pod that holds a lease on a file could make a plain `open` wait for 45 seconds, and again for each further file. */
function openAtOnce(path: string): number {
  try {
    return fs.openSync(path, O_RDONLY | O_NONBLOCK);
  } catch (cause) {
    if (systemErrorCode(cause) !== "EAGAIN") throw cause;
    const message =
      "a pod holds a lease on one of its files. Turn off leases in the app, such as Samba's kernel oplocks";
    throw new TrivetError("backup-failed", message, { cause });
  }
}

/** Returns the start and the end of each run of blocks that differ. */
function findDifferences(one: Buffer, other: Buffer): readonly (readonly [number, number])[] {
  const runs: [number, number][] = [];
  if (one.equals(other)) return runs;
  for (let start = 0; start < one.length; start += BLOCK_BYTES) {
    const end = Math.min(start + BLOCK_BYTES, one.length);
    const last = runs.at(-1);
    if (one.compare(other, start, end, start, end) === 0) continue;
    if (last?.[1] === start) last[1] = end;
    else runs.push([start, end]);
  }
  return runs;
}

function copyLink(from: string, to: string): void {
  const destination = unlessReplaced(() => fs.readlinkSync(raw(from), "buffer"));
  if (statOf(to)) {
    if (destination?.equals(fs.readlinkSync(raw(to), "buffer"))) return;
    fs.unlinkSync(raw(to));
  }
  if (destination !== null) fs.symlinkSync(destination, raw(to));
}

/** Changes only what differs, because restic reads a file again if its inode has changed in any way. */
function copyAttributes({ uid, gid, mode, mtimeMs }: BigIntStats, to: string): void {
  const present = statOf(to);
  if (present === undefined) return;
  const hasOwner = present.uid === uid && present.gid === gid;
  if (!hasOwner) fs.lchownSync(raw(to), Number(uid), Number(gid));
  // A change of owner clears the setuid bit.
  if (!present.isSymbolicLink() && !(hasOwner && present.mode === mode)) fs.chmodSync(raw(to), Number(mode));
  // Node passes seconds as a float. Aim at the middle of the millisecond, so that rounding cannot change it.
  const seconds = (Number(mtimeMs) + 0.5) / 1_000;
  if (present.mtimeMs !== mtimeMs) fs.lutimesSync(raw(to), seconds, seconds);
}

/** A program can reset a file's modification time, but not its change time. */
function signatureOf({ ino, size, ctimeNs }: BigIntStats): string {
  return `${ino} ${size} ${ctimeNs}`;
}

function statOf(path: string): BigIntStats | undefined {
  return fs.lstatSync(raw(path), { bigint: true, throwIfNoEntry: false });
}

function raw(path: string): Buffer {
  return Buffer.from(path, "latin1");
}

/** Returns null if the pod has just deleted the entry, or replaced a link with a file. */
function unlessReplaced<T>(read: () => T): T | null {
  try {
    return read();
  } catch (error) {
    if (["ENOENT", "ENOTDIR", "EINVAL"].includes(systemErrorCode(error) ?? "")) return null;
    throw error;
  }
}

/**
 * Resolves with the total size of the regular files in a tree, or 0 if it does not exist. A file with several names counts once. Rejects as
 * `Tally.list` does.
 */
export function sizeOfTree(root: string, signal: AbortSignal, tally = new Tally()): Promise<number> {
  const seen = new Set<number>();
  const measure = async (path: string): Promise<number> => {
    signal.throwIfAborted();
    const stats = await unlessMissing(lstat(raw(root + path)));
    if (stats?.isFile()) {
      if (seen.has(stats.ino)) return 0;
      if (stats.nlink > 1) seen.add(stats.ino);
      return stats.size;
    }
    let bytes = 0;
    for (const name of (stats?.isDirectory() && unlessReplaced(() => tally.list(raw(root + path), path))) ||
      [])
      bytes += await measure(`${path}/${name}`);
    return bytes;
  };
  return measure("");
}
