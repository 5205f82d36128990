import { hash } from "node:crypto";
import { join } from "node:path";
import { invariant } from "../../../platform/invariant.ts";
import { KEYS_LOAD_NAME } from "../backup/database-loader.ts";
import { ReplacedFiles } from "../backup/replaced-files.ts";
import { copyReservedTables, RESTORED_NAME, removeRestored, swapRestored } from "../backup/restored-file.ts";
import { COMMAND, endOfLoad } from "../command.ts";
import { KvError, type KvView } from "../data/kv.ts";
import { COMMIT_BYTES_MAX, COMMIT_ENTRIES_MAX, COMMIT_WRITTEN_BYTES_MAX } from "../data/limits.ts";
import { REPLACED_KEY } from "../data/replaced.ts";
import type { PinnedState } from "../data/snapshot.ts";
import { StatementError } from "../data/statement-error.ts";
import { TIME_ZONE_KEY } from "../data/time-zone.ts";
import {
  type Baseline,
  type Command,
  type EntryOutcome,
  isBatchOf,
  type LogPosition,
  NO_OUTCOME,
  type ObjectsCommand,
  type ResultDigest,
  type StateRequest,
  type StateResponse,
  type StoreEntry,
} from "../data/types.ts";
import { DatabaseFile } from "../engine/database-file.ts";
import { findEngineInternals } from "../engine/engine-internals.ts";
import type { SqliteWasm } from "../engine/sqlite-wasm.ts";
import { entryBytes, type KnownResult, type StoreState, type WorkerOptions } from "../worker-protocol.ts";
import { APP_SCHEMA, AppFile } from "./app-file.ts";
import { openBaseline, saveBaseline } from "./baseline.ts";
import { readTimeZone } from "./read-time-zone.ts";
import { readSchemaTraits } from "./schema-traits.ts";
import { STATE_SCHEMA, StateFile } from "./state-file.ts";

/** The page caches must hold all pages that change between two commits. Otherwise SQLite would write those pages several times. */
const APP_CACHE_KIB = 4096;
const STATE_CACHE_KIB = 2048;
const UNKNOWN_DIGESTS = new Uint8Array(64);

/**
 * Combines the two databases into one state machine. It runs in the worker, and all its methods are synchronous.
 * Entries are applied in one SQLite transaction per file, which `commit` ends. Each file tracks its own position and skips entries that it
 * already has, so a crash between the two commits is harmless.
 */
export class StateMachine {
  readonly #wasm: SqliteWasm;
  readonly #directory: string;
  readonly #openApp: (name: string) => AppFile;
  /** The user's database. A restore assigns a new `AppFile` to this field. */
  app: AppFile;
  /** True while `app` is still the file `restored.db`. The next commit renames that file to `app.db`. */
  #isRestoring = false;
  readonly #state: StateFile;
  readonly #replaced: ReplacedFiles;
  readonly #knownResults: readonly KnownResult[];
  #baseline: Baseline;
  #applied: LogPosition;
  #lastTimeMs: number;
  /** The durable position of both files while they are pinned. */
  #pinnedAt: LogPosition | null = null;
  /** Cached figures about `state.db`, which save several queries on each SQL write. Reset to null when `state.db` changes. */
  #stateView: { readonly kv: KvView; readonly bytes: number; readonly freeBytes: number } | null = null;
  #uncommittedEntries = 0;
  #uncommittedBytes = 0;
  /** The total bytes that SQLite had written to disk as of the last commit. */
  #writtenBefore = 0;

