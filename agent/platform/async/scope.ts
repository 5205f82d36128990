import { setMaxListeners } from "node:events";
import type { Clock, Timer } from "../clock.ts";
import { TrivetError } from "../trivet-error.ts";

/** Periodic tasks run on the whole seconds of the monotonic clock, so that an idle process wakes up once for all of them. */
const TICK_MS = 1_000;

/** A one-shot timer that can be set again. It never fires after its scope has closed. */
export interface Timeout {
  /** True from `set` until just before the callback, or until it is cancelled. */
  readonly isSet: boolean;
  /** Calls `callback` after `delayMs`. Cancels any pending callback. */
  set(delayMs: number, callback: () => void): void;
  /** Like `set`, but keeps the pending callback if that is due at the same time or earlier. */
  setIfSooner(delayMs: number, callback: () => void): void;
  cancel(): void;
}

/** The callback of a periodic task. It may return a delay in milliseconds, which replaces the usual interval until the next run. */
// biome-ignore lint/suspicious/noConfusingVoidType: most tasks return nothing.
type Run = () => void | number | Promise<void | number>;

export interface Task {
  /** Starts a run in the next turn of the event loop, or when the current run ends. Repeated calls before then cause only one run. */
  wake(): void;
  /** Resolves when the current run, if any, has ended. Never rejects. */
  idle(): Promise<void>;
}

/**
 * The lifetime of a component. A component registers its timers, tasks and cleanups with its scope, and so needs no `stop` method.
 * Only the code that created a scope closes it.
 *
 * `close` aborts `signal` and cancels the scope's own timers and tasks. Then it runs the cleanups and closes the children one at a time,
 * newest first. A child keeps running until `close` reaches it, so components that must stop in order should each get their own child.
 *
 * A closed scope may still be used: its timers and tasks never run, its cleanups run at once, and its children are closed from the start.
 */
export class Scope {
  readonly clock: Clock;
  readonly #onFailed: (error: unknown) => void;
  readonly #controller = new AbortController();
  readonly #pending = new Set<Timeout>();
  /** Cleanups and open children, the oldest first. */
  readonly #cleanups: (() => unknown)[] = [];
  /** A copy of `signal.aborted`. Every request reads this value, and the signal's getter is too slow for that. */
  #isClosed = false;
  #leaveParent: (() => void) | null = null;
  /** Null unless `close` is waiting for a cleanup. */
  #closing: Promise<void> | null = null;

  /** `onFailed` gets the errors of tasks and cleanups. It must not throw. */
  constructor(clock: Clock, onFailed: (error: unknown) => void) {
    this.clock = clock;
    this.#onFailed = onFailed;
    // Turn off Node's warning about listener leaks. Every pending request listens to this signal, so many listeners are normal.
    setMaxListeners(0, this.signal);
  }

  /** Aborts when `close` begins. The reason is a `stopping` error. */
  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  /** True from the beginning of `close`. */
  get isClosed(): boolean {
    return this.#isClosed;
  }

