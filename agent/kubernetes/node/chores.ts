import type { Clock } from "../../platform/clock.ts";
import type { Logger } from "../../platform/logger.ts";
import { messageOf } from "../../platform/trivet-error.ts";

/** What is done is done again after this long, since somebody may have undone it. */
const REPEAT_MS = 3_600_000;
const RETRY_MS_MIN = 1_000;
const RETRY_MS_MAX = 60_000;
/** Much fails for a moment while a box starts. A person is told only after this long. */
export const PATIENCE_MS = 30_000;

interface Chore {
  /** Of the last try, as JSON. */
  input: string | null;
  /** The last try with this input has succeeded. */
  isDone: boolean;
  isRunning: boolean;
  endedMs: number;
  failure: { readonly sinceMs: number; readonly message: string; readonly isTold: boolean } | null;
}

/** `running`: also while it waits for an earlier try with another input. */
export type ChoreState = "running" | "done" | "failed";

/**
 * Lets a loop say again and again what should hold, without waiting for anything. Each chore has a name, and an input that says what it is
 * to achieve. It runs when its input changes. If it fails, it is tried again, less and less often. Chores do not hold up one another.
 */
export class Chores {
  readonly #clock: Clock;
  readonly #logger: Logger;
  readonly #onEnded: () => void;
  readonly #chores = new Map<string, Chore>();
  readonly #wanted = new Set<string>();

  /** `onEnded` is called after each try. */
  constructor(clock: Clock, logger: Logger, onEnded: () => void) {
    this.#clock = clock;
    this.#logger = logger;
    this.#onEnded = onEnded;
  }

  /** What has been failing for a while, a sentence each. */
  get troubles(): readonly string[] {
    return [...this.#chores].flatMap(([name, { failure }]) =>
      failure?.isTold ? [`Cannot ${name}: ${failure.message}`] : [],
    );
  }

  /** True while something is to be tried again. */
  get hasFailures(): boolean {
    return [...this.#chores.values()].some(({ failure }) => failure !== null);
  }

  /** Starts `work` if it is due. `name` completes "Cannot ...". */
  ensure(name: string, input: unknown, work: () => Promise<unknown>, repeatMs = REPEAT_MS): ChoreState {
    const chore = this.#chores.get(name) ?? {
      input: null,
      isDone: false,
      isRunning: false,
      endedMs: 0,
      failure: null,
    };
    this.#chores.set(name, chore);
    this.#wanted.add(name);
    const text = JSON.stringify(input);
    const { failure, endedMs } = chore;
    // It waits as long as it has been failing.
    const waitMs = failure
      ? Math.min(Math.max(endedMs - failure.sinceMs, RETRY_MS_MIN), RETRY_MS_MAX)
      : repeatMs;
    if (!chore.isRunning && (chore.input !== text || this.#clock.nowMs() >= endedMs + waitMs))
      void this.#run(name, chore, text, work);
    if (chore.isDone && chore.input === text) return "done";
    return chore.failure !== null && !chore.isRunning ? "failed" : "running";
  }

  /** For a chore that is still wanted, and must not start in this round. Its failures are remembered. */
  keep(name: string): void {
    this.#wanted.add(name);
  }

  /** To be called after each round. It forgets the chores that the round has not asked for, so they run again when they come back. */
  sweep(): void {
    for (const [name, { isRunning }] of this.#chores)
      if (!this.#wanted.has(name) && !isRunning) this.#chores.delete(name);
    this.#wanted.clear();
  }

  async #run(name: string, chore: Chore, input: string, work: () => Promise<unknown>): Promise<void> {
    Object.assign(chore, { input, isRunning: true, isDone: chore.isDone && chore.input === input });
    try {
      await work();
      Object.assign(chore, { isDone: true, failure: null });
    } catch (error) {
      const nowMs = this.#clock.nowMs();
      const sinceMs = chore.failure?.sinceMs ?? nowMs;
      const failure = { sinceMs, message: messageOf(error), isTold: nowMs - sinceMs >= PATIENCE_MS };
      const isNews = failure.isTold && !(chore.failure?.isTold && chore.failure.message === failure.message);
      this.#logger.log(isNews ? "warn" : "debug", `Cannot ${name}.`, { reason: error });
      Object.assign(chore, { isDone: false, failure });
    }
    Object.assign(chore, { isRunning: false, endedMs: this.#clock.nowMs() });
    this.#onEnded();
  }
}
