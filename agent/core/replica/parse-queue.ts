import { type Clock, pause } from "../../platform/clock.ts";

/** SQL up to this many characters is checked within a few milliseconds, so it skips the queue. */
const SHORT_LENGTH_MAX = 64 * 1024;

export function isShortSql(statements: readonly { readonly sql: string }[]): boolean {
  return statements.reduce((sum, { sql }) => sum + sql.length, 0) <= SHORT_LENGTH_MAX;
}

/**
 * Limits checks of long SQL to one per event loop iteration. Timers and messages run between checks, so a heartbeat waits for at most one
 * check.
 */
export class ParseQueue {
  readonly #clock: Clock;
  /** Resolves when the next check may start. */
  #next: Promise<void> = Promise.resolve();

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  /** Resolves when the caller may check `statements`. The check must start at once. The limit on incoming requests bounds this queue. */
  wait(statements: readonly { readonly sql: string }[]): Promise<void> {
    if (isShortSql(statements)) return Promise.resolve();
    const turn = this.#next;
    // Wait with a timer, so that other timers that are due run before the next check. A deferred callback could run ahead of them.
    this.#next = turn.then(() => pause(this.#clock, 0));
    return turn;
  }
}
