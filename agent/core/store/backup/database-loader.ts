import { errorResult, SqliteError, StatementError, toErrorResult } from "../data/statement-error.ts";
import { type LoadCommand, NOTHING_CHANGED, type StatementResult } from "../data/types.ts";
import { requireIntact } from "../engine/database-check.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import { type SqliteConnection, withReadOnly } from "../engine/sqlite-connection.ts";
import { LoadFile } from "./load-file.ts";

/** The chunks of unfinished loads, in log order. They are stored in the database so that snapshots include them. */
export const LOAD_SCHEMA = [
  "CREATE TABLE IF NOT EXISTS _trivet_load (id INTEGER PRIMARY KEY, session INTEGER NOT NULL, chunk BLOB NOT NULL) STRICT",
] as const;

/** The files in which the chunks of `app.db` and of `state.db` are assembled. */
export const LOAD_NAME = "load.db";
export const KEYS_LOAD_NAME = "load-keys.db";

/** A load that is idle for this long counts as abandoned. Its sender gives up much sooner, once it has delivered no chunk for a minute. */
const ABANDONED_AFTER_MS = 10 * 60_000;

const SUPERSEDED = errorResult("load-superseded", "Another load started before this one finished.");

/** Loads a verified database into the file and returns its number of rows. Throws `SqliteError` or `StatementError`. */
type InstallDatabase = (source: SqliteConnection, command: LoadCommand) => number;

/**
 * Loads whole databases. A database arrives in chunks, one per log entry, and a final entry loads it atomically. The old data stays in
 * place until then, and after any failure.
 */
export class DatabaseLoader {
  readonly #file: DatabaseFile;
  readonly #install: InstallDatabase;
  readonly #assembled: LoadFile;
  /** Caches `waitingBytes`. Reset to undefined whenever the stored chunks change. */
  #waitingBytes: number | undefined;

  /** `path` is the temporary file in which a database is assembled. */
  constructor(file: DatabaseFile, path: string, install: InstallDatabase) {
    this.#file = file;
    this.#install = install;
    this.#assembled = new LoadFile(file, path);
  }

  /** The total size of the stored chunks. */
  get waitingBytes(): number {
    this.#waitingBytes ??= Number(this.#file.readNumber("SELECT total(length(chunk)) FROM _trivet_load"));
    return this.#waitingBytes;
  }

  /**
   * Applies a load command in the file's open transaction. The final command needs its own transaction, since a failed load rolls back. For
   * the final command, `rowsAffected` is the number of loaded rows. For the first chunk, it counts the bytes dropped from earlier loads.
   */
  run(command: LoadCommand, index: number): StatementResult {
    const { session, chunk, keysChunk } = command;
    this.#waitingBytes = undefined;
    // A load that restores the key space writes to both databases, and stores its chunks under the negated session ID. Otherwise a load
    // into `app.db` alone could cancel it in just that file, and only one of the two databases would be restored.
    const owner = keysChunk === undefined ? session.id : -session.id;
    // The first chunk of a load deletes the chunks of earlier loads, which would waste space on every node.
    let droppedBytes = 0;
    if (chunk !== null && session.sequence === 1) {
      const earlier = `FROM _trivet_load WHERE sign(session) = ${Math.sign(owner)}`;
      droppedBytes = Number(this.#file.readNumber(`SELECT total(length(chunk)) ${earlier}`));
      this.#file.run(`DELETE ${earlier}`);
    } else if (!this.#hasBegun(owner)) return SUPERSEDED;
    if (chunk !== null) {
      this.#file.run("INSERT INTO _trivet_load VALUES (?, ?, ?)", [index, owner, chunk]);
      this.#assembled.follow(owner, session.sequence === 1);
      return { ...NOTHING_CHANGED, rowsAffected: droppedBytes };
    }
    try {
      const rowsAffected = this.#assembled.complete(owner) ? this.#load(command) : 0;
      this.#file.run("DELETE FROM _trivet_load WHERE session = ?", [owner]);
      return { ...NOTHING_CHANGED, rowsAffected };
    } catch (error) {
      const result = toErrorResult(error);
      this.#file.statements.clear();
      // SQLite rolls back automatically after some errors.
      if (this.#file.connection.inTransaction) this.#file.run("ROLLBACK");
      this.#file.begin();
      this.#file.run("DELETE FROM _trivet_load WHERE session = ?", [owner]);
      return result;
    } finally {
      this.#assembled.remove();
    }
  }

  /** Drops the chunks of interrupted loads. `timeMs` is the time of the entry that is being applied. */
  forgetAbandoned(timeMs: number): void {
    this.#waitingBytes = undefined;
    this.#file.run(
      "DELETE FROM _trivet_load WHERE abs(session) NOT IN (SELECT abs(id) FROM _trivet_sessions WHERE used_ms > ?)",
      [timeMs - ABANDONED_AFTER_MS],
    );
    const { session } = this.#assembled;
    if (session !== null && !this.#hasBegun(session)) this.#assembled.remove();
  }

  #hasBegun(session: number): boolean {
    return this.#file.readNumber("SELECT 1 FROM _trivet_load WHERE session = ? LIMIT 1", [session]) !== null;
  }

  #load(command: LoadCommand): number {
    return withReadOnly(this.#file.connection.wasm, this.#assembled.path, (source) => {
      requireDatabase(source);
      return this.#install(source, command);
    });
  }
}

/** Checks an uploaded database. Reports corruption as a `StatementError`, because a corrupt upload is no fault of this node's disk. */
export function requireDatabase(source: SqliteConnection): void {
  try {
    requireIntact(source);
  } catch (error) {
    if (!(error instanceof SqliteError) || !error.isDamage) throw error;
    throw new StatementError("not-a-database", `The file is not a valid SQLite database: ${error.message}.`);
  }
}
