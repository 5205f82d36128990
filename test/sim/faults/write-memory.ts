import { parseSegmentName } from "../../../agent/core/log/log-types.ts";
import { FRAME_HEADER_BYTES, readFrameHeader } from "../../../agent/core/log/record-frame.ts";
import type { Directory, DiskFile } from "../../../agent/platform/files/directory.ts";

/** A written byte range of one file. */
export interface WrittenPlace {
  readonly name: string;
  readonly offset: number;
  readonly length: number;
}

/** This many of the newest batches count as late. No log can distinguish damage to its last batch from a torn write. */
const LATE = 3;
const REMEMBERED_MAX = 64;

/** Remembers where the log's batches are, so that damage can target a place that matters. */
export class WriteMemory {
  /** Oldest first, without overlaps. */
  #writes: WrittenPlace[] = [];

  /** Forgets the writes that this one overwrites, so that a batch that every start rewrites counts only once. */
  note(written: WrittenPlace): void {
    this.#writes = this.#writes.filter((earlier) => !overlap(earlier, written));
    this.#writes.push(written);
    if (this.#writes.length > REMEMBERED_MAX) this.#writes.shift();
  }

  /** The writes to existing files, except the late ones. */
  oldPlaces(present: readonly string[]): readonly WrittenPlace[] {
    return this.#writes.filter((written) => present.includes(written.name) && !this.isLate(written));
  }

  /** The late writes to existing files, oldest first. */
  latePlaces(present: readonly string[]): readonly WrittenPlace[] {
    return this.#writes.slice(-LATE).filter(({ name }) => present.includes(name));
  }

  /** True if the range overlaps a late write. */
  isLate(place: WrittenPlace): boolean {
    return this.#writes.slice(-LATE).some((late) => overlap(late, place));
  }
}

function overlap(one: WrittenPlace, other: WrittenPlace): boolean {
  const isBefore = one.offset + one.length <= other.offset;
  const isBehind = other.offset + other.length <= one.offset;
  return one.name === other.name && !isBefore && !isBehind;
}

/** Wraps `directory` so that every write of a log batch is recorded in `memory`. */
export function rememberWrites(directory: Directory, memory: WriteMemory): Directory {
  return {
    path: directory.path,
    list: () => directory.list(),
    rename: (from, to) => directory.rename(from, to),
    remove: (name) => directory.remove(name),
    sync: () => directory.sync(),
    open: async (name) => {
      const file = await directory.open(name);
      const segment = parseSegmentName(name);
      return segment === undefined ? file : remembering(file, name, segment, memory);
    },
  };
}

function remembering(file: DiskFile, name: string, segment: number, memory: WriteMemory): DiskFile {
  return {
    size: () => file.size(),
    read: (offset, length) => file.read(offset, length),
    sync: () => file.sync(),
    close: () => file.close(),
    write: (offset, bytes) => {
      // Ignore the zeros that extend a segment or wipe a torn batch. A batch is recorded when it is written there.
      const head = Buffer.from(bytes.subarray(0, FRAME_HEADER_BYTES));
      const isBatch = readFrameHeader(head, 0, segment) !== undefined;
      if (isBatch) memory.note({ name, offset, length: bytes.length });
      return file.write(offset, bytes);
    },
  };
}
