import type { StallTimer } from "../../../agent/core/store/worker/stall-timer.ts";
import type { ErrorCode } from "../../../agent/platform/errors.ts";
import { TrivetError } from "../../../agent/platform/trivet-error.ts";

/** The kinds of task that the store performs. Each fails in a different way. */
export type WorkKind =
  /** Modifies files. If this fails, the store has failed for good. */
  | "change"
  | "read"
  /** Reads or writes a chunk of a snapshot. */
  | "transfer";

export interface ModelWorkOptions {
  /** Runs tasks one at a time, each after a delay. Stops when the process dies. */
  readonly later: (act: () => void) => void;
  /** Calls `act` once, after `ms`. */
  readonly after: (ms: number, act: () => void) => { cancel(): void };
  readonly silence: StallTimer;
  /** Resolves when a snapshot chunk has been read or written. Does not block other tasks. */
  readonly transferred: () => Promise<void>;
  /** Called before each task. */
  readonly goesWrong: (kind: WorkKind) => boolean;
  /** Notifies the owner at once when the store has failed for good, whoever requested the failed task. */
  readonly onFailed: (error: TrivetError) => void;
}

const FAILURES: Readonly<Record<WorkKind, ErrorCode>> = {
  change: "store-failed",
  read: "store-busy",
  transfer: "snapshot-failed",
};

/** The task queue of the model store. Tasks run one at a time, in order. */
export class ModelWork {
  readonly #options: ModelWorkOptions;
  /** The error that ended the queue. */
  #end: TrivetError | null = null;
  #waiting = 0;
  /** While this is set, only the exclusive task runs. */
  #exclusive: Promise<void> | null = null;

  constructor(options: ModelWorkOptions) {
    this.#options = options;
  }

  /** Runs `act` after all earlier tasks, and resolves with its result. Rejects with `store-busy` after `timeoutMs`. */
  async do<T>(kind: WorkKind, act: () => T, timeoutMs = Number.POSITIVE_INFINITY): Promise<T> {
    if (kind === "transfer") await this.#options.transferred();
    while (this.#exclusive !== null) await this.#exclusive;
    return this.#do(kind, act, timeoutMs);
  }

  /** See `Store.silentMs`. */
  get silentMs(): number {
    return this.#options.silence.ms;
  }

  /** Runs the steps with no other task in between. A crash can still happen between them. */
  async doExclusively(steps: readonly (() => void)[]): Promise<void> {
    while (this.#exclusive !== null) await this.#exclusive;
    let done = (): void => undefined;
    this.#exclusive = new Promise((resolve) => {
      done = resolve;
    });
    try {
      for (const step of steps) await this.#do("change", step);
    } finally {
      this.#exclusive = null;
      done();
    }
  }

  /** Fails the store for good, for example because the databases are damaged. */
  fail(error: TrivetError): void {
    if (this.#end !== null) return;
    this.#end = error;
    this.#options.onFailed(error);
  }

  close(): void {
    this.#end ??= new TrivetError("store-closed", "The store is closed.");
  }

  get isClosed(): boolean {
    return this.#end?.code === "store-closed";
  }

  #do<T>(kind: WorkKind, act: () => T, timeoutMs = Number.POSITIVE_INFINITY): Promise<T> {
    if (this.#end !== null) return Promise.reject(this.#end);
    const { later, after, silence } = this.#options;
    return new Promise((resolve, reject) => {
      this.#waiting += 1;
      silence.addWork();
      let isGivenUp = false;
      const giveUp = () => {
        isGivenUp = true;
        reject(new TrivetError("store-busy", `The model has not answered within ${timeoutMs} ms.`));
      };
      const deadline = Number.isFinite(timeoutMs) ? after(timeoutMs, giveUp) : null;
      later(() => {
        deadline?.cancel();
        this.#waiting -= 1;
        silence.progress(this.#waiting === 0);
        if (isGivenUp) return;
        try {
          if (this.#end !== null) throw this.#end;
          if (this.#options.goesWrong(kind)) throw this.#failed(kind);
          resolve(act());
        } catch (error) {
          reject(error);
        }
      });
    });
  }

  #failed(kind: WorkKind): TrivetError {
    const error = new TrivetError(FAILURES[kind], `The model does not carry out a ${kind}.`);
    if (kind === "change") this.fail(error);
    return error;
  }
}
