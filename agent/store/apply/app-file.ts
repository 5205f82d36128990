import { join } from "node:path";
import { addDatabase } from "../backup/add-database.ts";
import { DatabaseLoader, LOAD_NAME, LOAD_SCHEMA } from "../backup/database-loader.ts";
import { stageRestored } from "../backup/restored-file.ts";
import type { EntryOutcome, LoadCommand } from "../data/types.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import type { SchemaTraits } from "../store.ts";
import { CommandRunner } from "./command-runner.ts";
import { ReplicatedDatabase, SESSION_SCHEMA } from "./replicated-database.ts";
import { readSchemaTraits } from "./schema-traits.ts";

export const APP_SCHEMA = [...SESSION_SCHEMA, ...LOAD_SCHEMA];

/** `app.db`, which holds the user's tables. */
export class AppFile extends ReplicatedDatabase {
  readonly runner: CommandRunner;
  /** The state machine updates this after each entry that changes the schema. */
  schema: SchemaTraits;
  /** True once `load` has staged a database that is to replace this file. */
  isSuperseded = false;
  protected readonly loader: DatabaseLoader;

  constructor(file: DatabaseFile, directory: string) {
    super(file);
    this.runner = new CommandRunner(file);
    this.schema = readSchemaTraits(file);
    const { connection, internals } = file;
    const loadPath = join(directory, LOAD_NAME);
    this.loader = new DatabaseLoader(file, loadPath, (source, { adds }) => {
      if (adds) return internals.unguarded(connection, () => addDatabase(connection, source));
      const rows = stageRestored(source, loadPath, directory);
      this.isSuperseded = true;
      return rows;
    });
  }

  /**
   * True if a full-text table is buffering writes until the transaction ends. If so, commit before the next command, or its results could
   * differ between nodes: buffering is visible in changes() and the shadow tables, and nodes commit at different entries.
   */
  get hasVirtualTableOpen(): boolean {
    return this.schema.hasVirtualTable && this.runner.hasVirtualTableOpen();
  }

  /** Applies the part of a load that belongs to `app.db`. */
  load(index: number, command: LoadCommand): EntryOutcome {
    return this.execute(index, command, () => {
      const result = this.loader.run(command, index);
      if (command.chunk === null) this.runner.noteSchemaChange();
      return { results: [result] };
    });
  }
}
