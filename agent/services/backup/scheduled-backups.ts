import type { Settings } from "../../core/config/settings.ts";
import { createProblem, type Problem } from "../../core/status/problems.ts";
import type { Service } from "../../core/status/service.ts";
import type { Context } from "../../platform/async/context.ts";
import { Backoff } from "../../platform/async/retry.ts";
import { formatTimeStamp } from "../../platform/clock.ts";
import type { MetricsText } from "../../platform/text/metrics-text.ts";
import { isTrivetError, messageOf } from "../../platform/trivet-error.ts";

/** The delay after the first failed backup. It doubles with each further failure. */
const RETRY_MS = 60_000;
/** The retry delay while this node has no replica or no cluster. It is short because the node may get one at any time. */
const NO_DATA_RETRY_MS = 10_000;

/** A place for backups. It remembers its newest backup, and `ScheduledBackups` decides when it gets the next. Times are since 1970. */
export interface BackupTarget {
  /** Completes the message "Cannot ... a backup". */
  readonly verb: "write" | "upload";
  /** The longest time between two calls of `findNewest`, and between two attempts after a failure. */
  readonly sleepMsMax: number;
  readonly retryMsMax: number;
  /** Where backups go, or null while this node should make none. A change ends the wait for a retry. It may be secret. */
  readonly destination: string | null;
  /** Resolves with the time of the newest backup, or null if there is none. */
  findNewest(): Promise<number | null>;
  /** Makes one backup, and resolves with its time. */
  backUp(): Promise<number>;
  /** Turns an error of this target into advice. Never rejects. */
  explain?(error: unknown): Promise<string>;
  metrics(text: MetricsText, report: BackupReport): void;
}

export interface BackupReport {
  /** The time of the newest backup; null if there is none or this node has no replica. */
  readonly newestMs: number | null;
  /** The number of failed attempts since startup. */
  readonly failures: number;
  /** Explains a failed or overdue backup and what to do. Null if the backups are up to date or this node has no replica. */
  readonly fault: string | null;
}

interface ScheduledBackupsOptions extends Context {
  readonly target: BackupTarget;
  /** These settings are read on each use, because they may change. */
  readonly settings: Pick<Settings, "backupIntervalS">;
}

/**
 * Makes a backup whenever a target's newest one is `backup-interval` old, retries after a failure, and reports faults. Each target has
 * its own instance, so that a slow upload does not delay the backup to a disk.
 */
export class ScheduledBackups implements Service {
  readonly #options: ScheduledBackupsOptions;
  readonly #backoff: Backoff;
  #newestMs: number | null = null;
  #failures = 0;
  /** False if this node had no replica when the last backup was due. */
  #hasData = true;
  /** Set if the last attempt failed. The retry waits until `retryMs`, unless the destination has changed since that attempt. */
  #failure: { readonly destination: string; readonly reason: string; readonly retryMs: number } | null = null;
  /** The last time at which the backups were known to be up to date. */
  #upToDateMs: number;

  constructor(options: ScheduledBackupsOptions) {
    const { target, scope, clock, random } = options;
    this.#options = options;
    this.#backoff = new Backoff(RETRY_MS, target.retryMsMax, random);
    this.#upToDateMs = clock.nowMs();
    // Shutdown does not wait for a backup in progress. The next start removes the partial file.
    scope.every(target.sleepMsMax, async () => Math.min(await this.#run(), target.sleepMsMax), "now");
  }

  /** The time of the target's newest backup in milliseconds since 1970, or null. */
  get newestMs(): number | null {
    return this.#newestMs;
  }

  get report(): BackupReport {
    // Check the elapsed time too, because a backup to a hung disk never reports a failure.
    const isLate = this.#options.clock.nowMs() - this.#upToDateMs > 2 * this.#intervalMs;
    const overdue = "It is overdue: the storage is not responding, or the cluster is unreachable.";
    const reason = this.#failure?.reason ?? (isLate ? overdue : null);
    const newest = this.#newestMs === null ? "none" : formatTimeStamp(this.#newestMs);
    const fault = reason && `${reason} (latest backup: ${newest})`;
    // A node without a replica makes no backups, so report null. Otherwise an alert on the age of its last backup would never clear.
    return { newestMs: this.#hasData ? this.#newestMs : null, failures: this.#failures, fault };
  }

  nodeProblems(node: string): readonly Problem[] {
    const { fault } = this.report;
    const { verb } = this.#options.target;
    return fault === null ? [] : [createProblem("a-backup-fails", node, `Cannot ${verb} a backup: ${fault}`)];
  }

  metrics(text: MetricsText): void {
    this.#options.target.metrics(text, this.report);
  }

  /** Resolves with the time until the next run. */
  async #run(): Promise<number> {
    const { target, clock } = this.#options;
    const { destination } = target;
    const waitMs = this.#failure?.destination === destination ? this.#failure.retryMs - clock.nowMs() : 0;
    // `every` rounds its waits to whole seconds, so this run may be slightly early.
    if (waitMs >= 1_000) return waitMs;
    return this.#maybeBackUp().catch((error) => this.#waitAfter(error, destination));
  }

  /** Makes a backup if one is due. Resolves with the time until the next one. */
  async #maybeBackUp(): Promise<number> {
    const { target } = this.#options;
    this.#newestMs = await target.findNewest();
    if (target.destination !== null && this.#dueInMs === 0) this.#newestMs = await target.backUp();
    this.#hasData = true;
    this.#nothingIsDue();
    return target.destination === null ? target.sleepMsMax : this.#dueInMs;
  }

  async #waitAfter(error: unknown, destination: string | null): Promise<number> {
    const { target, scope, clock, logger } = this.#options;
    if (isTrivetError(error, "not-serving")) this.#hasData = false;
    if (destination === null || isTrivetError(error, "not-serving")) {
      this.#nothingIsDue();
      return NO_DATA_RETRY_MS;
    }
    // A busy cluster may fail `findNewest`, which is no fault until a backup is due. A disk's error is a fault at once.
    const canWait = isTrivetError(error, "no-leader") || (isTrivetError(error) && this.#dueInMs > 0);
    if (scope.isClosed || canWait) return NO_DATA_RETRY_MS;
    this.#hasData = true;
    const reason = (await target.explain?.(error)) ?? messageOf(error);
    if (reason !== this.#failure?.reason)
      logger.log("error", `Cannot ${target.verb} a backup. Will retry.`, { reason });
    const waitMs = this.#backoff.nextMs();
    this.#failures += 1;
    this.#failure = { destination, reason, retryMs: clock.nowMs() + waitMs };
    return waitMs;
  }

  #nothingIsDue(): void {
    this.#failure = null;
    this.#backoff.reset();
    this.#upToDateMs = this.#options.clock.nowMs();
  }

  get #dueInMs(): number {
    if (this.#newestMs === null) return 0;
    // Use the absolute difference, because a wrong clock may have dated the last backup far in the future.
    return Math.max(0, this.#intervalMs - Math.abs(this.#options.clock.wallMs() - this.#newestMs));
  }

  get #intervalMs(): number {
    return 1_000 * this.#options.settings.backupIntervalS;
  }
}