  constructor(
    wasm: SqliteWasm,
    options: Pick<WorkerOptions, "directory" | "knownResults" | "isFirst" | "pinnedAt" | "snapshots">,
  ) {
    this.#wasm = wasm;
    const internals = findEngineInternals(wasm);
    const { directory } = options;
    this.#directory = directory;
    const open = (name: string, cacheKib: number, schema: readonly string[]) => {
      const path = join(directory, name);
      const snapshots = options.snapshots.filter(({ databasePath }) => databasePath === path);
      const mayBeDamaged = options.isFirst;
      return new DatabaseFile(wasm, internals, { path, cacheKib, schema, mayBeDamaged, snapshots });
    };
    removeRestored(directory);
    this.#openApp = (name) => new AppFile(open(name, APP_CACHE_KIB, APP_SCHEMA), directory);
    this.app = this.#openApp("app.db");
    this.#replaced = new ReplacedFiles(wasm, directory, () => this.#state.revisionOf(REPLACED_KEY));
    this.#state = new StateFile(
      open("state.db", STATE_CACHE_KIB, STATE_SCHEMA),
      join(directory, KEYS_LOAD_NAME),
      () => this.#replaced.keepKeys(this.#state.file.connection),
    );
    this.#tidyReplaced(this.#state.file.committed.index);
    if (options.pinnedAt !== null) this.setPin(options.pinnedAt);
    this.app.file.maybeShrinkLog();
    const [state, app] = this.files;
    this.#baseline = openBaseline(state, app);
    this.#applied = earlier(app.committed, state.committed);
    this.#lastTimeMs =
      app.committed.index <= state.committed.index ? app.committedTimeMs : state.committedTimeMs;
    this.#readTimeZone();
    this.#knownResults = options.knownResults;
  }

  /** The last entry applied to both files. */
  get applied(): LogPosition {
    return this.#applied;
  }

  get state(): StoreState {
    const [state, app] = this.files;
    const { format, configuration, terms } = this.#state;
    this.#stateView ??= { kv: this.#state.kv, bytes: state.bytes, freeBytes: state.freeBytes };
    const { kv, bytes, freeBytes } = this.#stateView;
    const dataBytes = app.bytes;
    const fileBytes = dataBytes + bytes;
    return {
      applied: this.#applied,
      newest: [app.committed, state.committed].reduce(later, this.#applied),
      format,
      objects: this.#state.objectsAt(this.#applied.index),
      kv,
      stream: this.app.stream.view,
      schema: this.app.schema,
      size: { fileBytes, usedBytes: fileBytes - app.freeBytes - freeBytes },
      dataBytes,
      lastTimeMs: this.#lastTimeMs,
      digest: this.#digest,
      configuration,
      terms,
      baseline: this.#baseline,
    };
  }

  /** `state.db` and `app.db`, in the order in which they commit. */
  get files(): readonly [state: DatabaseFile, app: DatabaseFile] {
    return [this.#state.file, this.app.file];
  }

  get pinnedAt(): LogPosition | null {
    return this.#pinnedAt;
  }

  get #digest(): ResultDigest {
    const files = [this.app.file, this.#state.file];
    const { index } = this.#applied;
    const isKnown = files.every(({ committed }) => committed.index <= index);
    const digests = isKnown ? Buffer.concat(files.map(({ digest }) => digest)) : UNKNOWN_DIGESTS;
    return { index: isKnown ? index : 0, hash: hash("sha256", digests, "buffer") };
  }

  /** The size of the commands that are applied but not committed. */
  get uncommittedBytes(): number {
    return this.#uncommittedBytes;
  }

  /** True if enough work has accumulated to commit now. */
  get shouldCommit(): boolean {
    const spilledBytes = this.#wasm.writes.bytes - this.#writtenBefore;
    return (
      this.#uncommittedEntries >= COMMIT_ENTRIES_MAX ||
      this.#uncommittedBytes >= COMMIT_BYTES_MAX ||
      (spilledBytes > 0 &&
        spilledBytes >= Math.min(COMMIT_WRITTEN_BYTES_MAX, this.app.file.walBytesAffordable)) ||
      this.app.runner.hasChangedSchema
    );
  }

  /** True if `commit` must be called before this command is applied. */
  mustCommitBefore(command: Uint8Array): boolean {
    // The command that finishes a restore needs its own transaction, because a savepoint would keep all replaced pages in memory.
    return endOfLoad(command) !== null || this.app.hasVirtualTableOpen;
  }

  /**
   * Applies the next log entry, but never commits. If the worker committed and then died before reporting the result, that result would
   * be lost, because a replay skips committed entries. Throws `TransactionLostError`, and errors that are local to this box, such as a bad
   * disk. The state machine is unusable after either.
   */
  apply(entry: StoreEntry): EntryOutcome {
    invariant(
      entry.index === this.#applied.index + 1,
      `entry ${entry.index} applied after ${this.#applied.index}`,
    );
    const ran = entry.command === null ? NO_OUTCOME : this.#run(entry.index, COMMAND.decode(entry.command));
    if (entry.command === null) this.#stateView = null;
    if (entry.term > this.#applied.term) this.#state.beginTerm(entry);
    if (entry.configuration !== undefined) this.#state.saveConfiguration(entry.index, entry.configuration);
    if (entry.index === 1 && entry.configuration !== undefined && !this.app.has(entry.index))
      this.app.beginFirstTimeline(entry.configuration);
    if (this.app.runner.hasChangedSchema) this.app.schema = readSchemaTraits(this.app.file, this.app.capture);
    this.#applied = { index: entry.index, term: entry.term };
    this.#uncommittedEntries += 1;
    this.#uncommittedBytes += entryBytes([entry]);
    return ran;
  }

  /** Commits the SQLite transactions. They are not durable until `checkpoint`. */
  commit(): void {
    for (const file of this.files) {
      if (file.committed.index < this.#applied.index) file.commit(this.#applied, this.#lastTimeMs);
    }
    this.#stateView = null;
    this.#uncommittedEntries = 0;
    this.#uncommittedBytes = 0;
    this.#writtenBefore = this.#wasm.writes.bytes;
    if (this.#isRestoring) this.#swapRestored();
    if (this.app.runner.hasChangedSchema) this.app.runner.reloadSchema();
    this.app.file.maybeShrinkLog();
  }

  /**
   * Commits, and makes both files durable unless they are pinned. Also shrinks each file by up to `vacuumPages` free pages.
   * Returns the durable position.
   */
  checkpoint(vacuumPages = 0): LogPosition {
    this.commit();
    if (this.#pinnedAt !== null) return this.#pinnedAt;
    for (const file of this.files) {
      if (vacuumPages > 0) file.run(`PRAGMA incremental_vacuum(${vacuumPages})`);
      file.checkpoint();
    }
    return earlier(this.app.file.committed, this.#state.file.committed);
  }

  /** Commits, and makes the entry at `index` the baseline. */
  confirmRows(index: number): void {
    this.commit();
    this.#baseline = saveBaseline(this.#state.file, { ...this.#baseline, index });
  }

  /** Checkpoints, and then keeps the files unchanged until the pin is released. */
  pin(): PinnedState {
    const position = this.checkpoint();
    this.setPin(position);
    const sums = { "app.db": this.app.file.pages.table, "state.db": this.#state.file.pages.table };
    const { newest, configuration, terms } = this.state;
    return { position, newest, configuration, terms, sums };
  }

  /** Pins both files at `position`, or releases the pin if it is null. */
  setPin(position: LogPosition | null): void {
    this.#pinnedAt = position;
    for (const file of this.files) file.setPinned(position !== null);
  }

  /** Reads `state.db` or the stream. A `KvError` is rethrown as a `StatementError` with the same code. */
  readState(request: StateRequest): StateResponse {
    if (request.kind === "history" && request.space === "stream")
      return { kind: request.kind, ...this.app.stream.history(request.revision, request.limits) };
    if (request.kind === "own") return { kind: request.kind, ...this.app.stream.own(request.after) };
    if (request.kind === "progress") return { kind: request.kind, ...this.app.progress };
    if (request.kind === "reader" || request.kind === "retained" || request.kind === "agenda")
      return this.app.readers.read(request);
    try {
      return this.#state.read(request, this.#applied.index);
    } catch (error) {
      throw error instanceof KvError ? new StatementError(error.code, error.message) : error;
    }
  }

  close(): void {
    this.setPin(null);
    this.checkpoint();
    for (const file of this.files) file.close();
  }

  #run(index: number, command: Command): EntryOutcome {
    this.#lastTimeMs = command.timeMs;
    if (command.kind !== "batch" || command.of === "kv") this.#stateView = null;
    switch (command.kind) {
      case "batch": {
        if (isBatchOf("kv", command)) return this.#state.writeKv(index, command);
        if (isBatchOf("stream", command)) return this.app.writeStream(index, command);
        invariant(isBatchOf("sql", command), "a batch is of an unknown kind");
        const known = this.#knownResults.filter((each) => each.index === index);
        return this.app.writeSql(index, command, known);
      }
      case "open-session": {
        const files = [this.app, this.#state].filter((file) => !file.has(index));
        return files.reduce((_, file) => file.openSession(index, command), NO_OUTCOME);
      }
      case "load": {
        const sql = this.app.load(index, command);
        const keys = this.#state.load(index, command);
        if (this.app.isSuperseded) this.#adoptRestored(index, command.timeMs);
        return { ...sql, results: [...sql.results, ...keys.results] };
      }
      case "clock-leap":
        for (const file of [this.app, this.#state]) if (!file.has(index)) file.moveSessions(command.leapMs);
        return NO_OUTCOME;
      case "upgrade":
        this.#state.upgrade(index, command.format);
        this.app.upgrade(index, command);
        return NO_OUTCOME;
      case "objects": {
        if (!this.app.has(index)) this.#copyTimeZone(command);
        const outcome = this.#state.write(index, command);
        if (command.writes.some((write) => "key" in write && write.key.name === REPLACED_KEY.name))
          this.#tidyReplaced(index);
        return outcome;
      }
    }
  }

  /** `index` is the position of `state.db`. After a crash, `app.db` may have been replaced at a later one. */
  #tidyReplaced(index: number): void {
    this.#replaced.removeReleased((revision) => revision > index && this.app.has(revision));
    this.#replaced.finishTables();
  }

  /**
   * Copies a time zone change into `app.db`. Replayed SQL must see the zone as of its own log position, so it cannot use the zone in
   * `state.db`, which may be ahead after a crash. A write whose precondition fails is not copied. Agents use only one precondition on the
   * zone: revision 0, which requires that no zone has been set yet.
   */
  #copyTimeZone({ writes }: ObjectsCommand): void {
    const { file } = this.app;
    for (const write of writes) {
      if (write.kind !== "put" || write.key.kind !== TIME_ZONE_KEY.kind) continue;
      if (write.revision === 0 && file.readMeta("time_zone") !== null) continue;
      file.begin();
      file.writeMeta("time_zone", write.body);
      this.#readTimeZone();
    }
  }

  #readTimeZone(): void {
    this.#wasm.timeZone = readTimeZone(this.app.file.connection);
  }

  /** Switches to `restored.db`, and rolls this entry back in the old file. `SqliteStore.apply` has already ended any open snapshot. */
  #adoptRestored(index: number, timeMs: number): void {
    const old = this.app.file;
    const { formats } = this.app.capture;
    copyReservedTables(old, this.#directory);
    old.run("ROLLBACK");
    this.setPin(null);
    old.checkpoint();
    old.close();
    this.#replaced.keepTables(this.#state.file.connection);
    this.app = this.#openApp(RESTORED_NAME);
    this.#isRestoring = true;
    // Scrub the whole file to compute its page checksums.
    for (let page: number | null = 1; page !== null;) page = this.app.file.pages.scrub(page).next;
    this.app.continueRestored(formats.keys(), index, timeMs);
    // Report a schema change to force a commit before the next entry. That commit renames `restored.db` to `app.db`.
    this.app.runner.noteSchemaChange();
  }

  #swapRestored(): void {
    this.app.file.checkpoint();
    this.app.file.close();
    swapRestored(this.#directory);
    this.#replaced.finishTables();
    this.app = this.#openApp("app.db");
    this.#isRestoring = false;
  }
}

function earlier(a: LogPosition, b: LogPosition): LogPosition {
  return a.index <= b.index ? a : b;
}

function later(a: LogPosition, b: LogPosition): LogPosition {
  return a.index >= b.index ? a : b;
}
