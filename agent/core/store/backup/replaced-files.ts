import {
  existsSync,
  fsyncSync,
  linkSync,
  mkdirSync,
  readdirSync,
  renameSync,
  rmSync,
  statSync,
} from "node:fs";
import { dirname, join } from "node:path";
import { syncDirectoryNow, systemErrorCode } from "../../../platform/files/directory.ts";
import { REPLACED, type ReplacedPart, replacedPath } from "../data/replaced.ts";
import { SqliteError } from "../data/statement-error.ts";
import { SqliteConnection, withUnjournaled } from "../engine/sqlite-connection.ts";
import type { SqliteWasm } from "../engine/sqlite-wasm.ts";
import { withFile } from "../engine/sync-files.ts";
import { saveKeySpace } from "../keyvalue/saved-key-space.ts";
import { saveObjects } from "./saved-objects.ts";

/**
 * Keeps what a load replaces: see `REPLACED_KEY`. A file has its name only once it is whole, and is never written again, so a replay of the
 * log does no harm. A failure must not stop the replica. It leaves no file, and the restore reports that.
 */
export class ReplacedFiles {
  readonly #wasm: SqliteWasm;
  readonly #directory: string;
  /** Returns the revision of `REPLACED_KEY`, or null if that object does not exist. */
  readonly #revision: () => number | null;

  constructor(wasm: SqliteWasm, directory: string, revision: () => number | null) {
    this.#wasm = wasm;
    this.#directory = directory;
    this.#revision = revision;
  }

  /** Call this before `app.db` is replaced, and `finishTables` after that. A second name for the file takes neither time nor space. */
  keepTables(state: SqliteConnection): void {
    this.#export("objects", (file) => saveObjects(file, state, []));
    this.#unlessKept("sql", (partial) => {
      if (!existsSync(partial)) linkSync(join(this.#directory, "app.db"), partial);
      syncDirectoryNow(dirname(partial));
    });
  }

  /** Removes the load's own chunks from the former `app.db`, because they would be uploaded with it. */
  finishTables(): void {
    const revision = this.#revision();
    if (revision === null) return;
    const path = replacedPath(this.#directory, revision, "sql");
    const partial = `${path}.part`;
    // With two names, the file is still `app.db`, and the log will repeat the load.
    if (statSync(partial, { throwIfNoEntry: false })?.nlink !== 1) return;
    unlessDiskFails(() => {
      rmSync(`${partial}.lock`, { force: true, recursive: true });
      {
        using former = new SqliteConnection(this.#wasm, partial);
        former.run("PRAGMA locking_mode = EXCLUSIVE");
        former.run("DELETE FROM _trivet_load");
        former.run("PRAGMA incremental_vacuum");
        former.run("PRAGMA wal_checkpoint(TRUNCATE)");
      }
      publish(partial, path);
    });
  }

  /** Call this before the key space is replaced. */
  keepKeys(state: SqliteConnection): void {
    this.#export("objects", (file) => saveObjects(file, state, []));
    this.#export("etcd", (file) => saveKeySpace(file, state, false));
  }

  /** Removes the files that are no longer wanted. `isPending` is true for a revision that a replay of the log has yet to reach. */
  removeReleased(isPending: (revision: number) => boolean): void {
    const parent = join(this.#directory, REPLACED);
    unlessDiskFails(() => {
      for (const name of readdirSync(parent))
        if (Number(name) !== this.#revision() && !isPending(Number(name)))
          rmSync(join(parent, name), { recursive: true });
    });
  }

  #export(part: ReplacedPart, fill: (file: SqliteConnection) => void): void {
    this.#unlessKept(part, (partial, path) => {
      for (const left of [partial, `${partial}.lock`]) rmSync(left, { force: true, recursive: true });
      withUnjournaled(this.#wasm, partial, fill);
      publish(partial, path);
    });
  }

  #unlessKept(part: ReplacedPart, keep: (partial: string, path: string) => void): void {
    const revision = this.#revision();
    if (revision === null) return;
    const path = replacedPath(this.#directory, revision, part);
    if (existsSync(path)) return;
    unlessDiskFails(() => {
      mkdirSync(dirname(path), { recursive: true, mode: 0o700 });
      for (const parent of [join(this.#directory, REPLACED), this.#directory]) syncDirectoryNow(parent);
      keep(`${path}.part`, path);
    });
  }
}

function publish(partial: string, path: string): void {
  withFile(partial, "r+", fsyncSync);
  renameSync(partial, path);
  syncDirectoryNow(dirname(path));
}

function unlessDiskFails(act: () => void): void {
  try {
    act();
  } catch (error) {
    if (!(error instanceof SqliteError) && systemErrorCode(error) === undefined) throw error;
  }
}