  /** Returns a scope that is closed when this one closes. The child may also be closed earlier, and this scope then forgets it. */
  child(onFailed = this.#onFailed): Scope {
    const child = new Scope(this.clock, onFailed);
    const close = () => child.#close();
    this.defer(close);
    child.#leaveParent = () => {
      const index = this.#cleanups.indexOf(close);
      if (index >= 0) this.#cleanups.splice(index, 1);
    };
    return child;
  }

  /** Calls `cleanup` on close, and waits for it if it returns a promise. An error goes to `onFailed`, and the other cleanups still run. */
  defer(cleanup: () => unknown): void {
    if (this.isClosed) void this.#clean(cleanup);
    else this.#cleanups.push(cleanup);
  }

  /** Lets `work` run in the background, and passes its error to `onFailed`. After `close`, errors are expected and therefore ignored. */
  spawn(work: Promise<unknown>): void {
    work.catch((error: unknown) => this.#fail(error));
  }

  /** Returns a timer that is not set yet. The scope references it only while it is set, so it needs no cleanup. */
  timeout(): Timeout {
    let timer: Timer | null = null;
    let dueMs = 0;
    const timeout: Timeout = {
      get isSet() {
        return timer !== null;
      },
      set: (delayMs, callback) => {
        timeout.cancel();
        if (this.isClosed) return;
        this.#pending.add(timeout);
        dueMs = this.clock.nowMs() + delayMs;
        timer = this.clock.setTimer(delayMs, () => {
          timeout.cancel();
          callback();
        });
      },
      setIfSooner: (delayMs, callback) => {
        if (timer === null || this.clock.nowMs() + delayMs < dueMs) timeout.set(delayMs, callback);
      },
      cancel: () => {
        timer?.cancel();
        timer = null;
        this.#pending.delete(timeout);
      },
    };
    return timeout;
  }

  /**
   * Calls `run` periodically. The first run starts after `firstMs`, or synchronously for "now". Each later run starts `intervalMs` after
   * the previous run has ended, so runs never overlap. A wait of a second or more is rounded to end on a whole second of the clock, so
   * use `timeout` if an error of half a second matters.
   *
   * An error is handled as in `spawn`, and the task continues. To make `close` wait for a run in progress, pass `Task.idle` to `defer`.
   */
  every(intervalMs: number, run: Run, firstMs: number | "now" = intervalMs): Task {
    const next = this.timeout();
    let running: Promise<void> | null = null;
    let isWoken = false;
    const startSoon = (): void => {
      next.cancel();
      this.clock.defer(start);
    };
    const end = (delayMs: unknown): void => {
      running = null;
      if (isWoken) startSoon();
      else next.set(this.#aligned(typeof delayMs === "number" ? delayMs : intervalMs), start);
    };
    const fail = (error: unknown): void => {
      this.#fail(error);
      end(intervalMs);
    };
    const start = (): void => {
      if (this.isClosed) return;
      isWoken = false;
      running = SETTLED;
      try {
        const result = run();
        if (result instanceof Promise) running = result.then(end, fail);
        else end(result);
      } catch (error) {
        fail(error);
      }
    };
    if (firstMs === "now") start();
    else end(firstMs);
    return {
      wake: () => {
        if (!isWoken && running === null) startSoon();
        isWoken = true;
      },
      idle: () => running ?? SETTLED,
    };
  }

  /** Resolves when all cleanups have ended, and never rejects. Cleanups run synchronously until one of them returns a promise. */
  async close(): Promise<void> {
    await this.#close();
  }

  #close(): Promise<void> | null {
    if (this.isClosed) return this.#closing;
    this.#isClosed = true;
    this.#controller.abort(new TrivetError("stopping", "The node is stopping."));
    for (const timeout of this.#pending) timeout.cancel();
    this.#closing = this.#unwind();
    return this.#closing;
  }

  /** Runs the cleanups, the newest first. Returns null if they all finished synchronously. */
  #unwind(): Promise<void> | null {
    for (let cleanup = this.#cleanups.pop(); cleanup !== undefined; cleanup = this.#cleanups.pop()) {
      const cleaning = this.#clean(cleanup);
      if (cleaning !== null) return cleaning.then(() => this.#unwind() ?? undefined);
    }
    this.#closing = null;
    this.#leaveParent?.();
    return null;
  }

  #clean(cleanup: () => unknown): Promise<unknown> | null {
    try {
      const result = cleanup();
      if (result instanceof Promise) return result.catch(this.#onFailed);
    } catch (error) {
      this.#onFailed(error);
    }
    return null;
  }

  #fail(error: unknown): void {
    if (!this.isClosed) this.#onFailed(error);
  }

  #aligned(delayMs: number): number {
    if (delayMs < TICK_MS) return delayMs;
    const nowMs = this.clock.nowMs();
    return Math.round((nowMs + delayMs) / TICK_MS) * TICK_MS - nowMs;
  }
}

const SETTLED = Promise.resolve();
