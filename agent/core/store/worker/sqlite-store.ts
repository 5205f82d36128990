import { access, rm, stat } from "node:fs/promises";
import { join } from "node:path";
import type { Context } from "../../../platform/async/context.ts";
import { AGAIN, retry } from "../../../platform/async/retry.ts";
import { Scope } from "../../../platform/async/scope.ts";
import type { Directory } from "../../../platform/files/directory.ts";
import { NodeDirectory } from "../../../platform/files/node-directory.ts";
import { messageOf, TrivetError } from "../../../platform/trivet-error.ts";
import { writeBackup } from "../backup/write-backup.ts";
import { endOfLoad, isHashRows } from "../command.ts";
import { QUERIES_MAX, VACUUM_STEP_PAGES } from "../data/limits.ts";
import { sharedCells } from "../data/shared-cells.ts";
import {
  SNAPSHOT_FILES,
  type SnapshotManifest,
  type SnapshotReceiver,
  type StoreSnapshot,
} from "../data/snapshot.ts";
import type {
  BatchCommand,
  CommandResult,
  LogPosition,
  Query,
  QueryResponse,
  ResponseTo,
  RowsHash,
  SessionGuard,
  SqlWrite,
  Stamp,
  StateRequest,
  StoreEntry,
} from "../data/types.ts";
import { RowHashing } from "../snapshot/row-hashing.ts";
import { SnapshotInstaller } from "../snapshot/snapshot-installer.ts";
import { SnapshotSource } from "../snapshot/snapshot-source.ts";
import { recoverInstall } from "../snapshot/swap-databases.ts";
import {
  type BackupOptions,
  type Draft,
  type DryRunOptions,
  type DryRunResult,
  type ReadView,
  type Store,
  type StoreQueryOptions,
  storeFailed,
} from "../store.ts";
import {
  type Method,
  packEntries,
  type ReadMethod,
  type WorkerEvent,
  type WorkerMethods,
} from "../worker-protocol.ts";
import { type CallOptions, CallTimeouts, tooManyQueries } from "./call-timeouts.ts";
import { DamageAlarm, scrubForever } from "./damage.ts";
import { QueryRunner, REPORTS_FOLDER } from "./query-runner.ts";
import { StoreView } from "./store-view.ts";
import { WorkerDraft } from "./worker-draft.ts";
import { type Call, WorkerSupervisor } from "./worker-supervisor.ts";
import { runFileThread, storeWorkerUrl } from "./worker-thread.ts";

/** How long a backup waits for the readers of an older snapshot. The site starts backups by itself, for example after each restore. */
const OLDER_SNAPSHOT_MS = 30_000;
const OLDER_SNAPSHOT_POLL_MS = 100;

interface SqliteStoreOptions extends Pick<Context, "clock" | "logger"> {
  /** Must exist, and the caller must hold its lock. */
  readonly directory: string;
  /** The worker's entry point; `storeWorkerUrl()` by default. */
  readonly workerUrl?: URL;
  /** Access to `directory` for snapshots; the file system by default. */
  readonly files?: Directory;
  /** Preserves the closed databases before a snapshot replaces them, if `SnapshotReceiver.install` asks for that. Must not reject. */
  readonly keepFiles?: (() => Promise<void>) | undefined;
  /** Called if the store fails after it has opened. The failure is permanent: all calls then reject with the error. */
  readonly onFailed?: ((error: TrivetError) => void) | undefined;
}

/**
 * Opens or creates `app.db` and `state.db`. If a crash interrupted the installation of a snapshot, completes the installation first.
 * Rejects with `store-failed`, or with `store-damaged` if the files are corrupt.
 */
export async function openSqliteStore(options: SqliteStoreOptions): Promise<Store> {
  const { directory, workerUrl = storeWorkerUrl(), keepFiles, onFailed } = options;
  let store: SqliteStore;
  try {
    // Do not create a missing directory. If its disk is merely not mounted, this node would mistake itself for a new one.
    await access(directory);
    await rm(join(directory, REPORTS_FOLDER), { recursive: true, force: true });
    const files = options.files ?? (await NodeDirectory.open(directory));
    store = new SqliteStore(
      { ...options, workerUrl, keepFiles, onFailed, files },
      await recoverInstall(files),
    );
  } catch (error) {
    if (error instanceof TrivetError) throw error;
    throw storeFailed("store-failed", `unable to open ${directory}: ${messageOf(error)}`);
  }
  await store.open();
  return store;
}

