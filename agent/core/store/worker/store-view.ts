import { invariant } from "../../../platform/invariant.ts";
import { hasEnded } from "../data/snapshot-handle.ts";
import type { CommandResult, LogPosition, StoreEntry } from "../data/types.ts";
import type { PageSnapshot } from "../engine/page-snapshot.ts";
import type { ChangeListener } from "../store.ts";
import {
  type KnownResult,
  packEntries,
  type Recovery,
  type StoreState,
  type WorkerEvent,
} from "../worker-protocol.ts";

/**
 * The main thread's mirror of the store, as of the last entry that a worker reported. The mirror also keeps everything that a new worker
 * needs to continue from that entry, so a worker can be terminated at any time.
 */
export class StoreView implements StoreState {
  // `update` assigns these fields. They are undefined until the worker has opened the files.
  declare readonly applied: StoreState["applied"];
  declare readonly newest: StoreState["newest"];
  declare readonly format: StoreState["format"];
  declare readonly objects: StoreState["objects"];
  declare readonly kv: StoreState["kv"];
  declare readonly stream: StoreState["stream"];
  declare readonly schema: StoreState["schema"];
  declare readonly size: StoreState["size"];
  declare readonly dataBytes: StoreState["dataBytes"];
  declare readonly lastTimeMs: StoreState["lastTimeMs"];
  declare readonly digest: StoreState["digest"];
  declare readonly configuration: StoreState["configuration"];
  declare readonly terms: StoreState["terms"];
  declare readonly baseline: StoreState["baseline"];
  readonly #listeners = new Set<ChangeListener>();
  /** Entries sent to the worker that SQLite has not committed yet. The list stays short, because the worker commits regularly. */
  #uncommitted: StoreEntry[] = [];
  #knownResults: readonly KnownResult[] = [];
  #pinnedAt: LogPosition | null = null;
  #snapshots: readonly PageSnapshot[] = [];
  /** Results that `takeResults` has not returned yet, in log order. */
  readonly #results: CommandResult[] = [];
  #areFilesNew = false;

  protected get recovery(): Recovery {
    const replay = this.#uncommitted.filter(({ index }) => index <= this.applied.index);
    return {
      replay: packEntries(replay),
      knownResults: this.#knownResults,
      pinnedAt: this.#pinnedAt,
      snapshots: this.#snapshots,
    };
  }

  /** See `Store.onApplied`. */
  onApplied(listener: ChangeListener): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }

  /** Records entries before they go to the worker. They must follow the previous ones without a gap. */
  protected addUncommitted(entries: readonly StoreEntry[]): void {
    invariant(!this.#areFilesNew, "entries are applied while a snapshot is installed");
    for (const entry of entries) {
      const { index } = this.#uncommitted.at(-1) ?? this.applied;
      invariant(entry.index === index + 1, `entry ${entry.index} follows entry ${index}`);
      this.#uncommitted.push(entry);
    }
  }

  /** Removes and returns the results of the oldest `count` applied entries. */
  protected takeResults(count: number): readonly CommandResult[] {
    return this.#results.splice(0, count);
  }

  /** Forgets everything about the old files, after a snapshot has replaced them. */
  protected forgetFiles(): void {
    const { index } = this.#uncommitted.at(-1) ?? this.applied;
    invariant(index === this.applied.index, "entries are applied while a snapshot is installed");
    this.#uncommitted = [];
    this.#knownResults = [];
    this.#pinnedAt = null;
    this.#areFilesNew = true;
  }

  protected update(event: WorkerEvent): void {
    switch (event.kind) {
      case "opened":
        Object.assign(this, event.state);
        if (this.#areFilesNew) for (const listener of this.#listeners) listener(null);
        this.#areFilesNew = false;
        break;
      case "applied":
        Object.assign(this, event.state);
        this.#results.push(...event.results);
        for (const listener of this.#listeners) listener(event.changes);
        break;
      case "checkpointed":
        Object.assign(this, event.state);
        break;
      case "committed":
        this.#uncommitted = this.#uncommitted.filter(({ index }) => index > event.index);
        this.#knownResults = this.#knownResults.filter(({ index }) => index > event.index);
        this.#pinnedAt = event.pinnedAt;
        break;
      case "snapshot":
        this.#snapshots = [...this.#snapshots.filter((each) => !hasEnded(each)), event.snapshot];
        break;
      case "transaction-lost":
        // mark: store: a statement lost the transaction of all uncommitted entries
        this.#knownResults = [...this.#knownResults, event.known];
        break;
    }
  }
}
