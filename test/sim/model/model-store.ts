import {
  ChangePage,
  type Changes,
  type HistoryRequest,
  type KvChange,
  type KvPage,
  type KvView,
  type SpaceView,
} from "../../../agent/core/store/data/kv.ts";
import { STREAM_LIMITS } from "../../../agent/core/store/data/limits.ts";
import type {
  SnapshotFileName,
  SnapshotManifest,
  SnapshotReceiver,
  StoreSnapshot,
} from "../../../agent/core/store/data/snapshot.ts";
import { MESSAGE_BODY } from "../../../agent/core/store/data/stream.ts";
import type {
  BatchCommand,
  CommandResult,
  DraftStatement,
  LogPosition,
  Query,
  ResponseTo,
  ResultDigest,
  SessionGuard,
  SqlStatement,
  SqlWrite,
  StateRequest,
  StateResponse,
  StoredConfiguration,
  StoreEntry,
} from "../../../agent/core/store/data/types.ts";
import { parseStatements } from "../../../agent/core/store/sql/parse-statements.ts";
import type {
  ChangeListener,
  Draft,
  DryRunOptions,
  DryRunResult,
  ReadView,
  SchemaTraits,
  Store,
  StoreQueryOptions,
} from "../../../agent/core/store/store.ts";
import { FORMAT } from "../../../agent/platform/encoding/format.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";
import { askKv, kvChangeOf, kvViewOf } from "../../harness/store/kv-model-answers.ts";
import { DryRunWatch } from "../checks/dry-run-watch.ts";
import type { WrongResults } from "../faults/wrong-results.ts";
import { operationOf } from "./kv-sql.ts";
import { type Effect, type ModelFile, rowsOf } from "./model-file.ts";
import type { ModelFiles } from "./model-files.ts";
import { encodeObjectEvent } from "./model-objects.ts";
import { ModelReceiver } from "./model-receiver.ts";
import { imagesOf } from "./model-snapshot.ts";
import type { ModelWork } from "./model-work.ts";
import type { SimDiskSpace } from "./sim-disk-space.ts";

export interface ModelStoreOptions {
  readonly files: ModelFiles;
  /** The minimum size of a snapshot's files. */
  readonly snapshotBytesMin: number;
  /** Writes to these tables (see `kv-sql.ts`) need no dry run. */
  readonly plainTables: readonly string[];
  readonly work: ModelWork;
  /** Accounts for the disk space of an incoming snapshot. */
  readonly space: Pick<SimDiskSpace, "stage" | "unstage">;
  readonly results: WrongResults;
  /** Resolves after one pass over the files, and reports its progress to `onProgress`. */
  readonly readOver: (onProgress: () => void) => Promise<void>;
  readonly onInstalled: (position: LogPosition) => void;
  /** Called when an entry has been applied to a file. */
  readonly onApplied: (entry: StoreEntry, file: ModelFile, effect: Effect) => void;
}

/** The replicated state machine without SQLite: a few keys and values, objects, the key space, and what a crash does to them. */
export class ModelStore implements Store {
  /** All simulated boxes run one release, so their rows are never compared. */
  readonly baseline = { sqlite: "model", index: 0 };
  readonly #options: ModelStoreOptions;
  readonly #files: ModelFiles;
  #applied: LogPosition;
  readonly #work: ModelWork;
  readonly #listeners = new Set<ChangeListener>();
  /** The views as of the last notification of the listeners. */
  #views: Pick<Store, "objects" | "kv" | "stream">;
  readonly #dryRuns = new DryRunWatch();
  #openSnapshots = 0;
  #damage: string | null = null;

  constructor(options: ModelStoreOptions) {
    this.#options = options;
    this.#files = options.files;
    this.#work = options.work;
    this.#views = this.#currentViews();
    const plainTables = new Map(options.plainTables.map((name) => [name, { copies: 1, defaultBytes: 0 }]));
    this.schema = {
      plainTables,
      actingOnDelete: [],
      hasSequences: false,
      hasVirtualTable: false,
      captured: new Map(),
    };
    this.#applied = earlier(options.files.app.position, options.files.state.position);
  }

