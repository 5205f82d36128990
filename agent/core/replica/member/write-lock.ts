import type { Scope, Timeout } from "../../../platform/async/scope.ts";
import { type Clock, pause, type Timer } from "../../../platform/clock.ts";
import type { TrivetError } from "../../../platform/trivet-error.ts";
import type { Deadline } from "../deadline.ts";
import { msToEnter } from "./proposal-queue.ts";
import { lockTimeout } from "./transaction-errors.ts";

/** A transaction that keeps others waiting for less than this is not charged. A sale on a slow card takes about as long. */
const FREE_MS = 20;
/** A migration may hold the lock for a minute, and its client's next transaction must not time out. */
const CHARGE_MS_MAX = 4_000;
/** A client's charge ends early once nobody has used the lock for this long. */
const IDLE_MS = 200;
/** A charged write stops sitting out when it has only this much time left. */
const RESERVE_MS = 3_000;

interface Owner {
  readonly client: string;
  readonly sinceMs: number;
  /** Tells the owner that others are waiting. */
  readonly onWanted: () => void;
}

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
 * by client, so one that opens many of them delays each other client by only one. Turns alone would leave a slow client nearly all the time.
 * So a client that has kept others waiting is charged: it sits out as long again, while they go on using the lock. So does a flow
 * of slow plain writes (see `flowOf`).
 */
export class WriteLock {
  readonly #clock: Clock;
  readonly #chargeTimeout: Timeout;
  #sharers = 0;
  #owner: Owner | null = null;
  /** When each charged client or flow may have its next turn. */
  readonly #chargedUntilMs = new Map<string, number>();
  #usedMs = 0;
  readonly #writes = new Set<Waiter>();
  /** The waiting transactions of each client. The next turn belongs to the first client. No set is empty. */
  readonly #clients = new Map<string, Set<Waiter>>();

  constructor(scope: Scope) {
    this.#clock = scope.clock;
    this.#chargeTimeout = scope.timeout();
  }

  get isWanted(): boolean {
    return this.#writes.size > 0 || this.#clients.size > 0;
  }

  /** How long the oldest waiter has waited, in milliseconds. 0 if there is none. */
  get waitedMs(): number {
    return this.#longestWaitMs([this.#writes, ...this.#clients.values()]);
  }

  /**
   * Calls `enter` once no transaction owns the lock, and keeps them out until it settles. Rejects with `store-busy` at the deadline. A batch
   * sits out only if all its `flows` are charged.
   */
  share<T>(deadline: Deadline, enter: () => Promise<T>, flows: () => readonly string[]): Promise<T> {
    if (this.#chargedUntilMs.size > 0 && deadline.remainingMs > RESERVE_MS) {
      const charges = flows().map((flow) => this.#chargeLeftMs(flow));
      const leftMs = charges.length > 0 ? Math.min(...charges) : 0;
      if (leftMs > 0) return pause(this.#clock, leftMs).then(() => this.share(deadline, enter, flows));
    }
    const join = (): void => void this.#sharers++;
    const run = (): Promise<T> =>
      enter().finally(() => {
        this.#sharers--;
        this.#noteUse();
        this.#advance();
      });
    if (this.#owner !== null || this.#clients.size > 0) return this.#wait(null, deadline, join).then(run);
    join();
    return run();
  }

  /**
   * Resolves when the caller owns the lock, which it must then `release`. Calls `onWanted` whenever somebody begins to wait for this owner.
   * Rejects with `store-busy` at the deadline.
   */
  acquire(client: string, deadline: Deadline, onWanted: () => void): Promise<void> {
    return this.#wait(client, deadline, () => {
      this.#owner = { client, sinceMs: this.#clock.nowMs(), onWanted };
    });
  }

  release(): void {
    if (this.#owner !== null) this.#charge(this.#owner);
    this.#owner = null;
    this.#noteUse();
    this.#admitWrites();
    this.#advance();
  }

  /** Makes a flow sit out for another `ms`. */
  chargeFlow(flow: string, ms: number): void {
    const nowMs = this.#clock.nowMs();
    const fromMs = Math.max(nowMs, this.#chargedUntilMs.get(flow) ?? nowMs);
    this.#chargedUntilMs.set(flow, Math.min(fromMs + ms, nowMs + CHARGE_MS_MAX));
    this.#noteUse();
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

  #charge({ client, sinceMs }: Owner): void {
    const nowMs = this.#clock.nowMs();
    if (nowMs - sinceMs < FREE_MS) return;
    const others = this.#clients.entries().flatMap(([name, queue]) => (name === client ? [] : [queue]));
    const chargeMs = Math.min(nowMs - sinceMs, this.#longestWaitMs([this.#writes, ...others]), CHARGE_MS_MAX);
    if (chargeMs >= FREE_MS) this.#chargedUntilMs.set(client, nowMs + chargeMs);
  }

  #noteUse(): void {
    if (this.#chargedUntilMs.size === 0) return;
    this.#usedMs = this.#clock.nowMs();
    for (const [client, untilMs] of this.#chargedUntilMs)
      if (untilMs <= this.#usedMs) this.#chargedUntilMs.delete(client);
  }

  /** Returns how long the client must still sit out. */
  #chargeLeftMs(client: string): number {
    const untilMs = this.#chargedUntilMs.get(client);
    return untilMs === undefined ? 0 : Math.min(untilMs, this.#usedMs + IDLE_MS) - this.#clock.nowMs();
  }

  #longestWaitMs(queues: readonly ReadonlySet<Waiter>[]): number {
    const nowMs = this.#clock.nowMs();
    return nowMs - Math.min(nowMs, ...queues.map(([first]) => first?.sinceMs ?? nowMs));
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
      if (this.#owner === null) this.#advance();
      else this.#owner.onWanted();
    });
  }

  #advance(): void {
    if (this.#owner !== null) return;
    const next = this.#clients.entries().find(([client]) => this.#chargeLeftMs(client) <= 0);
    if (next === undefined) {
      this.#admitWrites();
      this.#awaitCharges();
    } else if (this.#sharers === 0) {
      const [client, queue] = next;
      // Move the client to the end of the line.
      this.#clients.delete(client);
      this.#clients.set(client, queue);
      queue.values().next().value?.admit();
    }
  }

  #awaitCharges(): void {
    if (this.#clients.size === 0) return;
    const leftMs = Math.min(...this.#clients.keys().map((client) => this.#chargeLeftMs(client)));
    this.#chargeTimeout.set(Math.max(1, leftMs), () => this.#advance());
  }

  #admitWrites(): void {
    for (const { admit } of this.#writes) admit();
  }
}
