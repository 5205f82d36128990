import { setFlagsFromString } from "node:v8";
import { type MessagePort, parentPort, workerData } from "node:worker_threads";
import { isDiskFullError } from "../../../platform/files/directory.ts";
import { isDiskFull } from "../../../platform/files/disk-space.ts";
import { InvariantError, invariant } from "../../../platform/invariant.ts";
import { shrinkBufferPool } from "../../../platform/process/buffer-pool.ts";
import { isTrivetError, messageOf } from "../../../platform/trivet-error.ts";
import { TransactionLostError } from "../apply/command-runner.ts";
import { DraftRunner } from "../apply/draft-runner.ts";
import { dryRun } from "../apply/dry-run.ts";
import { StateMachine } from "../apply/state-machine.ts";
import {
  COMMIT_BYTES,
  COMMIT_DELAY_MS,
  COMMIT_DELAY_MS_MIN,
  COMMIT_WORK_MS_MAX,
  RESULT_MESSAGE_BYTES_MAX,
  UNREAD_BYTES_MAX,
  WORKER_MEMORY_MAX,
} from "../data/limits.ts";
import { SqliteError, StatementError } from "../data/statement-error.ts";
import type { EntryOutcome } from "../data/types.ts";
import { loadSqliteWasm, type SqliteWasm, withMemoryLimit } from "../engine/sqlite-wasm.ts";
import { queryUntil } from "../report/query-until.ts";
import {
  callFailed,
  type DraftStep,
  type FailureCause,
  isCancellable,
  isRead,
  isTrial,
  type PackedEntries,
  type StoreState,
  unpackEntries,
  type WorkerMethods,
  type WorkerOptions,
  type WorkerReport,
  type WorkerRequest,
  type WorkerResponse,
} from "../worker-protocol.ts";
import { responseBytes, resultBytes, WorkerControl } from "./worker-control.ts";
import type { FileJob, ServerOptions } from "./worker-thread.ts";

/** Responses to reads are batched. A batch is sent early if one read exceeds the time limit, or the batch exceeds the size limit. */
const GATHERED_MS_MAX = 1;
const GATHERED_BYTES_MAX = 64 * 1024;

/**
 * Runs SQLite on a worker thread, so that it never blocks the main thread. The worker runs calls in order and decides when to commit. It
 * reports everything that its successor would need, so it can be terminated at any time.
 */
class StoreWorker {
  readonly #port: MessagePort;
  readonly #control: WorkerControl;
  readonly #machine: StateMachine;
  readonly #drafts = new DraftRunner();
  readonly #wasm: SqliteWasm;
  readonly #directory: string;
  #commitTimer: NodeJS.Timeout | undefined;
  /** How long the uncommitted entries took to apply. */
  #uncommittedMs = 0;
  #committedAtMs = 0;
  #hasReportedPin = false;
  #hasReportedMemory = false;
  /** The state that was last reported to the main thread. Null until the `opened` report. */
  #reportedState: StoreState | null = null;
  #unsent: WorkerReport[] = [];
  #unsentBytes = 0;
  /** Set by the first failure. The worker then waits to be terminated. */
  #hasStopped = false;

