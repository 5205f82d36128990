import type { Clock, Timer } from "../../platform/clock.ts";
import { SCRUB_DELAY_MS, SCRUB_PAUSE_MS, SCRUB_PERIOD_MS, SCRUB_SLICE_PAGES } from "../data/limits.ts";
import { SNAPSHOT_FILES, type SnapshotFileName } from "../data/snapshot.ts";
import type { ScrubbedSlice } from "../engine/page-guard.ts";

export interface ScrubberOptions {
  readonly clock: Clock;
  /** Checks one slice of pages, starting at `page`. Rejects once the store has stopped. */
  readonly scrub: (name: SnapshotFileName, page: number) => Promise<ScrubbedSlice>;
}

/**
 * Scans the databases for silent corruption, one slice at a time. The first pass runs soon after startup. Later passes are paced to take
 * `SCRUB_PERIOD_MS` at the current file sizes. The worker reports the findings.
 */
export class Scrubber {
  readonly #options: ScrubberOptions;
  #timer: Timer;
  /** True once the first pass has finished. */
  #isDone = false;
  /** The number of slices in each file when it was last checked. */
  readonly #slices = new Map<SnapshotFileName, number>();
  #name: SnapshotFileName = SNAPSHOT_FILES[0];
  #page = 1;
  #isScrubbing = false;
  #isStopped = false;

  constructor(options: ScrubberOptions) {
    this.#options = options;
    this.#timer = options.clock.setTimer(SCRUB_DELAY_MS, () => this.#scrubSlice());
  }

  /** Starts over with a fast first pass, because earlier results no longer apply. */
  restart(): void {
    this.#isDone = false;
    this.#name = SNAPSHOT_FILES[0];
    this.#page = 1;
    if (this.#isScrubbing || this.#isStopped) return;
    this.#timer.cancel();
    this.#timer = this.#options.clock.setTimer(SCRUB_DELAY_MS, () => this.#scrubSlice());
  }

  stop(): void {
    this.#isStopped = true;
    this.#timer.cancel();
  }

  #scrubSlice(): void {
    const [name, page] = [this.#name, this.#page];
    this.#isScrubbing = true;
    // The error can be ignored, because the store's next caller gets it too.
    this.#options.scrub(name, page).then(
      (slice) => this.#onScrubbed(name, page, slice),
      () => this.stop(),
    );
  }

  #onScrubbed(name: SnapshotFileName, page: number, { next, pages }: ScrubbedSlice): void {
    this.#isScrubbing = false;
    if (this.#isStopped) return;
    this.#slices.set(name, Math.max(1, Math.ceil(pages / SCRUB_SLICE_PAGES)));
    // Advance unless the scan was restarted in the meantime.
    if (name === this.#name && page === this.#page) {
      if (next === null) this.#name = this.#nextFile();
      this.#page = next ?? 1;
    }
    this.#timer = this.#options.clock.setTimer(this.#pauseMs, () => this.#scrubSlice());
  }

  get #pauseMs(): number {
    if (!this.#isDone) return SCRUB_PAUSE_MS;
    let slices = 0;
    for (const ofFile of this.#slices.values()) slices += ofFile;
    return Math.max(SCRUB_PAUSE_MS, SCRUB_PERIOD_MS / slices);
  }

  #nextFile(): SnapshotFileName {
    const next = SNAPSHOT_FILES[SNAPSHOT_FILES.indexOf(this.#name) + 1];
    if (next !== undefined) return next;
    // mark: store: all pages of the databases were looked at
    this.#isDone = true;
    return SNAPSHOT_FILES[0];
  }
}
