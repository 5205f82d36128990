import { readdir, rename, rm, stat, writeFile } from "node:fs/promises";
import { join } from "node:path";
import type { Condition } from "../../core/membership/view/conditions.ts";
import type { Service } from "../../core/membership/view/service.ts";
import type { DatabaseService } from "../../core/replica/sql-service.ts";
import type { Context } from "../../platform/async/context.ts";
import { formatTimeStamp, parseTimeStamp } from "../../platform/clock.ts";
import { syncDirectory, systemErrorCode } from "../../platform/files/directory.ts";
import { NodeDirectory } from "../../platform/files/node-directory.ts";
import type { MetricsText } from "../../platform/metrics-text.ts";
import { isTrivetError, messageOf } from "../../platform/trivet-error.ts";

/** The delay after a failed backup. */
const RETRY_MS = 5 * 60_000;
/** The retry delay if the backup directory is not writable. It is shorter than `RETRY_MS`, because these attempts fail at little cost. */
const REFUSED_RETRY_MS = 60_000;
/** The retry delay while this node has no replica or no cluster. It is short because the node may get one at any time. */
const NO_DATA_RETRY_MS = 10_000;
/** The time allowed for this node to catch up with the cluster. */
const CATCH_UP_MS = 60_000;
/** The longest sleep between schedule checks. It is capped because the clock may jump, for example on a box without a clock battery. */
const SLEEP_MS_MAX = 3_600_000;

/** Patterns for a file name after its prefix. `WHOLE` matches a finished backup, and `PARTIAL` an interrupted one or its SQLite lock. */
const WHOLE = /^(\d{8}T\d{6}Z)\.db$/;
const PARTIAL = /^(\d{8}T\d{6}Z)\.db\.part/;

interface BackupReport {
  /** The time of the newest backup; null if there is none or this node has no replica. */
  readonly newestMs: number | null;
  /** The number of failed attempts since startup. */
  readonly failures: number;
  /** Explains a failed or overdue backup and what to do. Null if the backups are up to date or this node has no replica. */
  readonly fault: string | null;
}

interface ScheduledBackupsOptions extends Omit<Context, "random"> {
  readonly database: Pick<DatabaseService, "backUp">;
  /** The backup directory. Other nodes and clusters may share it, because each manages only its own files. */
  readonly directory: string;
  /** The prefix of this node's file names. */
  readonly prefix: string;
  /** These settings are read on each use, because they may change. */
  readonly schedule: {
    readonly backupIntervalS: number;
    /** The number of newest backups to keep. */
    readonly backupKeep: number;
  };
}

/**
 * Writes periodic backups named like `<prefix>-20261219T180501Z.db`. A file gets its final name once it is complete, verified and durable.
 * Only then are the oldest files removed. The next backup is scheduled from the file names, so the schedule survives restarts.
 */
export class ScheduledBackups implements Service {
  readonly #options: ScheduledBackupsOptions;
  #newestMs: number | null = null;
  #failures = 0;
  /** False if this node had no replica when the last backup was due. */
  #hasData = true;
  /** The reason why the last attempt failed; null if it did not fail. */
  #reason: string | null = null;
  /** The last time at which the backups were known to be up to date. */
  #upToDateMs: number;

