import type { Context } from "../../../platform/async/context.ts";
import type { Scope, Timeout } from "../../../platform/async/scope.ts";
import { pause } from "../../../platform/clock.ts";
import {
  DAMAGE_LOG_MS,
  SCRUB_DELAY_MS,
  SCRUB_PAUSE_MS,
  SCRUB_PERIOD_MS,
  SCRUB_SLICE_PAGES,
} from "../data/limits.ts";
import { SNAPSHOT_FILES, type SnapshotFileName } from "../data/snapshot.ts";
import type { PageFinding, ScrubbedSlice } from "../engine/page-guard.ts";

/**
 * Scans the databases for silent corruption, one slice at a time, until `scope` closes or `scrubSlice` rejects. The first pass runs soon.
 * Later passes are paced to take `SCRUB_PERIOD_MS` at the current file sizes. The worker reports the findings.
 */
export async function scrubForever(
  { clock, signal }: Scope,
  scrubSlice: (name: SnapshotFileName, page: number) => Promise<ScrubbedSlice>,
): Promise<never> {
  const slices = { "app.db": 1, "state.db": 1 };
  await pause(clock, SCRUB_DELAY_MS, signal);
  for (let periodMs = 0; ; periodMs = SCRUB_PERIOD_MS) {
    for (const name of SNAPSHOT_FILES) {
      for (let page: number | null = 1; page !== null;) {
        const { next, pages } = await scrubSlice(name, page);
        page = next;
        slices[name] = Math.max(1, Math.ceil(pages / SCRUB_SLICE_PAGES));
        const sliceMs = periodMs / (slices["app.db"] + slices["state.db"]);
        await pause(clock, Math.max(SCRUB_PAUSE_MS, sliceMs), signal);
      }
    }
  }
}

/**
 * Records corrupt pages that SQLite itself does not detect. The databases stay in use, because serving one wrong row is better than serving
 * nothing, but they are not sent as a snapshot. `SnapshotManager` sees the damage and fetches a replacement.
 *
 * Corruption is logged immediately, and then at most once per `DAMAGE_LOG_MS` with the total count. The limit is needed because every page
 * may be corrupt, and one message per page would fill the system journal on an SD card.
 */
export class DamageAlarm {
  readonly #context: Pick<Context, "scope" | "logger">;
  /** Set while logging is suppressed. */
  readonly #quiet: Timeout;
  #damage: string | null = null;
  #newest = "";
  #count = 0;

  constructor(context: Pick<Context, "scope" | "logger">) {
    this.#context = context;
    this.#quiet = context.scope.timeout();
    context.scope.defer(() => this.clear());
  }

  /** Describes the first corruption that was found, or null if there is none. */
  get damage(): string | null {
    return this.#damage;
  }

  /** Records that `count` corruptions were found. `text` describes one of them. */
  found(text: string, count: number): void {
    if (this.#context.scope.isClosed) return;
    this.#damage ??= text;
    this.#newest = text;
    this.#count += count;
    if (!this.#quiet.isSet) this.#log();
  }

  recordFindings(findings: readonly PageFinding[]): void {
    const damage = findings.filter(({ isDamage }) => isDamage);
    if (damage[0] !== undefined) this.found(damage[0].text, damage.length);
    for (const { isDamage, text } of findings)
      if (!isDamage) this.#context.logger.log("info", "Checked database pages.", { found: text });
  }

  /** Call this when the databases have been replaced or their damage has been accepted. */
  clear(): void {
    this.#quiet.cancel();
    this.#damage = null;
    this.#count = 0;
  }

  #log(): void {
    const findings = this.#count;
    this.#quiet.set(DAMAGE_LOG_MS, () => this.#count > findings && this.#log());
    const message =
      "Database corruption detected. The database stays in use until a snapshot from another node replaces it. Check the disk.";
    this.#context.logger.log("error", message, { found: this.#newest, findings });
  }
}
