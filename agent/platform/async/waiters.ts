import type { Clock, Timer } from "../clock.ts";
import type { TrivetError } from "../trivet-error.ts";

interface Waiter {
  readonly isMet: () => boolean;
  readonly timer: Timer;
  readonly resolve: () => void;
  readonly reject: (error: unknown) => void;
}

/** Promises that each wait for a condition, with a timeout. The owner of the state calls `changed` after each change. */
export class Waiters {
  readonly #clock: Clock;
  readonly #waiting = new Set<Waiter>();
  #failure: TrivetError | null = null;

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  /** Resolves once `isMet` holds, or rejects with the result of `onTimeout` after `timeoutMs`. */
  until(isMet: () => boolean, timeoutMs: number, onTimeout: () => TrivetError): Promise<void> {
    if (this.#failure !== null) return Promise.reject(this.#failure);
    if (isMet()) return Promise.resolve();
    return new Promise((resolve, reject) => {
      const timer = this.#clock.setTimer(Math.max(0, timeoutMs), () => {
        this.#waiting.delete(waiter);
        reject(onTimeout());
      });
      const waiter: Waiter = { isMet, timer, resolve, reject };
      this.#waiting.add(waiter);
    });
  }

  /** Resolves the waiters whose condition holds now. */
  changed(): void {
    for (const waiter of this.#waiting) {
      if (!waiter.isMet()) continue;
      this.#waiting.delete(waiter);
      waiter.timer.cancel();
      waiter.resolve();
    }
  }

  /** Throws the error that `fail` was given, if any. */
  throwIfFailed(): void {
    if (this.#failure !== null) throw this.#failure;
  }

  /** Rejects all present and future waiters. */
  fail(error: TrivetError): void {
    this.#failure ??= error;
    for (const { timer, reject } of this.#waiting) {
      timer.cancel();
      reject(error);
    }
    this.#waiting.clear();
  }
}
