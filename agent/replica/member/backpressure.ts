import type { Waiters } from "../../platform/async/waiters.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { Deadline } from "../deadline.ts";

/**
 * Why the log cannot take more writes: the receiver of a snapshot still needs its entries, the leader's database has not applied them, or
 * a quorum has not stored them.
 */
export type Brake = "snapshot" | "database" | "majority";

interface BackpressureOptions {
  /** Returns why writes must wait now, or null. */
  readonly brake: () => Brake | null;
  readonly waiters: Waiters;
}

/** Holds writes back while the log is full. It releases them one at a time, because each one may fill the log again. */
export class Backpressure {
  readonly #options: BackpressureOptions;
  /** One callback per waiting write, in order of arrival. It is called when that write is first in line. */
  readonly #queue = new Set<() => void>();

  constructor(options: BackpressureOptions) {
    this.#options = options;
  }

  get waiting(): number {
    return this.#queue.size;
  }

  /**
   * Calls `act` once the log can take a write, or once `isOver` returns true. `act` must append the write before it returns. At the
   * deadline, rejects with `store-busy` without calling `act`.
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
  snapshot: "The Raft log is full until another node has received a snapshot",
  database: "The leader's database is still applying earlier writes",
  majority: "A quorum has not yet stored earlier writes",
};

/** `brake` is null if it was released just as the write timed out. */
function tooLong(brake: Brake | null): TrivetError {
  const why = brake === null ? "Writes were throttled" : WHY[brake];
  return new TrivetError("store-busy", `The write timed out and was not applied. ${why}. Try again later.`);
}
