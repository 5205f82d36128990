import type { Context } from "../../../platform/async/context.ts";
import { pauseAtMost } from "../../../platform/clock.ts";
import { invariant } from "../../../platform/invariant.ts";
import { messageOf, TrivetError } from "../../../platform/trivet-error.ts";
import {
  CALLS_IN_FLIGHT_MAX,
  CLOSE_TIMEOUT_MS,
  DISK_FULL_RETRY_MS,
  WORKER_RENEWAL_INTERVAL_MS,
  WORKER_RESTARTS_MAX,
  WORKER_RESTARTS_WINDOW_MS,
} from "../data/limits.ts";
import { type StoreFailure, storeFailed } from "../store.ts";
import {
  callFailed,
  isCancellable,
  isRead,
  type Method,
  type Recovery,
  type WorkerEvent,
  type WorkerMethods,
  type WorkerReport,
  type WorkerResponse,
} from "../worker-protocol.ts";
import { StallTimer } from "./stall-timer.ts";
import { startWorker, type WorkerThread } from "./worker-thread.ts";

interface WorkerSupervisorOptions extends Pick<Context, "clock" | "logger"> {
  readonly directory: string;
  readonly workerUrl: URL;
  /** Returns the state that a new thread needs to take over from the previous one. */
  readonly recovery: () => Recovery;
  readonly onEvent: (event: WorkerEvent) => void;
  /** Called once, if the store fails after it was open. */
  readonly onFailed: (error: TrivetError) => void;
}

export interface Call<Result = unknown> {
  readonly method: Method;
  readonly result: Promise<Result>;
  /** How long the call ran in the worker. 0 until it has returned. */
  readonly ranMs: number;
}

interface PendingCall extends Call {
  readonly args: readonly unknown[];
  readonly resolve: (value: unknown) => void;
  readonly reject: (error: TrivetError) => void;
  ranMs: number;
  isCancelled: boolean;
}

/**
 * Runs calls in the database thread, and replaces that thread whenever it exits. Callers do not notice, because the next thread gets the
 * unfinished calls. Replacement is routine: terminating the thread is the only way to end a dry run, and some queries.
 *
 * Opening the files has no timeout, because on a slow machine every attempt could time out and the store would never open.
 */
export class WorkerSupervisor {
  /** While reads are paused, they stay in the queue. See `pauseReads`. */
  areReadsPaused = false;
  readonly #options: WorkerSupervisorOptions;
  readonly #stall: StallTimer;
  /** Aborted once the store has failed or closed. All calls then reject with the abort reason. */
  readonly #end = new AbortController();
  /** Resolves when the last thread has exited. */
  readonly #stopped: Promise<void>;
  #waiting: PendingCall[] = [];
  /** The calls that were sent to the thread and have no response yet, by ID. */
  readonly #sent = new Map<number, PendingCall>();
  #lastId = 0;
  #reservations = 0;
  #thread: WorkerThread | null = null;
  /** False while a thread starts or ends. */
  #isReady = false;
  #hasOpened = false;
  #isDiskFull = false;
  #swapFiles: (() => Promise<void>) | null = null;
  #crashTimesMs: readonly number[] = [];
  /** The current thread's memory use, once it has exceeded `WORKER_MEMORY_MAX`. 0 until then. */
  #bloatBytes = 0;
  #renewedMs = Number.NEGATIVE_INFINITY;

  constructor(options: WorkerSupervisorOptions) {
    this.#options = options;
    this.#stall = new StallTimer(options.clock);
    this.#stopped = this.#supervise().catch((error: unknown) => this.#fail("store-failed", messageOf(error)));
  }

  /** True once the store has failed or closed. */
  get hasEnded(): boolean {
    return this.#end.signal.aborted;
  }

