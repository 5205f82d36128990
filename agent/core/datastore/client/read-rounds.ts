import { type Clock, nextTurn, pause } from "../../../platform/clock.ts";
import { Deadline } from "../../replica/deadline.ts";

/** Deadlines are rounded up to a multiple of this value, so that reads can share a round. A read may thus time out up to this much late. */
const SLOT_MS = 50;
/** The longest time that a round waits for the previous round. The wait is limited because that round's messages may have been lost. */
const WAIT_MS_MAX = 20;

/**
 * Lets linearizable reads share one round: one request for a read index, and one wait until that index is applied. A read joins only a
 * round that has not started yet, because an earlier read index could miss a write that was acknowledged before the read (Raft thesis 6.4).
 */
export class ReadRounds {
  readonly #clock: Clock;
  readonly #run: (deadline: Deadline) => Promise<void>;
  /** The rounds that have not started, by their deadline. */
  readonly #waiting = new Map<number, Promise<void>>();
  /** The newest round, while it runs. */
  #running: Promise<void> | null = null;

  constructor(clock: Clock, run: (deadline: Deadline) => Promise<void>) {
    this.#clock = clock;
    this.#run = run;
  }

  /** Joins a round that has not started yet. Resolves or rejects with the result of that round's call to `run`. */
  join(deadline: Deadline): Promise<void> {
    const atMs = Math.ceil(deadline.atMs / SLOT_MS) * SLOT_MS;
    const round = this.#waiting.get(atMs) ?? this.#start(atMs);
    this.#waiting.set(atMs, round);
    return round;
  }

  async #start(atMs: number): Promise<void> {
    const clock = this.#clock;
    if (this.#running !== null)
      await Promise.race([this.#running, pause(clock, WAIT_MS_MAX)]).catch(() => undefined);
    await nextTurn(clock);
    this.#waiting.delete(atMs);
    const running = this.#run(Deadline.at(clock, atMs));
    this.#running = running;
    try {
      await running;
    } finally {
      if (this.#running === running) this.#running = null;
    }
  }
}
