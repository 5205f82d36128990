import type { Clock, Timer } from "../../../platform/clock.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import type { Deadline } from "../deadline.ts";
import { msToEnter } from "./proposal-queue.ts";

interface Waiter {
  readonly sinceMs: number;
  readonly timer: Timer;
  readonly admit: () => void;
  readonly reject: (error: TrivetError) => void;
}

/**
 * The leader's lock on the user's tables. An interactive transaction owns it from its first statement to its end. Plain writes share it
 * until they are in the log. Nothing else needs the lock: neither reads, nor Kubernetes, nor the stream.
 *
 * The lock is phase-fair (Brandenburg and Anderson, 2009): all waiting plain writes go between any two transactions. Transactions take turns
 * by flow, so a client that opens many of them delays each other client by only one.
 */
export class WriteLock {
  readonly #clock: Clock;
  #sharers = 0;
  /** Tells the owner that others are waiting. Null while there is no owner. */
  #notifyOwner: (() => void) | null = null;
  readonly #writes = new Set<Waiter>();
  /** The waiting transactions of each flow. The next turn belongs to the first flow. No set is empty. */
  readonly #flows = new Map<string, Set<Waiter>>();

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  get isWanted(): boolean {
    return this.#writes.size > 0 || this.#flows.size > 0;
  }

  /** How long the oldest waiter has waited, in milliseconds. 0 if there is none. */
  get waitedMs(): number {
    const nowMs = this.#clock.nowMs();
    return (
      nowMs -
      Math.min(nowMs, ...[this.#writes, ...this.#flows.values()].map(([first]) => first?.sinceMs ?? nowMs))
    );
  }

  /** Calls `enter` once no transaction owns the lock, and keeps them out until it settles. Rejects with `store-busy` at the deadline. */
  share<T>(deadline: Deadline, enter: () => Promise<T>): Promise<T> {
    const join = (): void => void this.#sharers++;
    const run = (): Promise<T> =>
      enter().finally(() => {
        this.#sharers--;
        this.#advance();
      });
    if (this.#notifyOwner !== null || this.#flows.size > 0) return this.#wait(null, deadline, join).then(run);
    join();
    return run();
  }

  /**
   * Resolves when the caller owns the lock, which it must then `release`. Calls `onWanted` whenever somebody begins to wait for this owner.
   * Rejects with `store-busy` at the deadline.
   */
  acquire(flow: string, deadline: Deadline, onWanted: () => void): Promise<void> {
    return this.#wait(flow, deadline, () => {
      this.#notifyOwner = onWanted;
    });
  }

  release(): void {
    this.#notifyOwner = null;
    this.#admitWrites();
    this.#advance();
  }

  /** Rejects all who are waiting. */
  rejectWaiting(error: TrivetError): void {
    for (const { timer, reject } of [this.#writes, ...this.#flows.values()].flatMap((each) => [...each])) {
      timer.cancel();
      reject(error);
    }
    this.#writes.clear();
    this.#flows.clear();
  }

  /** Queues a transaction of `flow`, or a plain write if that is null. Calls `take` at the moment when it gets the lock. */
  #wait(flow: string | null, deadline: Deadline, take: () => void): Promise<void> {
    return new Promise((resolve, reject) => {
      const queue = flow === null ? this.#writes : (this.#flows.get(flow) ?? new Set());
      if (flow !== null) this.#flows.set(flow, queue);
      const leave = (): void => {
        timer.cancel();
        queue.delete(waiter);
        if (flow !== null && queue.size === 0) this.#flows.delete(flow);
      };
      const timer = this.#clock.setTimer(msToEnter(deadline), () => {
        leave();
        reject(lockTimeout());
        this.#advance();
      });
      const admit = (): void => {
        leave();
        take();
        resolve();
      };
      const waiter = { sinceMs: this.#clock.nowMs(), timer, admit, reject };
      queue.add(waiter);
      if (this.#notifyOwner === null) this.#advance();
      else this.#notifyOwner();
    });
  }

  #advance(): void {
    if (this.#notifyOwner !== null) return;
    const [next] = this.#flows;
    if (next === undefined) this.#admitWrites();
    else if (this.#sharers === 0) {
      const [flow, queue] = next;
      // Move the flow to the end of the line.
      this.#flows.delete(flow);
      this.#flows.set(flow, queue);
      queue.values().next().value?.admit();
    }
  }

  #admitWrites(): void {
    for (const { admit } of this.#writes) admit();
  }
}

function lockTimeout(): TrivetError {
  return new TrivetError(
    "store-busy",
    "Timed out waiting for other transactions to finish. Nothing was changed. Try again, or increase the timeout.",
  );
}