  /** The cancellable call that the worker is running, and for how long; null if there is none. */
  get running(): { readonly call: Call; readonly ms: number } | null {
    if (!this.#isReady || this.#thread === null) return null;
    const { runningCall, runningMs } = this.#thread.control;
    const call = this.#sent.get(runningCall);
    return call !== undefined && isCancellable(call.method) && !call.isCancelled
      ? { call, ms: runningMs }
      : null;
  }

  /** See `Store.silentMs`. */
  get silentMs(): number {
    return this.running === null ? this.#stall.ms : 0;
  }

  /** See `Store.hungMs`. */
  get hungMs(): number {
    const activity = (): string => this.#thread?.control.readActivity() ?? "";
    return this.running === null ? this.#stall.hungMs(activity) : 0;
  }

  /** Queues a call. Its result rejects with the call's own error, or with `store-failed`, `store-damaged` or `store-closed`. */
  call<Name extends Method>(
    method: Name,
    ...args: Parameters<WorkerMethods[Name]>
  ): Call<ReturnType<WorkerMethods[Name]>> {
    const { promise: result, resolve, reject } = Promise.withResolvers();
    const call = { method, args, result, resolve, reject, ranMs: 0, isCancelled: false };
    if (this.hasEnded) {
      call.reject(this.#end.signal.reason);
    } else {
      this.#waiting.push(call);
      this.#stall.addWork();
      this.#send();
    }
    return call as Call<ReturnType<WorkerMethods[Name]>>;
  }

  /** Rejects a cancellable call, and terminates the thread if the call is running. Does nothing if the call has finished. */
  cancel(call: Call, createError: (wasRunning: boolean) => TrivetError): void {
    this.#withdraw(call, (pending, wasRunning) => pending.reject(createError(wasRunning)));
  }

  /** Like `cancel`, but the query ends as if the worker had interrupted it. */
  evict(query: Call): void {
    this.#withdraw(query, (pending) => pending.resolve(null));
  }

  #withdraw(call: Call, settle: (pending: PendingCall, wasRunning: boolean) => void): void {
    const [id = 0, pending = this.#waiting.find((each) => each === call)] =
      [...this.#sent].find(([, each]) => each === call) ?? [];
    if (pending === undefined) return;
    this.#waiting = this.#waiting.filter((each) => each !== call);
    // Set the cancellation flag before reading `running`, so that the call cannot start unnoticed (see `WorkerControl`).
    if (id > 0) this.#thread?.control.cancel(id);
    const wasRunning = this.running?.call === call;
    pending.isCancelled = true;
    settle(pending, wasRunning);
    if (!wasRunning) return;
    // Reset the stall timer, because the time that the cancelled call spent running was not a stall.
    this.#stall.progress(false);
    this.#restart();
  }

  /** Lets other calls overtake the reads that were sent but have not started. The worker skips those reads, and they are queued again. */
  recallReads(): void {
    for (const [id, { method }] of this.#sent) if (isRead(method)) this.#thread?.control.cancel(id);
  }

  pauseReads(arePaused: boolean): void {
    this.areReadsPaused = arePaused;
    this.#send();
  }

  /** Keeps all calls but `runDraft` in the queue, until the returned function is called. That function is idempotent. */
  reserve(): () => void {
    let count = 1;
    this.#reservations += count;
    return () => {
      this.#reservations -= count;
      count = 0;
      this.#send();
    };
  }

  /** Restarts the thread, and runs `swap` while the database files are closed. Resolves once they reopen. A failed `swap` is fatal. */
  replaceFiles(swap: () => Promise<void>): Promise<void> {
    invariant(this.#swapFiles === null, "the files are being replaced already");
    this.#swapFiles = swap;
    this.#restart();
    return this.call("ping").result;
  }

  /** See `Store.close`. Resolves when the thread has exited. */
  async close(): Promise<void> {
    if (this.hasEnded) return;
    const closed = new TrivetError("store-closed", "The database was closed before the operation finished.");
    // Nothing is lost by terminating the thread: the Raft log has the uncommitted entries.
    const timer = this.#options.clock.setTimer(CLOSE_TIMEOUT_MS, () => {
      const fields = { closeTimeoutMs: CLOSE_TIMEOUT_MS };
      this.#options.logger.log("warn", "Timed out closing the database. Terminated its worker.", fields);
      this.#stop(closed);
    });
    try {
      await this.call("close").result;
    } catch (error) {
      if (error !== closed) throw error;
    } finally {
      timer.cancel();
    }
    this.#stop(closed);
    await this.#stopped;
  }

  async #supervise(): Promise<void> {
    const { workerUrl, directory, clock, recovery } = this.#options;
    while (!this.hasEnded) {
      const options = { directory, isFirst: !this.#hasOpened, ...recovery() };
      const thread = startWorker(workerUrl, options, (report) => this.hasEnded || this.#onReport(report));
      this.#thread = thread;
      const crash = await thread.exited;
      this.#isReady = false;
      this.#bloatBytes = 0;
      if (crash !== null && !this.hasEnded) this.#onCrash(crash, this.#sent.get(thread.control.runningCall));
      this.#waiting.unshift(...[...this.#sent.values()].filter(({ isCancelled }) => !isCancelled));
      this.#sent.clear();
      // On a full disk, wait and retry. Opening the files writes to them, so new threads keep failing until there is free space.
      if (this.#isDiskFull) await pauseAtMost(clock, DISK_FULL_RETRY_MS, this.#end.signal);
      if (this.#swapFiles !== null && !this.hasEnded) await this.#swap(this.#swapFiles);
    }
  }

  async #swap(swapFiles: () => Promise<void>): Promise<void> {
    try {
      await swapFiles();
    } catch (error) {
      // mark: store: replacing the databases with a snapshot failed
      this.#fail("store-failed", `a snapshot could not be installed: ${messageOf(error)}`);
    }
    this.#swapFiles = null;
  }

  #send(): void {
    while (this.#isReady && this.#sent.size < CALLS_IN_FLIGHT_MAX) {
      const call = this.#takeNext();
      if (call === undefined) return;
      const id = ++this.#lastId;
      this.#sent.set(id, call);
      this.#thread?.send({ id, method: call.method, args: call.args });
    }
  }

  /** Picks the next call. Reads go after other calls, to see newer data. `close` goes last, so it forces paused reads to be sent. */
  #takeNext(): PendingCall | undefined {
    const isReserved = this.#reservations > 0;
    const first = this.#waiting.findIndex(({ method }) =>
      isReserved ? method === "runDraft" : !isRead(method) && method !== "close",
    );
    if (first >= 0) return this.#waiting.splice(first, 1)[0];
    if (isReserved) return undefined;
    return this.areReadsPaused && this.#waiting.at(-1)?.method !== "close"
      ? undefined
      : this.#waiting.shift();
  }

  #onReport(report: WorkerReport): void {
    if (report.kind === "response") this.#onResponse(report);
    else if (report.kind === "bloated") this.#bloatBytes = report.memoryBytes;
    else if (report.kind === "broken") this.#restart();
    else if (report.kind === "failed") this.#onFailure(report);
    else this.#onEvent(report);
    this.#send();
    const isIdle = this.#sent.size + this.#waiting.length === 0;
    // An `opened` report is not progress while calls are pending, because the new thread may fail in the same way as the previous one.
    if (report.kind !== "failed" && (report.kind !== "opened" || isIdle)) this.#stall.progress(isIdle);
    if (isIdle && this.#isReady && this.#bloatBytes > 0) this.#maybeRenew();
  }

  #onResponse({ id, value, error, ranMs }: WorkerResponse): void {
    const call = this.#sent.get(id);
    invariant(call !== undefined, `a response to the unknown call ${id}`);
    this.#sent.delete(id);
    call.ranMs = ranMs;
    if (error !== undefined) call.reject(new TrivetError(error.code, error.message));
    else if (value !== undefined || !isRead(call.method)) call.resolve(value);
    // A read without a value was skipped by the worker. Queue it again unless it was cancelled.
    else if (!call.isCancelled) this.#waiting.unshift(call);
  }

  #onEvent(event: WorkerEvent): void {
    // While a swap is pending, ignore `opened`: the thread has opened the old files and is being terminated.
    if (event.kind === "opened" && this.#swapFiles !== null) return;
    this.#options.onEvent(event);
    if (event.kind !== "opened") return;
    const fields = { applied: event.state.applied.index };
    if (this.#isDiskFull) this.#options.logger.log("info", "The database has resumed.", fields);
    this.#isDiskFull = false;
    this.#hasOpened = true;
    this.#isReady = true;
  }

  /** A full disk is fatal only while the store first opens. After that, calls wait until there is free space. */
  #onFailure({ cause, message }: Extract<WorkerReport, { kind: "failed" }>): void {
    if (cause !== "full" || !this.#hasOpened) {
      this.#fail(cause === "damage" ? "store-damaged" : "store-failed", message);
      return;
    }
    if (!this.#isDiskFull) {
      // mark: store: the disk is full, the database waits for free space
      this.#options.logger.log("error", "Disk full: the database is paused until there is free space.", {
        message,
      });
    }
    this.#isDiskFull = true;
    this.#restart();
  }

  /** A crash during a cancellable call fails only that call. Other crashes fail the store if they recur. */
  #onCrash(reason: string, running: PendingCall | undefined): void {
    const { logger, clock } = this.#options;
    logger.log("warn", "The database worker exited unexpectedly.", { reason });
    if (running !== undefined && isCancellable(running.method)) {
      this.cancel(running, () => callFailed(running.method, reason));
      return;
    }
    const nowMs = clock.nowMs();
    this.#crashTimesMs = [
      ...this.#crashTimesMs.filter((ms) => nowMs - ms < WORKER_RESTARTS_WINDOW_MS),
      nowMs,
    ];
    if (!this.#hasOpened || this.#crashTimesMs.length > WORKER_RESTARTS_MAX)
      this.#fail("store-failed", `the worker exited: ${reason}`);
  }

  /** Replaces a thread that uses too much memory. A WebAssembly heap never shrinks, so there is no other way to release it. */
  #maybeRenew(): void {
    const { logger, clock } = this.#options;
    if (clock.nowMs() - this.#renewedMs < WORKER_RENEWAL_INTERVAL_MS) return;
    this.#renewedMs = clock.nowMs();
    // mark: store: a worker is replaced to release memory
    logger.log("info", "Restarting the database worker to release memory.", {
      memoryBytes: this.#bloatBytes,
    });
    this.#restart();
  }

  #restart(): void {
    this.#isReady = false;
    this.#thread?.terminate();
  }

  #fail(code: StoreFailure, reason: string): void {
    const error = storeFailed(code, reason);
    this.#options.logger.log("error", "This node's database failed.", { code, reason });
    this.#stop(error);
    if (this.#hasOpened) this.#options.onFailed(error);
  }

  #stop(error: TrivetError): void {
    this.#end.abort(error);
    this.#restart();
    for (const call of [...this.#sent.values(), ...this.#waiting.splice(0)]) call.reject(error);
  }
}
