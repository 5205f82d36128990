import { opendirSync } from "node:fs";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { noRoom } from "./disk.ts";

const ENTRIES_MAX = 1_000_000;
/** A copy keeps each file's path in memory. So an entry counts once for each so many bytes of its path. */
const ENTRY_BYTES = 256;
/** These keep a walk clear of the end of the stack, and of the kernel's limit of 4,096 bytes for a whole path. */
const DEPTH_MAX = 128;
const PATH_BYTES_MAX = 3_000;

/**
 * Counts the work of one walk through volumes, and ends the walk once that is too much. A pod can change its volume at any moment, so an
 * earlier look at it proves nothing. And while one backup runs, the site's others wait.
 */
export class Tally {
  readonly #bytesMax: number;
  #bytes = 0;
  #entries = 0;

  constructor(bytesMax = Number.POSITIVE_INFINITY) {
    this.#bytesMax = bytesMax;
  }

  /** Call it before reading a file. Its holes count, because they take time to read, and room after a restore. Throws `no-backup-space`. */
  addFile(bytes: number): void {
    this.#bytes += bytes;
    if (this.#bytes > this.#bytesMax) throw noRoom(this.#bytes, this.#bytesMax);
  }

  /** Returns the names in `directory`, whose path within its volume is `path`. Throws `backup-failed`, or the system's error. */
  list(directory: string | Buffer, path: string): readonly string[] {
    if (path.split("/").length - 1 > DEPTH_MAX) throw tooMuch(`directories over ${DEPTH_MAX} levels deep`);
    const names: string[] = [];
    using listing = opendirSync(directory, { encoding: "latin1" });
    for (let entry = listing.readSync(); entry !== null; entry = listing.readSync()) {
      const pathBytes = path.length + 1 + entry.name.length;
      if (pathBytes > PATH_BYTES_MAX) throw tooMuch(`a path of over ${PATH_BYTES_MAX} bytes`);
      this.#entries += Math.ceil(pathBytes / ENTRY_BYTES);
      if (this.#entries > ENTRIES_MAX) throw tooMuch("too many files");
      names.push(entry.name);
    }
    return names;
  }
}

function tooMuch(what: string): TrivetError {
  return new TrivetError("backup-failed", `it has ${what}. Delete such files, or pack them into an archive`);
}
