import { readdir, rename, rm, stat, writeFile } from "node:fs/promises";
import { join } from "node:path";
import type { Scope } from "../../platform/async/scope.ts";
import { type Clock, parseTimeStamp, timeStampOf } from "../../platform/clock.ts";
import { syncDirectory, systemErrorCode } from "../../platform/files/directory.ts";
import { NodeDirectory } from "../../platform/files/node-directory.ts";
import type { Logger } from "../../platform/logger.ts";
import type { MetricsText } from "../../platform/metrics-text.ts";
import { isTrivetError, messageOf } from "../../platform/trivet-error.ts";
import type { DatabaseService } from "../../replica/sql-service.ts";
import type { Service } from "../view/service.ts";
import type { Trouble } from "../view/trouble.ts";

/** After one that failed, the next is tried so soon. */
const RETRY_MS = 5 * 60_000;
/** Likewise, where the directory could not be written: then a try costs nothing. */
const REFUSED_RETRY_MS = 60_000;
/** A node without data, or without a cluster, may get some at any time. */
const NO_DATA_RETRY_MS = 10_000;
/** For this node to catch up with the cluster. */
const CATCH_UP_MS = 60_000;
/** The clock may be set meanwhile: a box without a battery for it starts with a wrong one. */
const SLEEP_MS_MAX = 3_600_000;

/** What stands behind the prefix in the name of a backup; and of one that was cut off, with the lock that SQLite left beside it. */
const WHOLE = /^(\d{8}T\d{6}Z)\.db$/;
const PARTIAL = /^(\d{8}T\d{6}Z)\.db\.part/;

interface BackupReport {
  /** When the newest file was made; null while there is none, or this node has no data. */
  readonly newestMs: number | null;
  /** Tries that have failed since the start. */
  readonly failures: number;
  /** Why there is no newer one, and what to do; null if none is due, or this node has no data. */
  readonly fault: string | null;
}

interface ScheduledBackupsOptions {
  readonly database: Pick<DatabaseService, "backUp">;
  /** May be shared with other nodes and clusters: each looks after its own files. */
  readonly directory: string;
  /** What the names of the files begin with. */
  readonly prefix: string;
  /** Read each time, as it may change. */
  readonly schedule: {
    readonly backupIntervalS: number;
    /** How many files are kept, the newest. */
    readonly backupKeep: number;
  };
  readonly scope: Scope;
  readonly clock: Clock;
  readonly logger: Logger;
}

/**
 * A backup every so often: `<prefix>-20261219T180501Z.db`. A file is there under its name once it is whole, checked and durable, and only
 * then the oldest ones go. The names tell when the next one is due, over restarts, too.
 */
export class ScheduledBackups implements Service {
  readonly #options: ScheduledBackupsOptions;
  #newestMs: number | null = null;
  #failures = 0;
  /** False while a backup was due last and this node had none to give. */
  #hasData = true;
  /** Of the last try; null if it has not failed. */
  #reason: string | null = null;
  /** When there was last nothing to be made. */
  #soundMs: number;

