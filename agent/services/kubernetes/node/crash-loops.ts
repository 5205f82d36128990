import type { ProgramName } from "../box-layout.ts";
import { callHost } from "../host-client.ts";
import type { LoopContext } from "./reconciler.ts";

/**
 * Finds the programs that keep restarting. Health checks cannot do that, since a program may pass one in each of its short runs. The root
 * program counts the restarts. It is asked only for a while after a sign of trouble, so that it can stay stopped on a healthy box.
 */

const POLL_MS = 3_000;
/** How long the polling goes on after the last sign of trouble. Restarts that are less far apart belong to one series. */
const WATCH_MS = 60_000;
/** A series of this many restarts is a crash loop. The fence, or a change of settings, causes only one. */
const RESTARTS_MIN = 3;
/** A program that has run for this long counts as running again. */
const CALM_MS = 10_000;

interface Series {
  /** The supervisor's count at the last poll. */
  readonly total: number;
  readonly length: number;
  readonly lastMs: number;
  /** Set once the series is a crash loop. */
  readonly error?: string;
}

export class CrashLoops {
  readonly #context: LoopContext;
  readonly #series = new Map<ProgramName, Series>();
  #watchEndMs = 0;

  constructor(context: LoopContext) {
    this.#context = context;
  }

  /** True while the program is in a crash loop. */
  has(name: ProgramName): boolean {
    return this.#errorWithin(name, CALM_MS) !== null;
  }

  /** The last error of a program that has lately been in a crash loop. Null for any other program. */
  errorOf(name: ProgramName): string | null {
    return this.#errorWithin(name, WATCH_MS);
  }

  /** Call this in each round. `isTroubled` is true if any program fails its health check. */
  reconcile(isTroubled: boolean): void {
    const { reconciler, clock } = this.#context;
    if (isTroubled) this.#watchEndMs = clock.nowMs() + WATCH_MS;
    if (clock.nowMs() >= this.#watchEndMs) this.#series.clear();
    else reconciler.ensure("look for components that keep restarting", null, () => this.#poll(), POLL_MS);
  }

  #errorWithin(name: ProgramName, ms: number): string | null {
    const { error = null, lastMs = 0 } = this.#series.get(name) ?? {};
    return this.#context.clock.nowMs() < lastMs + ms ? error : null;
  }

  async #poll(): Promise<void> {
    const counts = await callHost("count-restarts", null);
    const nowMs = this.#context.clock.nowMs();
    for (const { name, total } of counts) {
      const before = this.#series.get(name) ?? { total, length: 0, lastMs: nowMs };
      // The count starts again from zero when a program is stopped on purpose.
      if (total <= before.total) {
        this.#series.set(name, { ...before, total });
        continue;
      }
      this.#watchEndMs = nowMs + WATCH_MS;
      const length = total - before.total + (nowMs < before.lastMs + WATCH_MS ? before.length : 0);
      const loop = length >= RESTARTS_MIN && { error: await callHost("repair", name) };
      this.#series.set(name, { total, length, lastMs: nowMs, ...loop });
    }
  }
}
