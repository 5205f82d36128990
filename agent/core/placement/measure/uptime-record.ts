import type { Clock } from "../../../platform/clock.ts";
import { bool, float, json, lenientList, object, uint, where } from "../../../platform/encoding/codec.ts";
import { readWholeFile, replaceWholeFile } from "../../../platform/files/atomic-file.ts";
import { type Directory, unlessSystemError } from "../../../platform/files/directory.ts";

const FILE = "service.json";
/** How often the uptime history is saved: six small writes a day. A crash loses at most four hours of the 30-day history. */
const WRITE_MS = 4 * 3_600_000;

/**
 * Saves the agent's uptime history at startup, at shutdown and a few times a day. Scoring must never stop the agent, so the history starts
 * afresh if the file cannot be read, and stays in memory if the file cannot be written.
 */
export class UptimeRecord {
  readonly #directory: () => Promise<Directory>;
  readonly #clock: Clock;
  #history: UptimeHistory;
  /** The time up to which `runMs` has been counted. */
  #countedMs: number;
  #writtenMs = Number.NEGATIVE_INFINITY;

  private constructor(directory: () => Promise<Directory>, clock: Clock, history: UptimeHistory) {
    this.#directory = directory;
    this.#clock = clock;
    this.#history = history;
    this.#countedMs = clock.nowMs();
  }

  static async open(directory: () => Promise<Directory>, clock: Clock): Promise<UptimeRecord> {
    const found = await unlessSystemError(directory().then((opened) => readWholeFile(opened, FILE)));
    const history = (found && UPTIME_HISTORY.tryDecode(found)) ?? NEW_HISTORY;
    const record = new UptimeRecord(directory, clock, recordStart(history));
    await record.#write();
    return record;
  }

  get summary(): UptimeSummary {
    this.#count();
    return summaryOf(this.#history);
  }

  lostLink(): void {
    this.#count();
    this.#history = addIncident(this.#history, "lostLinks");
  }

  /** Call this periodically. */
  async saveIfDue(): Promise<void> {
    if (this.#clock.nowMs() - this.#writtenMs >= WRITE_MS) await this.#write();
  }

  /** Saves the history for the last time. `isClean` is true for a requested shutdown, and false after a failure. */
  async close(isClean: boolean): Promise<void> {
    this.#history = { ...this.#history, isRunning: !isClean };
    await this.#write();
  }

  #count(): void {
    const nowMs = this.#clock.nowMs();
    this.#history = { ...this.#history, runMs: this.#history.runMs + nowMs - this.#countedMs };
    this.#countedMs = nowMs;
  }

  async #write(): Promise<void> {
    this.#count();
    this.#writtenMs = this.#clock.nowMs();
    const bytes = UPTIME_HISTORY.encode(this.#history);
    await unlessSystemError(this.#directory().then((opened) => replaceWholeFile(opened, FILE, bytes)));
  }
}

const DAY_MS = 86_400_000;
const DAYS_MAX = 30;

/** The incidents during one day of running time. */
interface UptimeDay {
  readonly day: number;
  readonly unclean: number;
  readonly lostLinks: number;
}

/**
 * The agent's history across restarts. Days are measured in running time, because a machine without a battery-backed clock may boot with a
 * date that is years off.
 */
interface UptimeHistory {
  readonly runMs: number;
  /** False after a clean shutdown. */
  readonly isRunning: boolean;
  /** Oldest first. Days without incidents are omitted. */
  readonly days: readonly UptimeDay[];
}

export const UPTIME_HISTORY = json(
  object<UptimeHistory>({
    runMs: where(float, "a duration", (ms) => ms >= 0),
    isRunning: bool,
    days: lenientList(object<UptimeDay>({ day: uint, unclean: uint, lostLinks: uint })),
  }),
);

export const NEW_HISTORY: UptimeHistory = { runMs: 0, isRunning: false, days: [] };

/** Records a start, and counts it as an unclean restart if the previous process did not shut down cleanly. */
export function recordStart(history: UptimeHistory): UptimeHistory {
  const begun = { ...history, isRunning: true };
  return history.isRunning ? addIncident(begun, "unclean") : begun;
}

export function addIncident(history: UptimeHistory, kind: "unclean" | "lostLinks"): UptimeHistory {
  const today = dayOf(history);
  const last = history.days.at(-1);
  const present = last?.day === today ? last : { day: today, unclean: 0, lostLinks: 0 };
  const changed = { ...present, [kind]: present[kind] + 1 };
  const before = history.days.filter(({ day }) => day !== today && isRecent(day, today));
  return { ...history, days: [...before, changed] };
}

type UptimeSummary = Readonly<Record<"runningMs" | "uncleanRestarts" | "lostLinks", number>>;

/** Summarizes the last 30 days of running time. */
export function summaryOf(history: UptimeHistory): UptimeSummary {
  const recent = history.days.filter(({ day }) => isRecent(day, dayOf(history)));
  return {
    runningMs: Math.min(history.runMs, DAYS_MAX * DAY_MS),
    uncleanRestarts: recent.reduce((sum, { unclean }) => sum + unclean, 0),
    lostLinks: recent.reduce((sum, { lostLinks }) => sum + lostLinks, 0),
  };
}

function dayOf({ runMs }: UptimeHistory): number {
  return Math.floor(runMs / DAY_MS);
}

function isRecent(day: number, today: number): boolean {
  return day > today - DAYS_MAX;
}
