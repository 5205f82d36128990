import type { Waiters } from "../../platform/async/waiters.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { Deadline } from "../deadline.ts";

/**
 * What the log must not outgrow: a snapshot that is being sent, which is of no use without what comes behind it (see
 * `LogRetention.isOutrun`); the own database, which has to take up what is committed before the log may drop it; and the majority, which
 * has to store what it commits.
 */
export type Brake = "snapshot" | "database" | "majority";

interface BackpressureOptions {
  /** Why writes are to wait now; null if they need not. */
  readonly brake: () => Brake | null;
  readonly waiters: Waiters;
}

/**
 * Has writes wait before they enter a log that grows faster than it may: so they go on as fast as that allows. One after the other,
 * since each that has gone on may be one too many for the next.
 */
export class Backpressure {
  readonly #options: BackpressureOptions;
  /** Tells each of those that wait that it is the first. In the order of arrival. */
  readonly #queue = new Set<() => void>();

  constructor(options: BackpressureOptions) {
    this.#options = options;
  }

  /** How many wait. */
  get waiting(): number {
    return this.#queue.size;
  }

  /**
   * Calls `act`, which puts a write into the log before it returns, once a write may go on; also if it need not wait any more because
   * `isOver`. Rejects with `store-busy` at the deadline, and then has not called it.
   */
  pass<T>(act: () => Promise<T>, deadline: Deadline, isOver: () => boolean): Promise<T> {
    const mayGo = (): boolean => this.#options.brake() === null || isOver();
    return this.#queue.size === 0 && mayGo() ? act() : this.#wait(act, deadline, mayGo);
  }

  async #wait<T>(act: () => Promise<T>, deadline: Deadline, mayGo: () => boolean): Promise<T> {
    const { waiters, brake } = this.#options;
    const onTimeout = (): TrivetError => tooLong(brake());
    let beFirst = (): void => undefined;
    const isFirst = new Promise<void>((resolve) => {
      beFirst = resolve;
    });
    this.#queue.add(beFirst);
    this.#wakeFirst();
    try {
      await deadline.race(isFirst, onTimeout);
      while (!mayGo()) await waiters.until(mayGo, deadline.remainingMs, onTimeout);
      return act();
    } finally {
      this.#queue.delete(beFirst);
      this.#wakeFirst();
    }
  }

  #wakeFirst(): void {
    const [first] = this.#queue;
    first?.();
  }
}

const WHY: Readonly<Record<Brake, string>> = {
  snapshot: "Writes are throttled while a snapshot is sent to another node",
  database: "The leader's database is still applying earlier writes",
  majority: "A quorum has not yet stored earlier writes",
};

/** Null: it was let go just now, as its time was over. */
function tooLong(brake: Brake | null): TrivetError {
  const why = brake === null ? "Writes were throttled" : WHY[brake];
  return new TrivetError("store-busy", `The write timed out and was not applied. ${why}. Try again later.`);
}
