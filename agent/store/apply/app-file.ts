import { join } from "node:path";
import { addDatabase } from "../backup/add-database.ts";
import { DatabaseLoader, LOAD_NAME, LOAD_SCHEMA } from "../backup/database-loader.ts";
import { stageRestored } from "../backup/restored-file.ts";
import { type LoadCommand, NOTHING_RAN, type RanCommand } from "../data/types.ts";
import type { DatabaseFile } from "../engine/database-file.ts";
import type { EngineInternals } from "../engine/engine-internals.ts";
import { CommandRunner } from "./command-runner.ts";
import { ReplicatedDatabase } from "./replicated-database.ts";
import { SESSION_SCHEMA } from "./session-table.ts";

/** Reserved tables of `app.db`. */
export const APP_SCHEMA = [...SESSION_SCHEMA, ...LOAD_SCHEMA];

/** `app.db`, which holds the user's tables. */
export class AppFile extends ReplicatedDatabase {
  readonly runner: CommandRunner;
  readonly #loader: DatabaseLoader;
  #isSuperseded = false;

  constructor(file: DatabaseFile, internals: EngineInternals, directory: string) {
    super(file);
    this.runner = new CommandRunner(file, internals);
    const { connection } = file;
    const loadPath = join(directory, LOAD_NAME);
    this.#loader = new DatabaseLoader(file, loadPath, (source, { adds }) => {
      if (adds) return internals.unguarded(connection, () => addDatabase(connection, source));
      const rows = stageRestored(source, loadPath, directory);
      this.#isSuperseded = true;
      return rows;
    });
  }

  /** True once `load` has staged a database that is to replace this file. */
  get isSuperseded(): boolean {
    return this.#isSuperseded;
  }

  /** Applies the part of a load that belongs to `app.db`. */
  load(index: number, command: LoadCommand): RanCommand {
    if (this.has(index)) return NOTHING_RAN;
    return this.execute(index, command, () => {
      const result = this.#loader.run(command, index);
      if (command.piece === null) this.runner.noteSchemaChange();
      return { results: [result] };
    });
  }

  override openSession(index: number, timeMs: number): RanCommand {
    const ran = super.openSession(index, timeMs);
    this.#loader.forgetAbandoned(timeMs);
    return ran;
  }
}
