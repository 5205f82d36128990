import type { Clock, Timer } from "../../../agent/platform/clock.ts";
import type { World } from "./world.ts";

/** The initial wall time of all nodes. Any date after `EARLIEST_MS` would do. */
const WALL_START_MS = 1_800_000_000_000;

/**
 * The clock of one node. It runs a little fast or slow, and its wall time jumps. While the node is paused (by SIGSTOP or a busy
 * hypervisor), its time advances but none of its code runs.
 */
export class SimClock {
  readonly #world: World;
  readonly #rate: number;
  readonly #offsetMs: number;
  #wallOffsetMs = 0;
  #pausedUntilMs = 0;

  /** A `rate` of 1 is exact, and 1.01 is one percent fast. */
  constructor(world: World, options: { readonly rate: number; readonly offsetMs: number }) {
    this.#world = world;
    this.#rate = options.rate;
    this.#offsetMs = options.offsetMs;
  }

  nowMs(): number {
    return this.#offsetMs + this.#world.nowMs * this.#rate;
  }

  wallMs(): number {
    return Math.floor(WALL_START_MS + this.#world.nowMs * this.#rate + this.#wallOffsetMs);
  }

  jumpWall(ms: number): void {
    this.#wallOffsetMs += ms;
  }

  pause(ms: number): void {
    this.#pausedUntilMs = Math.max(this.#pausedUntilMs, this.#world.nowMs + ms);
  }

  get isPaused(): boolean {
    return this.#pausedUntilMs > this.#world.nowMs;
  }

  wake(): void {
    this.#pausedUntilMs = 0;
  }

  /** Runs `act` after `delayMs` of world time, or later if the node is paused. Does not run it if `isAlive` returns false. */
  after(delayMs: number, actor: number, isAlive: () => boolean, act: () => void): { cancel(): void } {
    let isCancelled = false;
    const schedule = (waitMs: number) => this.#world.at(waitMs, actor, fire);
    const fire = () => {
      if (isCancelled || !isAlive()) return;
      const waitMs = this.#pausedUntilMs - this.#world.nowMs;
      if (waitMs > 0) event = schedule(waitMs);
      else act();
    };
    let event = schedule(delayMs);
    return {
      cancel: () => {
        isCancelled = true;
        event.run = null;
      },
    };
  }

  /** The clock for one process. No callback runs once `isAlive` returns false. */
  forProcess(actor: number, isAlive: () => boolean, deferMs: () => number): Clock {
    return {
      nowMs: () => this.nowMs(),
      wallMs: () => this.wallMs(),
      setTimer: (delayMs, callback): Timer => this.after(delayMs / this.#rate, actor, isAlive, callback),
      defer: (callback) => {
        this.after(deferMs(), actor, isAlive, callback);
      },
    };
  }
}
