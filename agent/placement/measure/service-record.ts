import type { Clock } from "../../platform/clock.ts";
import { bool, float, json, lenientList, object, uint, where } from "../../platform/codec.ts";
import { readWholeFile, replaceWholeFile } from "../../platform/files/atomic-file.ts";
import { type Directory, systemErrorCode } from "../../platform/files/directory.ts";

const FILE = "service.json";
/** Six small writes a day. A crash loses what is newer, which is little of a month. */
const WRITE_MS = 4 * 3_600_000;

/**
 * The history of service, on disk: written at the start, at the stop, and a few times a day. What cannot be read or written is begun
 * anew, or kept in memory: no agent stops for want of a score.
 */
export class ServiceRecord {
  readonly #directory: () => Promise<Directory>;
  readonly #clock: Clock;
  #history: ServiceHistory;
  /** Up to when the time of running is in the history. */
  #countedMs: number;
  #writtenMs = Number.NEGATIVE_INFINITY;

  private constructor(directory: () => Promise<Directory>, clock: Clock, history: ServiceHistory) {
    this.#directory = directory;
    this.#clock = clock;
    this.#history = history;
    this.#countedMs = clock.nowMs();
  }

  static async open(directory: () => Promise<Directory>, clock: Clock): Promise<ServiceRecord> {
    const found = await unlessDiskFails(async () => readWholeFile(await directory(), FILE));
    const history = (found && SERVICE_HISTORY.tryDecode(found)) ?? NEW_SERVICE;
    const record = new ServiceRecord(directory, clock, beginService(history));
    await record.#write();
    return record;
  }

  get summary(): ReturnType<typeof summaryOf> {
    this.#count();
    return summaryOf(this.#history);
  }

  lostLink(): void {
    this.#count();
    this.#history = addTrouble(this.#history, { lostLinks: 1 });
  }

  /** To be called now and then. */
  async keep(): Promise<void> {
    if (this.#clock.nowMs() - this.#writtenMs >= WRITE_MS) await this.#write();
  }

  /** `isClean`: the agent was told to stop, and nothing had failed. */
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
    const bytes = SERVICE_HISTORY.encode(this.#history);
    await unlessDiskFails(async () => replaceWholeFile(await this.#directory(), FILE, bytes));
  }
}

/** Null if it does. */
async function unlessDiskFails<T>(use: () => Promise<T>): Promise<T | null> {
  try {
    return await use();
  } catch (error) {
    if (systemErrorCode(error) === undefined) throw error;
    return null;
  }
}

const DAY_MS = 86_400_000;
const DAYS_MAX = 30;

/** What befell the agent on one day of running. */
interface ServiceDay {
  readonly day: number;
  readonly unclean: number;
  readonly lostLinks: number;
}

/**
 * How the agent has served, over all its processes. Time is counted while it runs, and days are days of that: a box without a battery for
 * its clock may be years off after each start.
 */
interface ServiceHistory {
  readonly runMs: number;
  /** False after a stop in good order. */
  readonly isRunning: boolean;
  /** Oldest first; days on which all went well are left out. */
  readonly days: readonly ServiceDay[];
}

export const SERVICE_HISTORY = json(
  object<ServiceHistory>({
    runMs: where(float, "a duration", (ms) => ms >= 0),
    isRunning: bool,
    days: lenientList(object<ServiceDay>({ day: uint, unclean: uint, lostLinks: uint })),
  }),
);

export const NEW_SERVICE: ServiceHistory = { runMs: 0, isRunning: false, days: [] };

/** A process begins. One that had not stopped in good order has crashed, or was killed, or the power went. */
export function beginService(history: ServiceHistory): ServiceHistory {
  const begun = { ...history, isRunning: true };
  return history.isRunning ? addTrouble(begun, { unclean: 1 }) : begun;
}

export function addTrouble(
  history: ServiceHistory,
  trouble: { readonly unclean?: number; readonly lostLinks?: number },
): ServiceHistory {
  const today = dayOf(history);
  const last = history.days.at(-1);
  const present = last?.day === today ? last : { day: today, unclean: 0, lostLinks: 0 };
  const changed = {
    day: today,
    unclean: present.unclean + (trouble.unclean ?? 0),
    lostLinks: present.lostLinks + (trouble.lostLinks ?? 0),
  };
  const before = history.days.filter(({ day }) => day !== today && isRecent(day, today));
  return { ...history, days: [...before, changed] };
}

/** Of the last 30 days. */
export function summaryOf(history: ServiceHistory): {
  readonly runningMs: number;
  readonly uncleanRestarts: number;
  readonly lostLinks: number;
} {
  const recent = history.days.filter(({ day }) => isRecent(day, dayOf(history)));
  return {
    runningMs: Math.min(history.runMs, DAYS_MAX * DAY_MS),
    uncleanRestarts: recent.reduce((sum, { unclean }) => sum + unclean, 0),
    lostLinks: recent.reduce((sum, { lostLinks }) => sum + lostLinks, 0),
  };
}

function dayOf({ runMs }: ServiceHistory): number {
  return Math.floor(runMs / DAY_MS);
}

function isRecent(day: number, today: number): boolean {
  return day > today - DAYS_MAX;
}