  readonly #methods: WorkerMethods = {
    ping: () => undefined,
    apply: (entries) => this.#apply(entries),
    query: (query, view) => {
      const mustYield = (): boolean => this.#control.mustYield;
      return this.#read(() => queryUntil(mustYield, this.#machine.app.file, query, view), resultBytes);
    },
    takeSnapshot: (handle) => {
      this.#commit();
      const snapshot = this.#machine.app.file.takeSnapshot(handle);
      this.#unsent.push({ kind: "snapshot", snapshot });
      return snapshot;
    },
    readState: (request) => this.#read(() => this.#machine.readState(request), responseBytes),
    hasResponse: (session, timeMs) => this.#machine.app.hasResponse(session, timeMs),
    dryRun: (options) => dryRun(this.#machine.app, options),
    runDraft: (step) => this.#drafts.run(this.#machine.app, step),
    checkpoint: (vacuumPages) => {
      const position = this.#machine.checkpoint(vacuumPages);
      this.#reportCommitted();
      this.#unsent.push({ kind: "checkpointed", state: this.#changedState() });
      return position;
    },
    pin: () => {
      this.#hasReportedPin = false;
      const state = this.#machine.pin();
      this.#reportCommitted();
      return state;
    },
    unpin: () => {
      this.#machine.setPin(null);
      this.#commit();
    },
    scrub: (name, page) => {
      const [state, app] = this.#machine.files;
      return (name === "app.db" ? app : state).pages.scrub(page);
    },
    acceptDamage: () => {
      for (const { pages } of this.#machine.files) pages.accept();
    },
    confirmRows: (index) => {
      this.#machine.confirmRows(index);
      this.#reportCommitted();
      this.#unsent.push({ kind: "checkpointed", state: this.#changedState() });
    },
    close: () => {
      this.#machine.close();
      this.#hasStopped = true;
    },
  };

  constructor(port: MessagePort, wasm: SqliteWasm, control: WorkerControl, options: WorkerOptions) {
    this.#port = port;
    this.#wasm = wasm;
    this.#control = control;
    this.#directory = options.directory;
    this.#machine = new StateMachine(wasm, options);
  }

  start(replay: PackedEntries): void {
    this.#guard(() => {
      this.#apply(replay);
      this.#maybeCommit();
      this.#reportedState = this.#machine.state;
      this.#unsent.push({ kind: "opened", state: this.#reportedState });
    });
    this.#post();
    this.#port.on("message", (requests: readonly WorkerRequest[]) => {
      for (const request of requests) this.#guard(() => this.#handle(request));
      this.#post();
    });
  }

  #handle(request: WorkerRequest): void {
    const { id, method } = request;
    if (isRead(method)) this.#control.waitUntilRead(UNREAD_BYTES_MAX);
    else this.#post();
    if (this.#drafts.isOpen && !this.#continuesDraft(request)) this.#suspendDraft();
    // Commit before the call is marked as running, so that a slow or failed commit is not blamed on the dry run.
    if (isTrial(method) && !this.#drafts.isOpen && this.#machine.app.hasVirtualTableOpen) this.#commit();
    this.#control.setRunningCall(id);
    const bytesBefore = this.#unsentBytes;
    const outcome = this.#run(request);
    const ranMs = this.#control.runningMs;
    this.#control.setRunningCall(0);
    this.#unsent.push({ kind: "response", id, ranMs, bytes: this.#unsentBytes - bytesBefore, ...outcome });
    if (!isRead(method) || ranMs > GATHERED_MS_MAX || this.#unsentBytes > GATHERED_BYTES_MAX) this.#post();
    if (!isRead(method) && !this.#hasStopped && !this.#drafts.isOpen) this.#maybeCommit();
  }

  #continuesDraft({ method, args }: WorkerRequest): boolean {
    return method === "runDraft" && (args[0] as DraftStep).earlier === undefined;
  }

  #suspendDraft(): void {
    this.#drafts.suspend();
    // A rollback does not restore the query planner's statistics, but a commit reloads them.
    if (this.#machine.app.runner.hasChangedSchema) this.#commit();
  }

  /** Runs one call, and returns its value or error. Throws instead if the error affects the whole store. */
  #run({ id, method, args }: WorkerRequest): Pick<WorkerResponse, "value" | "error"> {
    if (this.#control.isCancelled(id)) return {};
    try {
      return { value: Reflect.apply(this.#methods[method], undefined, args) };
    } catch (error) {
      // After a disk error in a dry run, applying entries would fail too. Fail this store, so that the next leader can run the write.
      const isBadDisk =
        isTrial(method) && isIoError(error) && classifyFailure(error, this.#directory) !== "full";
      if (!isCancellable(method) || isDamage(error) || isBadDisk) throw error;
      if (!(error instanceof StatementError)) {
        this.#hasStopped = true;
        this.#unsent.push({ kind: "broken" });
      }
      const isForClient = error instanceof StatementError || isTrivetError(error, "too-expensive");
      const { code, message } = isForClient ? error : callFailed(method, messageOf(error));
      return { error: { code, message } };
    }
  }

  /** Runs `work` unless the worker has stopped, and stops the worker if it throws. */
  #guard(work: () => void): void {
    if (this.#hasStopped) return;
    try {
      work();
      if (!this.#hasStopped) this.#reportHealth();
    } catch (error) {
      this.#hasStopped = true;
      if (error instanceof TransactionLostError) {
        const known = { index: this.#machine.applied.index + 1, ...error.known };
        this.#unsent.push({ kind: "transaction-lost", known }, { kind: "broken" });
      } else {
        this.#unsent.push({
          kind: "failed",
          message: messageOf(error),
          cause: classifyFailure(error, this.#directory),
        });
      }
    }
  }

  #apply(entries: PackedEntries): void {
    const startMs = performance.now();
    let ran: EntryOutcome[] = [];
    let bytes = 0;
    const report = (): void => {
      // Report nothing during the replay at startup, because the main thread already has those results.
      if (ran.length > 0 && this.#reportedState !== null) this.#reportApplied(ran);
      ran = [];
      bytes = 0;
    };
    for (const entry of unpackEntries(entries)) {
      if (entry.index <= this.#machine.applied.index) continue;
      const mustCommit =
        this.#machine.shouldCommit ||
        (entry.command !== null && this.#machine.mustCommitBefore(entry.command));
      if (mustCommit || bytes >= RESULT_MESSAGE_BYTES_MAX) {
        report();
        this.#post();
      }
      if (mustCommit) this.#commit();
      const one = this.#machine.apply(entry);
      ran.push(one);
      bytes += one.bytes;
    }
    report();
    this.#uncommittedMs += performance.now() - startMs;
  }

  #reportApplied(ran: readonly EntryOutcome[]): void {
    this.#unsent.push({
      kind: "applied",
      results: ran.map(({ results }) => results),
      changes: {
        objects: ran.flatMap(({ changes }) => changes.objects),
        kv: ran.flatMap(({ changes }) => changes.kv),
      },
      state: this.#changedState(),
    });
  }

  /** Returns the fields that changed since the last report. `!==` suffices, because an unchanged value is still the same object. */
  #changedState(): Partial<StoreState> {
    const before = this.#reportedState;
    const { state } = this.#machine;
    this.#reportedState = state;
    const hasChanged = ([key, value]: [string, unknown]): boolean =>
      value !== before?.[key as keyof StoreState];
    return Object.fromEntries(Object.entries(state).filter(hasChanged));
  }

  /** Runs a read within the memory limit, and counts the size of its result. */
  #read<Result>(read: () => Result, measure: (result: Result) => number): Result {
    const result = withMemoryLimit(this.#wasm, read);
    this.#unsentBytes += measure(result);
    return result;
  }

  #reportHealth(): void {
    const memoryBytes = this.#wasm.memory().length;
    if (!this.#hasReportedMemory && memoryBytes > WORKER_MEMORY_MAX) {
      this.#hasReportedMemory = true;
      this.#commit();
      this.#unsent.push({ kind: "bloated", memoryBytes });
    }
    const findings = this.#machine.files.flatMap(({ pages }) => pages.takeFindings());
    if (findings.length > 0) this.#unsent.push({ kind: "found", findings });
  }

  #maybeCommit(): void {
    const { shouldCommit, uncommittedBytes } = this.#machine;
    const isEnough =
      uncommittedBytes >= COMMIT_BYTES && performance.now() - this.#committedAtMs >= COMMIT_DELAY_MS_MIN;
    if (shouldCommit || isEnough || this.#uncommittedMs >= COMMIT_WORK_MS_MAX) this.#commit();
    else if (uncommittedBytes > 0)
      this.#commitTimer ??= setTimeout(() => this.#commitLater(), COMMIT_DELAY_MS);
  }

  #commitLater(): void {
    this.#guard(() => this.#commit());
    this.#post();
  }

  /**
   * Commits the applied entries. The caller must first post all `applied` events. Otherwise their results would be lost if this worker died
   * right after the commit, because a new worker does not apply committed entries again.
   */
  #commit(): void {
    this.#drafts.suspend();
    this.#machine.commit();
    this.#reportCommitted();
  }

  #reportCommitted(): void {
    clearTimeout(this.#commitTimer);
    this.#commitTimer = undefined;
    this.#uncommittedMs = 0;
    this.#committedAtMs = performance.now();
    const { applied, pinnedAt, files } = this.#machine;
    const hasOutgrownPin = !this.#hasReportedPin && files.some((file) => file.hasOutgrownPin);
    this.#hasReportedPin ||= hasOutgrownPin;
    this.#unsent.push({ kind: "committed", index: applied.index, pinnedAt, hasOutgrownPin });
  }

  #post(): void {
    if (this.#unsent.length === 0) return;
    this.#control.send(this.#unsentBytes);
    this.#port.postMessage(this.#unsent);
    this.#unsent = [];
    this.#unsentBytes = 0;
  }
}

