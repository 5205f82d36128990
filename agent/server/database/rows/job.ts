/**
 * One message may change every row of its site, as `ADD COLUMN` does. The collector must not make the other sites wait for that. So it
 * works in *slices* of time. A job that outlasts its slice is interrupted, and continues from its `Bookmark` in the site's next one.
 */

/** The passes over a site's rows, in the order in which one job may need them. */
const PASSES = [
  "leave",
  "return",
  "columns",
  "redirect",
  "index",
  "settle",
  "fill",
  "digest",
  "sweep",
  "rekey",
  "suspects",
  "arrivals",
  "pair",
  "guess",
  "refit",
  "respell",
  "inherit",
] as const;
export type Pass = (typeof PASSES)[number];

/** The place of a row in the order of a pass. */
export type RowPlace = readonly [key: string, born: number];
const START: RowPlace = ["", 0];

/** The position of the job's message, or the pass of a job that no single message has caused. */
type JobId = number | Pass;

export interface Bookmark {
  readonly job: JobId;
  readonly startedAt: string;
  readonly pass: Pass;
  /** The last row that is done. */
  readonly after: RowPlace;
}

export class Job {
  /** The time for everything that the job dates, in all of its slices. */
  readonly startedAt: string;
  readonly #id: JobId;
  readonly #resumed: Bookmark | null;
  readonly #isOverdue: () => boolean;
  #bookmark: Bookmark | null = null;

  /** `saved` is ignored if it belongs to another job. `isOverdue` returns true once the slice is over. */
  constructor(id: JobId, saved: Bookmark | null, now: string, isOverdue: () => boolean) {
    this.#id = id;
    this.#resumed = saved?.job === id ? saved : null;
    this.startedAt = this.#resumed?.startedAt ?? now;
    this.#isOverdue = isOverdue;
  }

  /** Null unless the job has been interrupted. */
  get bookmark(): Bookmark | null {
    return this.#bookmark;
  }

  get isInterrupted(): boolean {
    return this.#bookmark !== null;
  }

  /** Returns the place after which the pass begins. Returns null if an earlier slice has finished it, or if this slice is over. */
  begin(pass: Pass): RowPlace | null {
    const resumed = this.#resumed;
    if (this.isInterrupted || (resumed && PASSES.indexOf(resumed.pass) > PASSES.indexOf(pass))) return null;
    return resumed?.pass === pass ? resumed.after : START;
  }

  /** Call this after each step of a pass. Returns true if the pass must stop there. */
  maybeInterrupt(pass: Pass, after = START): boolean {
    if (this.#isOverdue()) this.#bookmark = { job: this.#id, startedAt: this.startedAt, pass, after };
    return this.isInterrupted;
  }
}
