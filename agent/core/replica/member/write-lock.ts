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
 * by client, so one that opens many of them delays each other client by only one.
 */
export class WriteLock {
  readonly #clock: Clock;
  #sharers = 0;
  /** Tells the owner that others are waiting. Null while there is no owner. */
  #notifyOwner: (() => void) | null = null;
  readonly #writes = new Set<Waiter>();
  /** The waiting transactions of each client. The next turn belongs to the first client. No set is empty. */
  readonly #clients = new Map<string, Set<Waiter>>();

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  get isWanted(): boolean {
    return this.#writes.size > 0 || this.#clients.size > 0;
  }

  /** How long the oldest waiter has waited, in milliseconds. 0 if there is none. */
  get waitedMs(): number {
    const nowMs = this.#clock.nowMs();
    return (
      nowMs -
      Math.min(nowMs, ...[this.#writes, ...this.#clients.values()].map(([first]) => first?.sinceMs ?? nowMs))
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
    if (this.#notifyOwner !== null || this.#clients.size > 0)
      return this.#wait(null, deadline, join).then(run);
    join();
    return run();
  }

  /**
   * Resolves when the caller owns the lock, which it must then `release`. Calls `onWanted` whenever somebody begins to wait for this owner.
   * Rejects with `store-busy` at the deadline.
   */
  acquire(client: string, deadline: Deadline, onWanted: () => void): Promise<void> {
    return this.#wait(client, deadline, () => {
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
    for (const { timer, reject } of [this.#writes, ...this.#clients.values()].flatMap((each) => [...each])) {
      timer.cancel();
      reject(error);
    }
    this.#writes.clear();
    this.#clients.clear();
  }

  /** Queues a transaction of `client`, or a plain write if that is null. Calls `take` at the moment when it gets the lock. */
  #wait(client: string | null, deadline: Deadline, take: () => void): Promise<void> {
    return new Promise((resolve, reject) => {
      const queue =
        client === null ? this.#writes : this.#clients.getOrInsertComputed(client, () => new Set());
      const leave = (): void => {
        timer.cancel();
        queue.delete(waiter);
        if (client !== null && queue.size === 0) this.#clients.delete(client);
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
    const [next] = this.#clients;
    if (next === undefined) this.#admitWrites();
    else if (this.#sharers === 0) {
      const [client, queue] = next;
      // Move the client to the end of the line.
      this.#clients.delete(client);
      this.#clients.set(client, queue);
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
