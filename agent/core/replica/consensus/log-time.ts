import { type Clock, formatTimeStamp } from "../../../platform/clock.ts";
import type { Logger } from "../../../platform/logger.ts";
import type { Raft } from "../../raft/raft.ts";
import { COMMAND } from "../../store/command.ts";

type ReadableLog = Pick<Raft, "term" | "firstIndex" | "lastIndex" | "entries">;

/** If the cluster's time is at most this far behind the last timestamp, log time slows down instead of stepping back. See `LogTime`. */
export const SLOWED_MS_MAX = 5_000;
/** The smallest wall clock jump that counts. Smaller jumps do not matter, because leases last whole seconds. */
const LEAP_MS_MIN = 1_000;
/** The longest gap since the last command that a new leader takes for idle time. A longer gap counts as a clock jump. */
const GAP_MS_MAX = 3_600_000;
/** How long a backward step stays visible in `steppedBackMs`. */
const STEP_REPORTED_MS = 3_600_000;

/**
 * Assigns timestamps to commands from the cluster's time (see `ClockWatch`). That clock can be behind the last command's timestamp after a
 * change of leader or a clock adjustment. If the difference is small, log time runs at half speed until the clock catches up. If it is
 * large, the last timestamp is considered wrong and log time steps back immediately.
 */
export class LogTime {
  readonly #clock: Clock;
  readonly #logger: Logger;
  #term = 0;
  /** The last command's timestamp, and the clock readings when it was assigned. */
  #last = { timeMs: 0, wallMs: 0, nowMs: 0 };
  /** The values that become `#last` when the next command enters the log. */
  #next = this.#last;
  /** True if this node timestamped the last command in the current term, so that `#last` holds readings of this node's own clocks. */
  #isLastOwn = false;
  #stepped = { ms: 0, nowMs: 0 };

  constructor(clock: Clock, logger: Logger) {
    this.#clock = clock;
    this.#logger = logger;
  }

  /** The size of the last backward step of log time on this node, or 0 if there was none in the last hour. */
  get steppedBackMs(): number {
    const { ms, nowMs } = this.#stepped;
    return this.#clock.nowMs() - nowMs < STEP_REPORTED_MS ? ms : 0;
  }

  /** Returns the timestamp of the last command. Call this only on the leader. For `appliedMs`, see `next`. */
  lastMs(log: ReadableLog, appliedMs: number): number {
    this.#follow(log, appliedMs);
    return this.#last.timeMs;
  }

  /**
   * Returns how far the wall clock has jumped since the last command: positive for forwards, negative for backwards, 0 for no jump. The
   * caller shifts session and lease times by that amount. Across a change of term, only a gap of an hour or more is a jump.
   */
  leapMs(log: ReadableLog, appliedMs: number): number {
    this.#follow(log, appliedMs);
    const { timeMs, wallMs, nowMs } = this.#last;
    const leapMs = Math.round(this.#clock.wallMs() - wallMs - (this.#clock.nowMs() - nowMs));
    // Treat forward and backward jumps alike. Otherwise leases would get shorter each time a node with a fast clock became leader.
    const hasLeapt = Math.abs(leapMs) >= (this.#isLastOwn ? LEAP_MS_MIN : GAP_MS_MAX);
    return timeMs !== 0 && hasLeapt ? leapMs : 0;
  }

  /**
   * Returns the next command's timestamp in milliseconds since 1970. Call `entered` if the command is then appended. `appliedMs` is the
   * timestamp of the last applied command, which is used if the log contains no command.
   */
  next(log: ReadableLog, appliedMs: number): number {
    this.#follow(log, appliedMs);
    const wallMs = this.#clock.wallMs();
    const nowMs = this.#clock.nowMs();
    const last = this.#last;
    const aheadMs = last.timeMs - wallMs;
    let timeMs = Math.max(wallMs, last.timeMs + Math.max(0, wallMs - last.wallMs) / 2);
    if (aheadMs > SLOWED_MS_MAX) timeMs = wallMs;
    this.#next = { timeMs, wallMs, nowMs };
    return Math.floor(timeMs);
  }

  /** Records that the command timestamped by the last call to `next` was appended. */
  entered(): void {
    const last = this.#last;
    const next = this.#next;
    this.#last = next;
    this.#isLastOwn = true;
    if (next.timeMs >= last.timeMs) return;
    // mark: log time: it steps back
    this.#stepped = { ms: last.timeMs - next.timeMs, nowMs: next.nowMs };
    this.#logger.log(
      "warn",
      "Cluster time moved back to match a corrected clock. New writes may have earlier timestamps than previous writes.",
      { from: formatTimeStamp(last.timeMs), to: formatTimeStamp(next.timeMs) },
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

/** Returns the timestamp of the last command in the log, or null if there is none. */
function newestTimeMs(log: ReadableLog): number | null {
  for (let index = log.lastIndex; index >= log.firstIndex; index--) {
    const [entry] = log.entries(index, index, 1);
    if (entry?.kind === "command") return COMMAND.decode(entry.command).timeMs;
  }
  return null;
}