  constructor(options: ScheduledBackupsOptions) {
    this.#options = options;
    this.#soundMs = options.clock.nowMs();
    // A stop abandons a backup that is being written. The next start removes it.
    options.scope.every(SLEEP_MS_MAX, () => this.#run(), "now");
  }

  get report(): BackupReport {
    const { clock, directory } = this.#options;
    // Where the disk hangs, no try ends.
    const isLate = clock.nowMs() - this.#soundMs > 2 * this.#intervalMs;
    const reason =
      this.#reason ??
      (isLate
        ? "A backup is overdue: the backup disk is not responding, or the cluster is unreachable."
        : null);
    const newest =
      this.#newestMs === null
        ? `there is no backup in ${directory}`
        : `the latest backup is ${this.#pathOf(timeStampOf(this.#newestMs))}`;
    const fault = reason && `${newest}. ${reason}`;
    // Others make them now: an alert on the age of the newest would never end.
    return { newestMs: this.#hasData ? this.#newestMs : null, failures: this.#failures, fault };
  }

  troubles(): readonly Trouble[] {
    const { fault } = this.report;
    return fault === null ? [] : [{ code: "backup-failed", text: `No recent backup: ${fault}` }];
  }

  metrics(text: MetricsText): void {
    const report = this.report;
    // A node without data has no backup, and needs none.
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
    if (isTrivetError(error, "not-serving") || isTrivetError(error, "no-leader")) return NO_DATA_RETRY_MS;
    this.#hasData = true;
    // What comes from the store's thread has lost the system's code.
    const code = isTrivetError(error) ? await this.#refusal() : systemErrorCode(error);
    const advice = adviceOn(directory, code);
    const reason = advice ?? messageOf(error);
    this.#failures += 1;
    if (!scope.isClosed && reason !== this.#reason)
      logger.log("error", "Backup failed. Will retry.", { directory, reason });
    this.#reason = reason;
    return advice === null ? RETRY_MS : REFUSED_RETRY_MS;
  }

  /** The code of the system's error for a small file in the directory; undefined if it takes it. */
  async #refusal(): Promise<string | undefined> {
    const path = `${this.#pathOf(timeStampOf(this.#options.clock.wallMs()))}.part`;
    try {
      await writeFile(path, "");
      await rm(path);
      return undefined;
    } catch (error) {
      return systemErrorCode(error);
    }
  }

  /** Makes one if it is due. Resolves with the time until the next one is. */
  async #maybeBackUp(): Promise<number> {
    const { directory, clock } = this.#options;
    const intervalMs = this.#intervalMs;
    await NodeDirectory.open(directory);
    for (const stamp of await this.#stamps(PARTIAL)) {
      const path = `${this.#pathOf(stamp)}.part`;
      for (const left of [path, `${path}-draft`].flatMap((file) => [file, `${file}.lock`, `${file}-journal`]))
        await rm(left, { recursive: true, force: true });
    }
    const wallMs = clock.wallMs();
    // One from the future says that the clock was wrong.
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
    this.#soundMs = this.#options.clock.nowMs();
  }

  async #backUp(): Promise<void> {
    const { database, directory, schedule, clock, logger } = this.#options;
    const stamp = timeStampOf(clock.wallMs());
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
    // What a clock from the future has dated would keep its place for ever, and take that of others.
    const others = [...all.filter((each) => each > stamp), ...all.filter((each) => each < stamp)];
    for (const old of others.slice(0, Math.max(0, others.length + 1 - schedule.backupKeep)))
      await rm(this.#pathOf(old));
  }

  #pathOf(stamp: string): string {
    const { directory, prefix } = this.#options;
    return join(directory, `${prefix}-${stamp}.db`);
  }

  /** The times of this node's files of one kind, the oldest first. */
  async #stamps(kind: RegExp): Promise<readonly string[]> {
    const { directory, prefix } = this.#options;
    const ours = (await readdir(directory)).filter((name) => name.startsWith(`${prefix}-`));
    return ours.flatMap((name) => kind.exec(name.slice(prefix.length + 1))?.[1] ?? []).sort();
  }

  get #intervalMs(): number {
    return 1_000 * this.#options.schedule.backupIntervalS;
  }
}

/** What to do where the system refuses to write to the directory; null for any other reason. */
function adviceOn(directory: string, code: string | undefined): string | null {
  const user = process.getuid?.();
  switch (code) {
    case "EROFS":
      return `${directory} is read-only for this agent. Mount the disk under /mnt, /media or /var/backups, or add the path to ReadWritePaths= (systemctl edit trivet).`;
    case "EACCES":
    case "EPERM":
      return `The agent has no permission to write to ${directory}. Check that the disk is mounted, then run \`install -d -o ${user} ${directory}\`. For FAT, mount with -o uid=${user} instead.`;
    default:
      return null;
  }
}