  get applied(): LogPosition {
    return this.#applied;
  }

  get newest(): LogPosition {
    return later(this.#files.app.position, this.#files.state.position);
  }

  readonly schema: SchemaTraits;
  readonly dataBytes = 0;

  apply(entries: readonly StoreEntry[]): Promise<readonly CommandResult[]> {
    return this.#work.do("change", () => {
      const changes: Record<keyof Changes, KvChange[]> = { objects: [], kv: [] };
      const results = entries.map((entry) => this.#apply(entry, changes));
      this.#notify(changes);
      return results;
    });
  }

  get toleratedDamage(): string | null {
    return this.#damage;
  }

  acceptDamage(): Promise<void> {
    return this.#work.do("change", () => {
      this.#files.app.acceptFlips();
      this.#files.state.acceptFlips();
      this.#damage = null;
    });
  }

  get silentMs(): number {
    return this.#work.silentMs;
  }

  /** The model is never slow without hanging. */
  get hungMs(): number {
    return this.silentMs;
  }

  /** The simulated disks do not count the model's data. */
  readonly size = { fileBytes: 0, usedBytes: 0 };

  async vacuum(): Promise<boolean> {
    return true;
  }

  query({ json }: Query, { timeoutMs }: StoreQueryOptions): Promise<CommandResult> {
    const keys = parseStatements(json).map((statement) => operationOf(statement).key);
    const read = () => keys.map((key) => rowsOf(this.#files.app.read(key)));
    return this.#work.do("read", read, timeoutMs);
  }

  openReadView(): ReadView {
    const values = this.#work.do("change", () => new Map(this.#files.app.state.values));
    // The view's queries report a store that has ended.
    values.catch(() => undefined);
    return {
      query: async ({ json }, timeoutMs) => {
        const frozen = await values;
        const keys = parseStatements(json).map((statement) => operationOf(statement).key);
        return this.#work.do("read", () => keys.map((key) => rowsOf(frozen.get(key) ?? null)), timeoutMs);
      },
      close: () => undefined,
    };
  }

  /** The seeds decide where the run ends early, and where it fails. */
  dryRun(batches: readonly BatchCommand<SqlWrite>[], { timeoutMs }: DryRunOptions): Promise<DryRunResult> {
    const dryRun = (): DryRunResult => {
      const draws = batches.flatMap(({ writes, seed }) => writes.map((_, nth) => seed[nth] ?? 0));
      const end = draws.findIndex((draw, nth) => draw < (nth > 0 ? 64 : 4));
      const passed = end < 0 ? draws.length : end;
      this.#dryRuns.passed(batches, passed);
      const fails = (draws[end] ?? 255) < 16;
      return {
        passed,
        error: fails ? new TrivetError("store-busy", "The model has failed a dry run.") : null,
      };
    };
    return this.#work.do("read", dryRun, timeoutMs).catch((error: unknown) => ({ passed: 0, error }));
  }

  /** Each step replays the earlier ones on the current data, as a real draft does after an interruption. */
  openDraft(): Draft {
    const logged: SqlStatement[] = [];
    const run = (statements: readonly DraftStatement[]): CommandResult => {
      const results = this.#files.app.tryOut([...logged, ...statements]).slice(logged.length);
      for (const { isLogged, ...statement } of statements) if (isLogged) logged.push(statement);
      return results;
    };
    return {
      logged,
      hasChangedSchema: false,
      run: (statements, { timeoutMs }) => this.#work.do("read", () => run(statements), timeoutMs),
      close: () => undefined,
    };
  }

  hasResponse(session: SessionGuard, timeMs: number, { timeoutMs }: StoreQueryOptions): Promise<boolean> {
    return this.#work.do("read", () => this.#files.app.hasResponse(session, timeMs), timeoutMs);
  }

  async checkpoint(): Promise<LogPosition> {
    if (this.#openSnapshots === 0) {
      await this.#work.do("change", () => this.#files.state.checkpoint());
      await this.#work.do("change", () => this.#files.app.checkpoint());
    }
    return earlier(this.#files.app.durable, this.#files.state.durable);
  }

  get lastTimeMs(): number {
    return this.#files.app.timeMs;
  }

  get terms(): readonly LogPosition[] {
    return this.#files.state.terms;
  }

  get configuration(): StoredConfiguration | null {
    return this.#files.state.configuration;
  }

  get digest(): ResultDigest {
    const { app, state } = this.#files;
    const isLevel = app.position.index === state.position.index;
    const hash = Buffer.alloc(32);
    if (!isLevel) return { index: 0, hash };
    hash.writeUInt32LE(app.state.hash, 0);
    hash.writeUInt32LE(state.state.hash, 4);
    return { index: app.position.index, hash };
  }

  get format(): number {
    return FORMAT;
  }

  get objects(): SpaceView {
    return this.#views.objects;
  }

  get kv(): KvView {
    return this.#views.kv;
  }

  get stream(): Store["stream"] {
    return this.#views.stream;
  }

  readState<Request extends StateRequest>(
    request: Request,
    options: { readonly timeoutMs: number },
  ): Promise<ResponseTo<Request>>;
  readState(request: StateRequest, { timeoutMs }: { readonly timeoutMs: number }): Promise<StateResponse> {
    return this.#work.do("read", () => this.#answer(request), timeoutMs);
  }

  #answer(request: StateRequest): StateResponse {
    const {
      objects,
      position: { index: revision },
    } = this.#files.state;
    const { kind } = request;
    if (kind === "get-object") return { kind, revision, object: objects.get(request.key) };
    if (kind === "list-objects") return { kind, revision, ...objects.list(request.range.kind) };
    if (kind === "history" && request.space === "objects")
      return { kind, ...objects.history(request, revision) };
    if (kind === "history" && request.space === "stream") return { kind, ...this.#readStream(request) };
    if (kind === "history") {
      // mark: model of the store: a watcher of the key space reads the history
    }
    return askKv(this.#files.state.kv, request);
  }

  #readStream({ revision: from, limits }: HistoryRequest): KvPage {
    const page = new ChangePage(limits);
    const event = Buffer.from(MESSAGE_BODY.encode({ atMs: 0, payload: Buffer.of(), details: Buffer.of() }));
    for (const [revision, topic] of this.#files.app.stream)
      if (revision >= from && !page.add({ revision, key: Buffer.from(topic), event })) break;
    const { revision, compactedRevision } = this.#currentViews().stream;
    return { changes: page.changes, revision: page.cutAfter ?? revision, compactedRevision };
  }

  #currentViews(): Pick<Store, "objects" | "kv" | "stream"> {
    const { position, objects, kv } = this.#files.state;
    const { stream } = this.#files.app;
    return {
      objects: { revision: position.index, compactedRevision: objects.compactedRevision },
      kv: kvViewOf(kv),
      stream: {
        revision: stream.at(-1)?.[0] ?? 0,
        compactedRevision: stream[0]?.[0] ?? 0,
        bytes: 0,
        unsentBytes: 0,
        outboxBytes: 0,
        ...STREAM_LIMITS,
      },
    };
  }

  #notify(changes: Changes | null): void {
    this.#views = this.#currentViews();
    for (const listener of this.#listeners) listener(changes);
  }

  onApplied(listener: ChangeListener): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }

  /** Verifies the checksums of all pages. */
  scrub(): void {
    if (!this.#files.isFlipped) return;
    // mark: model of the store: a flipped bit was found
    this.#damage = "The model finds a flipped bit.";
  }

  async openSnapshot(onProgress: () => void = () => undefined): Promise<StoreSnapshot> {
    await this.checkpoint();
    const { app, state } = this.#files;
    const { manifest, images } = await this.#work.do("transfer", () => {
      if (this.#files.isFlipped) {
        // mark: model of the store: a snapshot with a flipped bit was not given
        this.scrub();
        throw new TrivetError("snapshot-failed", "The model finds a flipped bit.");
      }
      // Take the current state. A real file changes under the reader only after its checkpoint.
      app.checkpoint();
      state.checkpoint();
      if (app.position.index !== state.position.index) {
        throw new TrivetError("snapshot-not-ready", "A file of the model is ahead of the other.");
      }
      const { configuration, terms } = state;
      const options = {
        position: this.#applied,
        configuration,
        terms,
        bytesMin: this.#options.snapshotBytesMin,
      };
      return imagesOf({ "app.db": app.pack(), "state.db": state.pack() }, options);
    });
    this.#openSnapshots += 1;
    await this.#options.readOver(onProgress);
    let isOpen = true;
    return {
      ...manifest,
      read: (name, offset, length) =>
        this.#work.do("transfer", () => Uint8Array.from(images[name].subarray(offset, offset + length))),
      close: async () => {
        if (isOpen) this.#openSnapshots -= 1;
        isOpen = false;
      },
    };
  }

  receiveSnapshot(manifest: SnapshotManifest): Promise<SnapshotReceiver> {
    const later = <T>(act: () => T) => this.#work.do("transfer", act);
    const install = (images: ReadonlyMap<SnapshotFileName, Buffer>) =>
      this.#install(manifest.position, images);
    const { space } = this.#options;
    return later(() => new ModelReceiver({ manifest, later, space, install }));
  }

  async openCurrentSnapshot(): Promise<never> {
    throw new Error("the model of the store makes no backups");
  }

  async backUp(): Promise<void> {
    throw new Error("the model of the store makes no backups");
  }

  get pendingInstall(): LogPosition | null {
    return this.#files.pendingInstall;
  }

  finishInstall(): Promise<void> {
    return this.#work.do("change", () => this.#files.finishInstall());
  }

  #install(position: LogPosition, images: ReadonlyMap<SnapshotFileName, Buffer>): Promise<void> {
    const installed = () => {
      this.#applied = position;
      this.#damage = null;
      this.#dryRuns.installed();
      if (this.#files.state.kv.revision > this.kv.revision) {
        // mark: model of the store: a snapshot brings revisions of the key space
      }
      this.#notify(null);
      this.#options.onInstalled(position);
    };
    return this.#work.doExclusively(this.#files.installSteps(position, images, installed));
  }

  async close(): Promise<void> {
    if (this.#work.isClosed) return;
    await this.checkpoint();
    this.#work.close();
  }

  #apply(entry: StoreEntry, changes: Record<keyof Changes, KvChange[]>): CommandResult {
    const { app, state } = this.#files;
    const { results, onApplied } = this.#options;
    const { index, term } = entry;
    if (index !== this.#applied.index + 1) {
      throw new Error(`entry ${index} applied after ${this.#applied.index}`);
    }
    this.#applied = { index, term };
    this.#dryRuns.applied(entry);
    let result: CommandResult = [];
    // A crash may have left one file ahead of the other. A file skips the entries that it already has.
    if (state.position.index < index) {
      const effect = state.apply(entry);
      onApplied(entry, state, effect);
      changes.objects.push(...effect.events.map(encodeObjectEvent));
      changes.kv.push(...effect.kvEvents.map(kvChangeOf));
      result = effect.result;
    }
    if (app.position.index >= index) return result;
    const effect = app.apply(entry, results);
    onApplied(entry, app, effect);
    return effect.result.length > 0 ? effect.result : result;
  }
}

function later(one: LogPosition, other: LogPosition): LogPosition {
  return one.index >= other.index ? one : other;
}

function earlier(one: LogPosition, other: LogPosition): LogPosition {
  return one.index <= other.index ? one : other;
}
