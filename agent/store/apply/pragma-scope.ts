import { requireParents } from "../engine/database-check.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import { refuseDoubleQuotedText } from "../engine/double-quoted-text.ts";
import type { EngineInternals } from "../engine/engine-internals.ts";
import { SCOPED_PRAGMAS, type ScopedPragma } from "../sql/scoped-pragmas.ts";

/**
 * The scoped PRAGMAs that one command has set. PRAGMA foreign_keys is emulated, because SQLite ignores it inside a transaction and one is
 * always open. If foreign keys were turned off or deferred, all of them are verified before they are enforced again.
 */
export class PragmaScope {
  readonly #file: DatabaseFile;
  readonly #internals: EngineInternals;
  #areKeysOff = false;

  constructor(file: DatabaseFile, internals: EngineInternals) {
    this.#file = file;
    this.#internals = internals;
  }

  /** Throws a `StatementError` if the PRAGMA re-enables foreign key checks while a key is violated. */
  switch({ name, isOn, isUsual }: ScopedPragma): void {
    const affectsKeys = name.endsWith("foreign_keys");
    if (affectsKeys && isUsual) this.#requireKeys();
    this.#set(name, isOn);
  }

  /** Ends the command. Throws a `StatementError` if a foreign key is violated, or if a view or trigger has a double-quoted string. */
  end(hasChangedSchema: boolean): void {
    this.#requireKeys();
    this.release();
    if (hasChangedSchema) refuseDoubleQuotedText(this.#file.connection);
  }

  /** Restores the defaults, whether or not the command succeeded. */
  release(): void {
    for (const name of SCOPED_PRAGMAS) this.#set(name, name === "foreign_keys");
  }

  #requireKeys(): void {
    const { connection } = this.#file;
    // SQLite's counter misses deferred violations that were fixed by replacing a table, so check the rows themselves.
    const mayBeViolated = this.#areKeysOff || this.#internals.deferredViolations(connection) > 0;
    if (mayBeViolated) requireParents(connection);
  }

  #set(name: string, isOn: boolean): void {
    const { connection, statements } = this.#file;
    // The cached statements were compiled for the previous setting.
    statements.clear();
    if (name === "foreign_keys") {
      this.#internals.switchForeignKeys(connection, isOn);
      this.#areKeysOff = !isOn;
    } else {
      connection.run(`PRAGMA ${name} = ${isOn ? "ON" : "OFF"}`);
    }
  }
}
