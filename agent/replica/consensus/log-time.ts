import { type Clock, timeStampOf } from "../../platform/clock.ts";
import type { Logger } from "../../platform/logger.ts";
import type { Entry } from "../../raft/types.ts";
import { COMMAND } from "../../store/command.ts";

interface ReadableLog {
  readonly term: number;
  readonly firstIndex: number;
  readonly lastIndex: number;
  entries(from: number, to: number, bytesMax: number): readonly Entry[];
}

/** The clocks of two leaders may differ by so much, and nobody has to see time go back. */
export const SLOWED_MS_MAX = 5_000;
/** Leases last whole seconds, so a smaller leap does not matter. */
const LEAP_MS_MIN = 1_000;
/** A new leader cannot tell a clock that is ahead from a time without writes. It takes a shorter gap for the latter. */
const GAP_MS_MAX = 3_600_000;
/** For so long it is told that time went back. */
const TOLD_MS = 3_600_000;

/**
 * The time that commands carry: the leader's wall clock. Where that is a little behind the last command, because another one led or it was
 * set, log time runs at half its speed until both are level. Where it is further behind, the last command's time was wrong: log time steps
 * back at once.
 */
export class LogTime {
  readonly #clock: Clock;
  readonly #logger: Logger;
  #term = 0;
  /** The last command's time, and what the clocks showed then. */
  #last = { timeMs: 0, wallMs: 0, nowMs: 0 };
  /** The same of the one that is to enter the log. */
  #next = this.#last;
  /** The last command is of this term, so `#last` was read from the clocks of this node. */
  #isLastOwn = false;
  #stepped = { ms: 0, nowMs: 0 };

  constructor(clock: Clock, logger: Logger) {
    this.#clock = clock;
    this.#logger = logger;
  }

  /** How far the time of the log was ahead when it last stepped back here; 0 if that is more than an hour ago. */
  get steppedBackMs(): number {
    const { ms, nowMs } = this.#stepped;
    return this.#clock.nowMs() - nowMs < TOLD_MS ? ms : 0;
  }

  /**
   * How far the clock has leapt since the last command, while no such time has passed: forwards, or back if it is negative. 0 if it has
   * not. The dates of sessions and leases move by as much. If another leader wrote the last command, a gap of an hour counts as a leap.
   */
  leapMs(log: ReadableLog, appliedMs: number): number {
    this.#follow(log, appliedMs);
    const { timeMs, wallMs, nowMs } = this.#last;
    const leapMs = Math.round(this.#clock.wallMs() - wallMs - (this.#clock.nowMs() - nowMs));
    // The same bound both ways: else each turn of a leader whose clock is ahead would shorten the leases.
    const hasLeapt = Math.abs(leapMs) >= (this.#isLastOwn ? LEAP_MS_MIN : GAP_MS_MAX);
    return timeMs !== 0 && hasLeapt ? leapMs : 0;
  }

  /**
   * For the next command of the leader of `log`, which may be refused yet: see `entered`. Milliseconds since 1970. `appliedMs` is the time of
   * the last command that the store has applied: the log may have begun behind it.
   */
  next(log: ReadableLog, appliedMs: number): number {
    this.#follow(log, appliedMs);
    const [wallMs, nowMs] = [this.#clock.wallMs(), this.#clock.nowMs()];
    const last = this.#last;
    const aheadMs = last.timeMs - wallMs;
    let timeMs = Math.max(wallMs, last.timeMs + Math.max(0, wallMs - last.wallMs) / 2);
    if (aheadMs > SLOWED_MS_MAX) timeMs = wallMs;
    this.#next = { timeMs, wallMs, nowMs };
    return Math.floor(timeMs);
  }

  /** The command that got its time last is in the log. */
  entered(): void {
    const [last, next] = [this.#last, this.#next];
    this.#last = next;
    this.#isLastOwn = true;
    if (next.timeMs >= last.timeMs) return;
    // mark: log time: it steps back
    this.#stepped = { ms: last.timeMs - next.timeMs, nowMs: next.nowMs };
    this.#logger.log(
      "warn",
      "Cluster time moved back to match this leader's clock. New writes may have earlier timestamps than previous writes.",
      { from: timeStampOf(last.timeMs), to: timeStampOf(next.timeMs) },
    );
  }

  #follow(log: ReadableLog, appliedMs: number): void {
    if (log.term === this.#term) return;
    this.#term = log.term;
    this.#isLastOwn = false;
    const timeMs = newestTimeMs(log) ?? appliedMs;
    this.#last = { timeMs, wallMs: timeMs, nowMs: this.#clock.nowMs() };
  }
}

/** From the last command in the log; null if there is none. */
function newestTimeMs(log: ReadableLog): number | null {
  for (let index = log.lastIndex; index >= log.firstIndex; index--) {
    const [entry] = log.entries(index, index, 1);
    if (entry?.kind === "command") return COMMAND.decode(entry.command).timeMs;
  }
  return null;
}
