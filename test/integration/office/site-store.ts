import { rmSync } from "node:fs";
import { join } from "node:path";
import { runQuery } from "../../../agent/core/store/apply/run-statement.ts";
import { StateMachine } from "../../../agent/core/store/apply/state-machine.ts";
import { exportDatabase } from "../../../agent/core/store/backup/export-database.ts";
import type {
  CommandResult,
  Query,
  QueryResponse,
  StateRequest,
  StateResponse,
  StoreEntry,
} from "../../../agent/core/store/data/types.ts";
import { loadSqliteWasm } from "../../../agent/core/store/engine/sqlite-wasm.ts";
import type { StoreState } from "../../../agent/core/store/worker-protocol.ts";
import { createScratchDirectory } from "./scratch-directory.ts";

const wasm = await loadSqliteWasm();

interface StoreView extends StoreState {
  query(query: Query): Promise<QueryResponse>;
  readState(request: StateRequest): Promise<StateResponse>;
}

/**
 * A site's real state machine on real files, in the test's own thread. A `StoreNode` starts a thread for each store and each backup, which
 * costs more than most cases do. This has the members of a `StoreNode` that `load`, `scan` and `messagesOf` use.
 */
export class SiteStore {
  readonly #directory = createScratchDirectory("trivet-site-");
  readonly #machine = new StateMachine(wasm, {
    directory: this.#directory,
    knownResults: [],
    isFirst: true,
    pinnedAt: null,
    snapshots: [],
  });

  get store(): StoreView {
    return {
      ...this.#machine.state,
      query: async (query) => runQuery(this.#machine.app.file, query, Date.now()),
      readState: async (request) => this.#machine.readState(request),
    };
  }

  /** Applies the entry that `create` returns for the next index. Resolves with the results of its writes. */
  async applyNext(create: (index: number) => StoreEntry): Promise<CommandResult> {
    const machine = this.#machine;
    const entry = create(machine.applied.index + 1);
    if (entry.command !== null && machine.mustCommitBefore(entry.command)) machine.commit();
    const { results } = machine.apply(entry);
    if (machine.shouldCommit) machine.commit();
    return results.flatMap((each) => (each.kind === "batch" ? each.results.flat() : each));
  }

  /** Returns the path of a new backup of the tables. */
  backUp(): string {
    const { index } = this.#machine.checkpoint();
    const path = join(this.#directory, `backup-${index}.db`);
    const problem = exportDatabase(wasm, {
      kind: "export",
      format: "database",
      sqlPath: join(this.#directory, "app.db"),
      keysPath: null,
      objects: null,
      path,
      tempPath: `${path}-temp`,
    });
    if (problem !== null) throw new Error(`The backup has failed: ${problem}`);
    return path;
  }

  remove(): void {
    this.#machine.close();
    rmSync(this.#directory, { recursive: true });
  }
}
