import { rmSync, statSync } from "node:fs";
import { inflateRawSync } from "node:zlib";
import { systemErrorCode } from "../../../platform/files/directory.ts";
import { invariant } from "../../../platform/invariant.ts";
import { LOAD_CHUNK_BYTES_MAX } from "../data/limits.ts";
import { StatementError } from "../data/statement-error.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import { withFile, writeWhole } from "../engine/sync-files.ts";

const CHUNKS =
  "SELECT id, chunk FROM _trivet_load WHERE session = ? AND id > ? AND length(chunk) > 0 ORDER BY id";

interface Progress {
  readonly session: number;
  /** The last chunk that the file has. */
  lastId: number;
  bytes: number;
}

/**
 * The temporary file in which a load's chunks become a database. It grows as they arrive, because sales wait for whatever the final entry
 * has left to do. But only the stored chunks count: after a restart, a snapshot or any trouble, `complete` makes the file from those. So
 * nothing that happens to the file before then changes an entry's result.
 */
export class LoadFile {
  readonly path: string;
  readonly #database: DatabaseFile;
  #progress: Progress | null = null;

  /** `database` has the chunks. */
  constructor(database: DatabaseFile, path: string) {
    this.#database = database;
    this.path = path;
    // A crash may have left the file.
    this.remove();
  }

  /** The load that the file belongs to, or null if there is no file. */
  get session(): number | null {
    return this.#progress?.session ?? null;
  }

  /** Call this after a chunk is stored. The file follows the load that has begun last. */
  follow(session: number, isFirst: boolean): void {
    const progress = isFirst ? this.#begin(session) : this.#progress;
    if (progress?.session !== session) return;
    try {
      this.#append(progress);
      // The load may be abandoned, and must not keep the room that sales or the next attempt need. This is a quarter of the free space.
      if (progress.bytes > 2 * this.#database.walBytesAffordable) this.remove();
    } catch (error) {
      if (!(error instanceof StatementError) && systemErrorCode(error) === undefined) throw error;
      this.remove();
    }
  }

  /** Gives the file all chunks of a load. Returns false if they are all empty. Throws `StatementError`, and the disk's errors. */
  complete(session: number): boolean {
    const bytes = statSync(this.path, { throwIfNoEntry: false })?.size;
    const known = this.#progress;
    const progress = known?.session === session && known.bytes === bytes ? known : this.#begin(session);
    this.#append(progress);
    return progress.bytes > 0;
  }

  remove(): void {
    this.#progress = null;
    rmSync(this.path, { force: true });
  }

  #begin(session: number): Progress {
    this.remove();
    this.#progress = { session, lastId: 0, bytes: 0 };
    return this.#progress;
  }

  #append(progress: Progress): void {
    withFile(this.path, progress.bytes === 0 ? "w" : "r+", (output) =>
      this.#database.read(CHUNKS, [progress.session, progress.lastId], (row) => {
        const chunk = row.readColumn(1);
        invariant(chunk instanceof Uint8Array, "a chunk of a database is a blob");
        progress.bytes = writeWhole(output, inflate(chunk), progress.bytes);
        progress.lastId = Number(row.readColumn(0));
        return true;
      }),
    );
  }
}

function inflate(chunk: Uint8Array): Uint8Array {
  try {
    return inflateRawSync(chunk, { maxOutputLength: LOAD_CHUNK_BYTES_MAX });
  } catch {
    throw new StatementError("not-a-database", "A chunk of the uploaded database cannot be decompressed.");
  }
}