function isDamage(error: unknown): boolean {
  return error instanceof SqliteError && error.isDamage;
}

function isIoError(error: unknown): boolean {
  return error instanceof SqliteError && error.isIoError;
}

function classifyFailure(error: unknown, directory: string): FailureCause {
  if (isDamage(error)) return "damage";
  // Opening a database can also fail on a full disk, because this SQLite build locks a file by creating a directory, which takes space.
  const isFull = isDiskFullError(error) || (!(error instanceof InvariantError) && isDiskFull(directory));
  return isFull ? "full" : "other";
}

async function main(port: MessagePort, options: ServerOptions | FileJob): Promise<void> {
  // Turn off V8's optimizing compiler before SQLite is compiled. Even if it optimizes only the hottest functions, it uses 25 MB, and speeds
  // up only long queries, by a fifth. `--liftoff-only` would not work, because without SSE4.1 the baseline compiler cannot compile every
  // function.
  setFlagsFromString("--no-wasm-tier-up --no-wasm-dynamic-tiering");
  shrinkBufferPool();
  if (options.kind === "report") {
    const { serveReports } = await import("../report/report-worker.ts");
    return serveReports(port, await loadSqliteWasm());
  }
  if (options.kind !== "serve") {
    const { doFileJob } = await import("./file-jobs.ts");
    return port.postMessage(await doFileJob(await loadSqliteWasm(), options));
  }
  try {
    const control = new WorkerControl(options.control);
    control.registerThread();
    new StoreWorker(port, await loadSqliteWasm(), control, options).start(options.replay);
  } catch (error) {
    const report: WorkerReport = {
      kind: "failed",
      message: `the databases cannot be opened: ${messageOf(error)}`,
      cause: classifyFailure(error, options.directory),
    };
    port.postMessage([report]);
  }
}

invariant(parentPort !== null, "store-worker runs in a worker thread");
await main(parentPort, workerData);
