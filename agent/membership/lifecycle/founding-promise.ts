import type { Clock } from "../../platform/clock.ts";

/**
 * A newcomer lets only one founder at a time include it in a cluster. The promise expires, so that a dead founder cannot block the others
 * forever, and the founder must finish long before then. A promise is durable before it is given, and its full duration starts over after a
 * restart.
 */
const PROMISE_MS = 30_000;
/** The time limit from a founder's first request until its cluster is durable. */
export const FOUNDING_MS_MAX = 10_000;

/** Stores the promise across restarts. */
export interface PromiseRecord {
  /** The node ID of the founder that last got the promise, or null. */
  readonly promisedTo: string | null;
  /** Resolves when the promise is durable. */
  promiseTo(founder: string): Promise<void>;
}

export class FoundingPromise {
  readonly #clock: Clock;
  readonly #record: PromiseRecord;
  #founder: string | null;
  #endMs: number;

  constructor(clock: Clock, record: PromiseRecord) {
    this.#clock = clock;
    this.#record = record;
    this.#founder = record.promisedTo;
    this.#endMs = clock.nowMs() + PROMISE_MS;
  }

  /** The founder that currently holds the promise, or null if none does. */
  get founder(): string | null {
    return this.#clock.nowMs() < this.#endMs ? this.#founder : null;
  }

  /** Gives the promise to `founder`, or renews it. Resolves with false if another founder holds it. */
  async give(founder: string): Promise<boolean> {
    if (this.founder !== null && this.founder !== founder) return false;
    // Set this before the write, so that no other founder gets the promise in the meantime.
    this.#founder = founder;
    this.#endMs = this.#clock.nowMs() + PROMISE_MS;
    // Renewing a promise needs no write.
    if (this.#record.promisedTo !== founder) await this.#record.promiseTo(founder);
    return true;
  }
}
