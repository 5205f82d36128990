import type { Clock, Timer } from "../clock.ts";
import type { TrivetError } from "../trivet-error.ts";

interface Waiter {
  readonly isMet: () => boolean;
  readonly timer: Timer;
  readonly resolve: () => void;
  readonly reject: (error: unknown) => void;
}

/** Lets callers wait, with a timeout, for a condition on some state. The owner of that state must call `changed` after each change. */
export class Waiters {
  readonly #clock: Clock;
  readonly #waiting = new Set<Waiter>();
  #failure: TrivetError | null = null;

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  /** Resolves once `isMet` returns true. After `timeoutMs`, rejects with the error that `onTimeout` returns. */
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

  /** Resolves the waiters whose condition is now true. */
  changed(): void {
    for (const waiter of this.#waiting) {
      if (!waiter.isMet()) continue;
      this.#waiting.delete(waiter);
      waiter.timer.cancel();
      waiter.resolve();
    }
  }

  throwIfFailed(): void {
    if (this.#failure !== null) throw this.#failure;
  }

  /** Rejects all current and future waiters. */
  fail(error: TrivetError): void {
    this.#failure ??= error;
    for (const { timer, reject } of this.#waiting) {
      timer.cancel();
      reject(error);
    }
    this.#waiting.clear();
  }
}
