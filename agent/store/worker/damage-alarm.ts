import type { Clock, Timer } from "../../platform/clock.ts";
import type { Logger } from "../../platform/logger.ts";
import { DAMAGE_LOG_MS } from "../data/limits.ts";
import type { PageFinding } from "../engine/page-guard.ts";

/**
 * Records corrupt pages that SQLite itself does not detect. The databases stay in use, because serving one wrong row is better than serving
 * nothing, but they are not sent as a snapshot. `SnapshotManager` sees the damage and fetches a replacement.
 */
export class DamageAlarm {
  readonly #logger: Logger;
  readonly #log: DamageLog;
  #damage: string | null = null;
  #isStopped = false;

  constructor(clock: Clock, logger: Logger) {
    this.#logger = logger;
    this.#log = new DamageLog(clock, logger);
  }

  /** Describes the first corruption that was found, or null if there is none. */
  get damage(): string | null {
    return this.#damage;
  }

  /** Records `count` corrupt places. `text` describes one of them. */
  found(text: string, count: number): void {
    if (this.#isStopped) return;
    this.#damage ??= text;
    this.#log.found(text, count);
  }

  /** Records the findings of a page check. */
  recordFindings(findings: readonly PageFinding[]): void {
    const damage = findings.filter(({ isDamage }) => isDamage);
    if (damage[0] !== undefined) this.found(damage[0].text, damage.length);
    for (const { isDamage, text } of findings)
      if (!isDamage) this.#logger.log("info", "Checked database pages.", { found: text });
  }

  /** Call this when the databases have been replaced or their damage has been accepted. */
  clear(): void {
    this.#log.clear();
    this.#damage = null;
  }

  stop(): void {
    this.clear();
    this.#isStopped = true;
  }
}

/**
 * Logs corruption immediately, and then at most once per `DAMAGE_LOG_MS` with the total count. Every page of a database may be corrupt, and
 * one message per page would fill the journal on an SD card.
 */
export class DamageLog {
  readonly #clock: Clock;
  readonly #logger: Logger;
  #newest = "";
  #count = 0;
  #loggedCount = 0;
  /** Set while logging is suppressed. */
  #pause: Timer | null = null;

  constructor(clock: Clock, logger: Logger) {
    this.#clock = clock;
    this.#logger = logger;
  }

  /** Records `count` corrupt pages or other parts of a database. `text` describes one of them. */
  found(text: string, count: number): void {
    this.#newest = text;
    this.#count += count;
    if (this.#pause === null) this.#write();
  }

  /** Resets the count, so that the next finding is logged immediately. */
  clear(): void {
    this.#pause?.cancel();
    this.#pause = null;
    this.#count = 0;
    this.#loggedCount = 0;
  }

  #write(): void {
    this.#loggedCount = this.#count;
    this.#pause = this.#clock.setTimer(DAMAGE_LOG_MS, () => {
      this.#pause = null;
      if (this.#count > this.#loggedCount) this.#write();
    });
    const message =
      "Database corruption detected. The database stays in use until a snapshot from another node replaces it. Check the disk.";
    this.#logger.log("error", message, { found: this.#newest, findings: this.#count });
  }
}
