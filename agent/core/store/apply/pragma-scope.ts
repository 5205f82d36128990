import { refuseDoubleQuotedText, requireParents } from "../engine/database-check.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import { SCOPED_PRAGMAS, type ScopedPragma } from "../sql/pragma-check.ts";

/**
 * Tracks the PRAGMAs that a command sets for its own duration. PRAGMA foreign_keys is emulated, because SQLite ignores it inside a
 * transaction and one is always open. If foreign keys were turned off or deferred, they are all verified before enforcement resumes.
 */
export class PragmaScope {
  readonly #file: DatabaseFile;
  #areKeysOff = false;
  /** True if a statement has run without foreign keys since they were last checked. */
  #hasSkippedKeys = false;
  #isUsed = false;

  constructor(file: DatabaseFile) {
    this.#file = file;
  }

  /** Throws a `StatementError` if the PRAGMA re-enables foreign key checks while a key is violated. */
  apply({ name, isOn, isDefault }: ScopedPragma): void {
    const affectsKeys = name.endsWith("foreign_keys");
    if (affectsKeys && isDefault) this.#requireKeys();
    this.#isUsed = true;
    this.#set(name, isOn);
  }

  /** Calls `run` with foreign keys off. They are checked at the end of the command. */
  withoutKeys<T>(run: () => T): T {
    const wereOn = !this.#areKeysOff;
    this.#hasSkippedKeys = true;
    this.#set("foreign_keys", false);
    try {
      return run();
    } finally {
      this.#set("foreign_keys", wereOn);
    }
  }

  /** Ends the command. Throws a `StatementError` if a foreign key is violated, or if a view or trigger has a double-quoted string. */
  end(hasChangedSchema: boolean): void {
    this.#requireKeys();
    this.release();
    if (hasChangedSchema) refuseDoubleQuotedText(this.#file.connection);
  }

  /** Restores the defaults, whether or not the command succeeded. */
  release(): void {
    // Setting a PRAGMA empties the statement cache.
    if (this.#isUsed) for (const name of SCOPED_PRAGMAS) this.#set(name, name === "foreign_keys");
    this.#isUsed = false;
  }

  #requireKeys(): void {
    const { connection } = this.#file;
    // SQLite keeps counting a deferred violation that was fixed by replacing a table, so check the rows instead of trusting the count.
    const mayBeViolated =
      this.#areKeysOff || this.#hasSkippedKeys || this.#file.internals.deferredViolations(connection) > 0;
    if (mayBeViolated) requireParents(connection);
    this.#hasSkippedKeys = false;
  }

  #set(name: string, isOn: boolean): void {
    const { connection, statements } = this.#file;
    // The cached statements were compiled for the previous setting.
    statements.clear();
    if (name === "foreign_keys") {
      this.#file.internals.switchForeignKeys(connection, isOn);
      this.#areKeysOff = !isOn;
    } else {
      connection.run(`PRAGMA ${name} = ${isOn ? "ON" : "OFF"}`);
    }
  }
}
