import { Stuck } from "../checks/violation.ts";
import { EventQueue, type SimEvent } from "./event-queue.ts";

const STEPS_PER_TURN = 4096;
/** Only an endless loop takes this many steps without advancing virtual time. */
const STEPS_AT_ONCE_MAX = 100_000;

/** The actor of events that belong to no node. */
export const NOBODY = -1;

export interface EndOfRun {
  readonly kind: "done" | "violation";
  readonly error: unknown;
}

/**
 * Virtual time. Events run one at a time, and all promise callbacks that one triggers finish before the next. A run is therefore a function
 * of its seed.
 */
export class World {
  readonly #queue = new EventQueue();
  /** Called after each event, when all promises have settled. */
  onStep: (actor: number) => void = () => undefined;
  #nowMs = 0;
  #lastActor = NOBODY;
  #order = 0;
  #steps = 0;
  /** The number of steps since time last advanced. */
  #stepsAtOnce = 0;
  #trace = 0x811c9dc5;
  #end: ((end: EndOfRun) => void) | null = null;

  get nowMs(): number {
    return this.#nowMs;
  }

  get steps(): number {
    return this.#steps;
  }

  /** A hash of everything that has happened so far. Identical runs have the same hash. */
  get traceHash(): number {
    return this.#trace >>> 0;
  }

  at(delayMs: number, actor: number, run: () => void): SimEvent {
    const event = { atMs: this.#nowMs + Math.max(0, delayMs), order: this.#order++, actor, run };
    this.#queue.push(event);
    return event;
  }

  /** Adds a value to the trace hash. Two runs of one seed must add the same values. */
  note(value: number): void {
    this.#trace = Math.imul(this.#trace ^ (value | 0), 0x01000193);
  }

  /** Ends the run. No further events happen. */
  end(end: EndOfRun): void {
    const resolve = this.#end;
    this.#end = null;
    resolve?.(end);
  }

  /** Resolves when `end` is called. An exception in an event, or an unhandled rejection, ends the run as a violation. */
  async run(): Promise<EndOfRun> {
    let unhandled: unknown = null;
    const onUnhandled = (error: unknown) => {
      unhandled = error;
      this.end({ kind: "violation", error });
    };
    process.on("unhandledRejection", onUnhandled);
    try {
      const end = await new Promise<EndOfRun>((resolve) => {
        this.#end = resolve;
        queueMicrotask(() => process.nextTick(this.#turn));
      });
      await new Promise((resolve) => setImmediate(resolve));
      return unhandled === null ? end : { kind: "violation", error: unhandled };
    } finally {
      process.off("unhandledRejection", onUnhandled);
    }
  }

  /**
   * Runs one event, and runs again once all of its consequences have happened: Node drains the microtasks before it returns to the tick
   * queue. This is much cheaper than one turn of the event loop per event.
   */
  readonly #turn = (): void => {
    if (this.#end === null) return;
    try {
      this.#step();
    } catch (error) {
      this.end({ kind: "violation", error });
      return;
    }
    queueMicrotask(() => process.nextTick(this.#settled));
  };

  readonly #settled = (): void => {
    if (this.#end === null) return;
    try {
      this.onStep(this.#lastActor);
    } catch (error) {
      this.end({ kind: "violation", error });
      return;
    }
    // Node reports unhandled rejections only when the event loop gets a turn.
    if (this.#steps % STEPS_PER_TURN === 0) setImmediate(this.#turn);
    else this.#turn();
  };

  #step(): void {
    let event = this.#queue.pop();
    while (event !== undefined && event.run === null) event = this.#queue.pop();
    if (event?.run == null) throw new Error("nothing is left to happen: the simulation is stuck");
    this.#stepsAtOnce = event.atMs === this.#nowMs ? this.#stepsAtOnce + 1 : 0;
    if (this.#stepsAtOnce > STEPS_AT_ONCE_MAX) throw new Stuck(`time stands still at ${this.#nowMs} ms`);
    this.#nowMs = event.atMs;
    this.#steps += 1;
    this.#lastActor = event.actor;
    this.note(Math.round(event.atMs * 1000));
    this.note(event.actor);
    event.run();
  }
}