const ignore = (): void => undefined;

/** Implements `Store` on SQLite. It enforces limits on callers and delegates the work to the worker thread. */
class SqliteStore extends StoreView implements Store {
  readonly #options: Required<SqliteStoreOptions>;
  /** Closes when the store closes or fails. */
  readonly #scope: Scope;
  readonly #worker: WorkerSupervisor;
  readonly #timeouts: CallTimeouts;
  readonly #queries: QueryRunner;
  readonly #alarm: DamageAlarm;
  readonly #source: SnapshotSource;
  readonly #installer: SnapshotInstaller;
  readonly #rows: RowHashing;
  #lastDraftId = 0;
  #scrubbing: Scope | undefined;
  #closed: Promise<void> | undefined;

  constructor(options: Required<SqliteStoreOptions>, pendingInstall: LogPosition | null) {
    super();
    const { files, logger, clock, workerUrl, onFailed } = options;
    this.#options = options;
    // Ignore errors of the scrub task. It fails only if the store has stopped, and the next call to the store reports that.
    this.#scope = new Scope(clock, ignore);
    this.#alarm = new DamageAlarm({ scope: this.#scope, logger });
    this.#worker = new WorkerSupervisor({
      ...options,
      recovery: () => this.recovery,
      onEvent: (event) => this.#onEvent(event),
      onFailed: (error) => {
        void this.#scope.close();
        onFailed?.(error);
      },
    });
    this.#timeouts = new CallTimeouts(clock, this.#worker);
    this.#queries = new QueryRunner({
      scope: this.#scope,
      directory: options.directory,
      workerUrl,
      query: (query, view, limits) => this.#read(limits, "query", query, view),
      takeSnapshot: (handle) => this.#worker.call("takeSnapshot", handle).result,
    });
    this.#source = new SnapshotSource({
      directory: files,
      clock,
      pin: () => this.#worker.call("pin").result,
      unpin: () => this.#worker.call("unpin").result.catch(ignore),
      reportDamage: (found) => this.#alarm.found(found, 1),
    });
    this.#installer = new SnapshotInstaller({
      directory: files,
      check: (paths) => runFileThread(workerUrl, clock, { kind: "check", paths }),
      pendingInstall,
      replaceFiles: (swap, keepsOld) => this.#replaceFiles(swap, keepsOld),
    });
    const paths = SNAPSHOT_FILES.map((name) => join(options.directory, name));
    this.#rows = new RowHashing({
      openSnapshot: () => this.openSnapshot(),
      hashFiles: (signal) => runFileThread(workerUrl, clock, { kind: "hash", paths }, signal),
    });
  }

  async open(): Promise<void> {
    await this.#worker.call("ping").result;
    this.#restartScrubbing();
  }

  get silentMs(): number {
    return this.#worker.silentMs;
  }

  get hungMs(): number {
    return this.#worker.hungMs;
  }

  get toleratedDamage(): string | null {
    return this.#alarm.damage;
  }

  async acceptDamage(): Promise<void> {
    await this.#call("acceptDamage").result;
    this.#alarm.clear();
    this.#source.end("the node resumed with a corrupt replica");
    this.#restartScrubbing();
  }

  apply(entries: readonly StoreEntry[]): Promise<readonly CommandResult[]> {
    const end = 1 + entries.findIndex(({ command }) => command !== null && isHashRows(command));
    return end === 0 ? this.#apply(entries) : this.#applyAndHash(entries.slice(0, end), entries.slice(end));
  }

  /** Pins the files between the two lists of entries, so that the hash covers the first and none of the second. */
  async #applyAndHash(
    hashed: readonly StoreEntry[],
    later: readonly StoreEntry[],
  ): Promise<readonly CommandResult[]> {
    const results = this.#apply(hashed);
    this.#rows.start(hashed.at(-1)?.index ?? 0);
    return (await Promise.all([results, later.length > 0 ? this.apply(later) : []])).flat();
  }

  rowsHashAt(index: number): RowsHash | null {
    return this.applied.index < index ? null : this.#rows.resultAt(index);
  }

  async confirmRows(index: number): Promise<void> {
    await this.#call("confirmRows", index).result;
  }

  async #apply(entries: readonly StoreEntry[]): Promise<readonly CommandResult[]> {
    this.#requireOpen();
    for (const { command } of entries) {
      const load = command && endOfLoad(command);
      if (!load || load.adds) continue;
      this.#source.end("a database is being restored");
      this.#queries.endSnapshots();
    }
    this.#queries.beforeApply();
    this.addUncommitted(entries);
    const call = this.#worker.call("apply", packEntries(entries));
    this.#timeouts.prioritize(call);
    await call.result;
    return this.takeResults(entries.length);
  }

  readState<Request extends StateRequest>(
    request: Request,
    options: StoreQueryOptions,
  ): Promise<ResponseTo<Request>> {
    return this.#read(options, "readState", request) as Promise<ResponseTo<Request>>;
  }

  query(query: Query, options: StoreQueryOptions): Promise<QueryResponse> {
    return this.#queries.query(query, options);
  }

  openReadView(): ReadView {
    this.#requireOpen();
    return this.#queries.openView();
  }

  hasResponse(session: SessionGuard, timeMs: number, options: StoreQueryOptions): Promise<boolean> {
    return this.#read(options, "hasResponse", session, timeMs);
  }

  async dryRun(batches: readonly BatchCommand<SqlWrite>[], options: DryRunOptions): Promise<DryRunResult> {
    const { clock } = this.#options;
    const { limit, timeoutMs, migrationMs, signal } = options;
    const started = sharedCells(1);
    const isMigrating = migrationMs === undefined ? null : sharedCells(1);
    const isExempt = (): boolean => isMigrating !== null && Atomics.load(isMigrating, 0) === 1;
    const dueMs = clock.nowMs() + timeoutMs;
    const isLate = (): boolean =>
      options.isLate(Atomics.load(started, 0)) || (!isExempt() && clock.nowMs() >= dueMs);
    try {
      const call = this.#call("dryRun", { batches, limit, started, isMigrating });
      this.#timeouts.prioritize(call, () => (isExempt() ? 0 : options.blockedMs()));
      await this.#timeouts.limit(call, { timeoutMs: migrationMs ?? timeoutMs, signal }, isLate);
      return { passed: Atomics.load(started, 0) + 1, error: null };
    } catch (error) {
      return { passed: Atomics.load(started, 0), error };
    }
  }

  openDraft(stamp: Stamp): Draft {
    this.#requireOpen();
    const { clock } = this.#options;
    return new WorkerDraft({
      id: ++this.#lastDraftId,
      stamp,
      clock,
      worker: this.#worker,
      timeouts: this.#timeouts,
    });
  }

  async checkpoint(): Promise<LogPosition> {
    return this.#call("checkpoint", 0).result;
  }

  async vacuum(): Promise<boolean> {
    for (;;) {
      this.#requireOpen();
      const { fileBytes, usedBytes } = this.size;
      if (usedBytes === fileBytes) return true;
      await this.#call("checkpoint", VACUUM_STEP_PAGES).result;
      if (this.size.fileBytes === fileBytes) return false;
    }
  }

  async openSnapshot(onProgress: () => void = ignore): Promise<StoreSnapshot> {
    this.#requireOpen();
    return await this.#source.open(onProgress);
  }

  async receiveSnapshot(manifest: SnapshotManifest): Promise<SnapshotReceiver> {
    this.#requireOpen();
    return await this.#installer.receive(manifest);
  }

  async openCurrentSnapshot(): Promise<StoreSnapshot> {
    await this.#rows.idle;
    const { index } = this.applied;
    const { clock } = this.#options;
    const endMs = clock.nowMs() + OLDER_SNAPSHOT_MS;
    return retry({ clock }, OLDER_SNAPSHOT_POLL_MS, async () => {
      const snapshot = await this.openSnapshot();
      if (snapshot.position.index >= index) return snapshot;
      await snapshot.close();
      if (clock.nowMs() < endMs) return AGAIN;
      throw new TrivetError(
        "store-busy",
        "A backup or another node is still reading an older snapshot. Try again later, or use another node.",
      );
    });
  }

  async backUp(
    path: string,
    { format, only, objects, replaced = {}, leaveBytes }: BackupOptions,
  ): Promise<void> {
    const sqlBytes = replaced.sql === undefined ? this.dataBytes : (await stat(replaced.sql)).size;
    const keysBytes = replaced.etcd === undefined ? this.kv.bytes : (await stat(replaced.etcd)).size;
    const snapshot = await this.openCurrentSnapshot();
    const hasSql = only === undefined || only === "sql";
    const hasKeys = format === "database" && (only === "etcd" || (only === undefined && keysBytes > 0));
    // An SQL export, or merging a full-text index, needs a temporary copy of the database.
    const isCopiedTwice = format === "sql" || this.schema.hasVirtualTable;
    // The open snapshot keeps both databases from changing, so the backup thread can read the live files.
    const appPath = join(this.#options.directory, "app.db");
    const statePath = join(this.#options.directory, "state.db");
    const sources = objects && {
      objectsPath: replaced.objects ?? statePath,
      messagesPath: appPath,
      // The tokens are always the present ones, so that no later backup undoes a revocation.
      tokensPath: objects.hasTokens ? statePath : null,
      ownKinds: objects.ownKinds,
    };
    const options = {
      path,
      format,
      leaveBytes,
      sqlPath: hasSql ? (replaced.sql ?? appPath) : null,
      keysPath: hasKeys ? (replaced.etcd ?? statePath) : null,
      objects: format === "database" ? (sources ?? null) : null,
      bytes: (hasSql ? (isCopiedTwice ? 2 : 1) * sqlBytes : 0) + (hasKeys ? keysBytes : 0),
    };
    await writeBackup(options, async (job) => {
      const problem = await runFileThread(this.#options.workerUrl, this.#options.clock, job);
      // Read one byte to check that the snapshot is still open. If it has ended, the files may have changed during the export.
      await snapshot.read("app.db", 0, 1);
      return problem;
    }).finally(() => snapshot.close());
  }

  get pendingInstall(): LogPosition | null {
    return this.#installer.pendingInstall;
  }

  async finishInstall(): Promise<void> {
    this.#requireOpen();
    await this.#installer.finishInstall();
  }

  close(): Promise<void> {
    this.#closed ??= this.#close();
    return this.#closed;
  }

  async #close(): Promise<void> {
    this.#rows.cancel();
    this.#source.end("the database was closed");
    void this.#scope.close();
    const received = this.#installer.close().catch((error: unknown) => {
      const message = "Failed to remove a partial snapshot. It will be removed at the next start.";
      this.#options.logger.log("warn", message, { reason: messageOf(error) });
    });
    await Promise.all([received, this.#worker.close()]);
  }

  #onEvent(event: WorkerEvent): void {
    this.update(event);
    if (event.kind === "found") this.#alarm.recordFindings(event.findings);
    if (event.kind === "committed" && event.hasOutgrownPin)
      this.#source.end("too much data was written during the transfer");
  }

  /** Restarts scrubbing with a fast first pass, because the findings of earlier passes no longer apply. */
  #restartScrubbing(): void {
    void this.#scrubbing?.close();
    const scope = this.#scope.child();
    scope.spawn(scrubForever(scope, (name, page) => this.#worker.call("scrub", name, page).result));
    this.#scrubbing = scope;
  }

  async #replaceFiles(swap: () => Promise<void>, keepsOld: boolean): Promise<void> {
    this.#requireOpen();
    this.#rows.cancel();
    this.#source.end("the source node installed a snapshot of its own");
    // The newest entries may still be only in the worker's memory.
    if (keepsOld) await this.checkpoint();
    await this.#worker.replaceFiles(async () => {
      this.#queries.endSnapshots();
      this.forgetFiles();
      if (keepsOld) await this.#options.keepFiles?.();
      await swap();
      this.#alarm.clear();
    });
  }

  #call<Name extends Method>(
    method: Name,
    ...args: Parameters<WorkerMethods[Name]>
  ): Call<ReturnType<WorkerMethods[Name]>> {
    this.#requireOpen();
    return this.#worker.call(method, ...args);
  }

  async #read<Name extends ReadMethod>(
    options: CallOptions,
    method: Name,
    ...args: Parameters<WorkerMethods[Name]>
  ): Promise<ReturnType<WorkerMethods[Name]>> {
    if (this.#timeouts.pending >= QUERIES_MAX) throw tooManyQueries();
    return await this.#timeouts.limit(this.#call(method, ...args), options);
  }

  #requireOpen(): void {
    if (this.#closed !== undefined) throw new TrivetError("store-closed", "The database is closed.");
  }
}