  constructor(options: ScheduledBackupsOptions) {
    this.#options = options;
    this.#upToDateMs = options.clock.nowMs();
    // Shutdown does not wait for a backup in progress. The next start removes the partial file.
    options.scope.every(SLEEP_MS_MAX, () => this.#run(), "now");
  }

  /** The time of this node's newest backup in milliseconds since 1970, or null. */
  get newestMs(): number | null {
    return this.#newestMs;
  }

  get report(): BackupReport {
    const { clock, directory } = this.#options;
    // Check the elapsed time too, because a backup to a hung disk never reports a failure.
    const isLate = clock.nowMs() - this.#upToDateMs > 2 * this.#intervalMs;
    const reason =
      this.#reason ??
      (isLate
        ? "A backup is overdue: the backup disk is not responding, or the cluster is unreachable."
        : null);
    const newest =
      this.#newestMs === null
        ? `there is no backup in ${directory}`
        : `the latest backup is ${this.#pathOf(formatTimeStamp(this.#newestMs))}`;
    const fault = reason && `${newest}. ${reason}`;
    // A node without a replica makes no backups, so report null. Otherwise an alert on the age of its last backup would never clear.
    return { newestMs: this.#hasData ? this.#newestMs : null, failures: this.#failures, fault };
  }

  conditions(): readonly Condition[] {
    const { fault } = this.report;
    return fault === null ? [] : [{ code: "backup-failed", text: `No recent backup: ${fault}` }];
  }

  metrics(text: MetricsText): void {
    const report = this.report;
    // If there is no backup, report 0 only if that is a fault. Otherwise report no value, as for a node without a replica.
    const newestMs = report.newestMs ?? (report.fault === null ? null : 0);
    text.gauge(
      "trivet_backup_last_success_timestamp_seconds",
      "Unix time of this node's latest scheduled backup, or 0 if there is none.",
      newestMs === null ? null : newestMs / 1_000,
    );
    text.counter(
      "trivet_backup_failures_total",
      "Number of failed scheduled backups on this node.",
      report.failures,
    );
  }

  /** Resolves with the time until the next run. */
  async #run(): Promise<number> {
    return Math.min(await this.#maybeBackUp().catch((error) => this.#waitAfter(error)), SLEEP_MS_MAX);
  }

  async #waitAfter(error: unknown): Promise<number> {
    const { directory, scope, logger } = this.#options;
    if (isTrivetError(error, "not-serving")) {
      this.#nothingIsDue();
      this.#hasData = false;
    }
    if (isTrivetError(error, "not-serving", "no-leader")) return NO_DATA_RETRY_MS;
    this.#hasData = true;
    // Errors from the store's thread lose their system error code, so probe the directory to get one.
    const code = isTrivetError(error) ? await this.#refusal() : systemErrorCode(error);
    const advice = adviceOn(directory, code);
    const reason = advice ?? messageOf(error);
    this.#failures += 1;
    if (!scope.isClosed && reason !== this.#reason)
      logger.log("error", "Backup failed. Will retry.", { directory, reason });
    this.#reason = reason;
    return advice === null ? RETRY_MS : REFUSED_RETRY_MS;
  }

  /** Writes a test file to the directory. Resolves with the system error code, or undefined on success. */
  async #refusal(): Promise<string | undefined> {
    const path = `${this.#pathOf(formatTimeStamp(this.#options.clock.wallMs()))}.part`;
    try {
      await writeFile(path, "");
      await rm(path);
      return undefined;
    } catch (error) {
      return systemErrorCode(error);
    }
  }

  /** Makes a backup if one is due. Resolves with the time until the next one. */
  async #maybeBackUp(): Promise<number> {
    const { directory, clock } = this.#options;
    const intervalMs = this.#intervalMs;
    await NodeDirectory.open(directory);
    for (const stamp of await this.#stamps(PARTIAL)) {
      const path = `${this.#pathOf(stamp)}.part`;
      for (const left of [path, `${path}-temp`].flatMap((file) => [file, `${file}.lock`, `${file}-journal`]))
        await rm(left, { recursive: true, force: true });
    }
    const wallMs = clock.wallMs();
    // Ignore backups dated in the future, which were made with a wrong clock.
    const made = (await this.#stamps(WHOLE)).map(parseTimeStamp).filter((madeMs) => madeMs <= wallMs);
    this.#newestMs = made.at(-1) ?? null;
    const ageMs = this.#newestMs === null ? intervalMs : wallMs - this.#newestMs;
    if (ageMs < intervalMs) {
      this.#nothingIsDue();
      return intervalMs - ageMs;
    }
    const startMs = clock.nowMs();
    await this.#backUp();
    this.#hasData = true;
    this.#nothingIsDue();
    return Math.max(0, intervalMs - (clock.nowMs() - startMs));
  }

  #nothingIsDue(): void {
    this.#reason = null;
    this.#upToDateMs = this.#options.clock.nowMs();
  }

  async #backUp(): Promise<void> {
    const { database, directory, schedule, clock, logger } = this.#options;
    const stamp = formatTimeStamp(clock.wallMs());
    const path = this.#pathOf(stamp);
    const startMs = clock.nowMs();
    await database.backUp(`${path}.part`, {
      format: "database",
      level: "linearizable",
      timeoutMs: CATCH_UP_MS,
    });
    await rename(`${path}.part`, path);
    await syncDirectory(directory);
    this.#newestMs = parseTimeStamp(stamp);
    const { size } = await stat(path);
    const tookMs = Math.round(clock.nowMs() - startMs);
    logger.log("info", "Backup completed.", { path, bytes: size, tookMs });
    const all = await this.#stamps(WHOLE);
    // Remove future-dated backups first. Otherwise they would stay forever and displace valid ones.
    const others = [...all.filter((each) => each > stamp), ...all.filter((each) => each < stamp)];
    for (const old of others.slice(0, Math.max(0, others.length + 1 - schedule.backupKeep)))
      await rm(this.#pathOf(old));
  }

  #pathOf(stamp: string): string {
    const { directory, prefix } = this.#options;
    return join(directory, `${prefix}-${stamp}.db`);
  }

  /** Returns the timestamps of this node's files that match `kind`, oldest first. */
  async #stamps(kind: RegExp): Promise<readonly string[]> {
    const { directory, prefix } = this.#options;
    const ours = (await readdir(directory)).filter((name) => name.startsWith(`${prefix}-`));
    return ours.flatMap((name) => kind.exec(name.slice(prefix.length + 1))?.[1] ?? []).sort();
  }

  get #intervalMs(): number {
    return 1_000 * this.#options.schedule.backupIntervalS;
  }
}

/** Returns advice for an error that makes the directory unwritable, or null for any other error. */
function adviceOn(directory: string, code: string | undefined): string | null {
  const user = process.getuid?.();
  if (code === "EROFS")
    return `${directory} is read-only for this agent. Mount the disk under /mnt, /media or /var/backups, or add the path to ReadWritePaths= (systemctl edit trivet).`;
  if (code !== "EACCES" && code !== "EPERM") return null;
  return `The agent has no permission to write to ${directory}. Check that the disk is mounted, then run \`install -d -o ${user} ${directory}\`. For FAT, mount with -o uid=${user} instead.`;
}
