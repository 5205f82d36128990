import type { Scope } from "../platform/async/scope.ts";
import type { Clock } from "../platform/clock.ts";

const SAMPLE_MS = 5_000;
/** Ten minutes. */
const SAMPLES_MAX = 120;

/** A null field could not be measured in that interval. */
export interface HistorySample {
  /** Wall clock, milliseconds. */
  readonly atMs: number;
  /** The rate of committed log entries in the whole cluster. */
  readonly writesPerSecond: number | null;
  /** The mean latency of the writes through this node. */
  readonly writeMs: number | null;
}

interface Figures {
  readonly commitIndex: number;
  /** The number and total duration of the writes completed since the agent started. */
  readonly count: number;
  readonly sumMs: number;
}

/** Samples the write rate and latency over the last ten minutes, so that a newly opened dashboard can show recent history. */
export class WriteHistory {
  readonly #clock: Clock;
  readonly #look: () => Figures;
  #samples: readonly HistorySample[] = [];
  #before: (Figures & { readonly nowMs: number }) | null = null;

  constructor(scope: Scope, look: () => Figures) {
    this.#clock = scope.clock;
    this.#look = look;
    scope.every(SAMPLE_MS, () => this.#sample(), "now");
  }

  /** Oldest first. */
  get samples(): readonly HistorySample[] {
    return this.#samples;
  }

  #sample(): void {
    const now = { ...this.#look(), nowMs: this.#clock.nowMs() };
    const before = this.#before;
    this.#before = now;
    if (before === null) return;
    const entries = now.commitIndex - before.commitIndex;
    const answered = now.count - before.count;
    const sample = {
      atMs: this.#clock.wallMs(),
      // The commit index goes down if the node has started over with an empty log.
      writesPerSecond: entries < 0 ? null : round((1_000 * entries) / (now.nowMs - before.nowMs)),
      writeMs: answered === 0 ? null : round((now.sumMs - before.sumMs) / answered),
    };
    this.#samples = [...this.#samples, sample].slice(-SAMPLES_MAX);
  }
}

function round(value: number): number {
  return Math.round(100 * value) / 100;
}
