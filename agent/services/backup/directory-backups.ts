import { readdir, readFile, rename, rm, stat, writeFile } from "node:fs/promises";
import { join } from "node:path";
import type { Settings } from "../../core/config/settings.ts";
import type { DatabaseService } from "../../core/datastore/sql-service.ts";
import { createProblem, type NodeProblem } from "../../core/status/problems.ts";
import type { Service } from "../../core/status/service.ts";
import type { Context } from "../../platform/async/context.ts";
import { Backoff } from "../../platform/async/retry.ts";
import { formatTimeStamp, parseTimeStamp } from "../../platform/clock.ts";
import { bool, json, list, object, text, uint } from "../../platform/encoding/codec.ts";
import { replaceFileAt } from "../../platform/files/atomic-file.ts";
import { syncDirectory, systemErrorCode, unlessMissing } from "../../platform/files/directory.ts";
import { NodeDirectory } from "../../platform/files/node-directory.ts";
import type { MetricsText } from "../../platform/text/metrics-text.ts";
import { isTrivetError, messageOf } from "../../platform/trivet-error.ts";
import { TokenWatch, type TokenWatchOptions } from "./token-watch.ts";

/** The time allowed for this node to catch up with the cluster. */
const CATCH_UP_MS = 60_000;
/** The longest sleep between schedule checks. It is capped because the clock may jump, for example on a box without a clock battery. */
const SLEEP_MS_MAX = 3_600_000;
/** The wait after a failure doubles within these bounds. */
const RETRY_MS = { min: 60_000, max: 300_000 };
/** The retry delay while this node has no replica or no cluster. It is short because the node may get one at any time. */
const NO_DATA_RETRY_MS = 10_000;

/** Patterns for a file name after its prefix. `WHOLE` matches a finished backup, and `PARTIAL` an interrupted one or its SQLite lock. */
const WHOLE = /^(\d{8}T\d{6}Z)\.db$/;
const PARTIAL = /^(\d{8}T\d{6}Z)\.db\.part/;

interface DirectoryBackupsOptions extends Context, TokenWatchOptions {
  readonly database: Pick<DatabaseService, "backUp">;
  /** The backup directory. Other nodes and clusters may share it, because each manages only its own files. */
  readonly directory: string;
  /** The prefix of this node's file names. */
  readonly prefix: string;
  /** These settings are read on each use, because they may change. */
  readonly settings: Pick<Settings, "backupKeep" | "backupIntervalS">;
}

interface BackupReport {
  /** The Unix time in milliseconds of the newest backup; null if there is none or this node has no replica. */
  readonly newestMs: number | null;
  /** The number of failed attempts since startup. */
  readonly failures: number;
  /** Explains a failed or overdue backup and what to do. Null if the backups are up to date or this node has no replica. */
  readonly fault: string | null;
}

/** What a hidden file beside the backups says about the newest one. */
interface Newest {
  readonly stamp: string;
  /** See `TokenWatch`. */
  readonly tokens: readonly number[];
  /** True if only a revocation has caused it. The next backup replaces it, so that revocations cannot push out the older ones. */
  readonly isExtra: boolean;
}

const NEWEST = json(object<Newest>({ stamp: text, tokens: list(uint), isExtra: bool }));

/**
 * Writes a backup named like `<prefix>-20261219T180501Z.db` every `backup-interval`, and whenever the newest has a revoked token. A file
 * gets its final name once it is complete, verified and durable. Only then are the oldest files removed. The directory is the schedule's
 * only state, so it needs neither the other boxes nor the uplink.
 */
export class DirectoryBackups implements Service {
  readonly #options: DirectoryBackupsOptions;
  readonly #backoff: Backoff;
  readonly #watch: TokenWatch;
  /** Null until it has been read, or if the newest backup is a regular one without tokens. */
  #newest: Newest | null = null;
  #newestMs: number | null = null;
  /** The time of the newest backup that is not an extra one. */
  #regularMs: number | null = null;
  #failures = 0;
  /** False if this node had no replica when the last backup was due. */
  #hasData = true;
  /** Why the last attempt failed, or null. */
  #failure: string | null = null;
  /** The last time at which the backups were known to be up to date. */
  #upToDateMs: number;

  constructor(options: DirectoryBackupsOptions) {
    const { directory, scope, clock, random } = options;
    // Root's programs write to /var/backups too, so the agent must not. Its systemd unit makes a subdirectory for it.
    this.#options = {
      ...options,
      directory: directory.replace(/^\/var\/backups\/?$/, "/var/backups/trivet"),
    };
    this.#backoff = new Backoff(RETRY_MS.min, RETRY_MS.max, random);
    this.#upToDateMs = clock.nowMs();
    // Shutdown does not wait for a backup in progress. The next start removes the partial file.
    const task = scope.every(
      SLEEP_MS_MAX,
      () => this.#maybeBackUp().catch((error) => this.#waitAfter(error)),
      "now",
    );
    this.#watch = new TokenWatch(options, () => {
      if (this.#failure === null && this.#isOutdated) task.wake();
    });
  }

  /** The Unix time in milliseconds of the newest backup, or null. */
  get newestMs(): number | null {
    return this.#newestMs;
  }

  get report(): BackupReport {
    // Check the elapsed time too, because a backup to a hung disk never reports a failure.
    const isLate = this.#options.clock.nowMs() - this.#upToDateMs > 2 * this.#intervalMs;
    const overdue = "It is overdue: the storage is not responding, or the cluster is unreachable.";
    const reason = this.#failure ?? (isLate ? overdue : null);
    const newest = this.#newestMs === null ? "none" : formatTimeStamp(this.#newestMs);
    const fault = reason && `${reason} (latest backup: ${newest})`;
    // A node without a replica makes no backups, so report null. Otherwise an alert on the age of its last backup would never clear.
    return { newestMs: this.#hasData ? this.#newestMs : null, failures: this.#failures, fault };
  }

  nodeProblems(node: string): readonly NodeProblem[] {
    const { fault } = this.report;
    return fault === null ? [] : [createProblem("a-backup-fails", node, `Cannot write a backup: ${fault}`)];
  }

  metrics(text: MetricsText): void {
    const { report } = this;
    // If there is no backup, report 0 only if that is a fault. Otherwise report no value, as for a node without a replica.
    const newestMs = report.newestMs ?? (report.fault === null ? null : 0);
    text.gauge(
      "trivet_backup_last_success_timestamp_seconds",
      "Unix time of this node's latest backup in `backup-dir`, or 0 if there is none.",
      newestMs === null ? null : newestMs / 1_000,
    );
    text.counter(
      "trivet_backup_failures_total",
      "Number of this node's failed backups to `backup-dir`.",
      report.failures,
    );
  }

  /** Makes a backup if one is due. Resolves with the time until the next check. */
  async #maybeBackUp(): Promise<number> {
    await this.#readDirectory();
    if (this.#dueInMs === 0 || this.#isOutdated) {
      await this.#backUp();
      await this.#readDirectory();
    }
    this.#nothingIsDue({ hasData: true });
    return this.#isOutdated ? 0 : Math.min(this.#dueInMs, SLEEP_MS_MAX);
  }

  async #waitAfter(error: unknown): Promise<number> {
    const { scope, logger } = this.#options;
    if (isTrivetError(error, "not-serving")) this.#nothingIsDue({ hasData: false });
    if (scope.isClosed || isTrivetError(error, "not-serving", "no-leader")) return NO_DATA_RETRY_MS;
    const reason = await this.#explain(error);
    if (reason !== this.#failure) logger.log("error", "Cannot write a backup. Will retry.", { reason });
    this.#hasData = true;
    this.#failures += 1;
    this.#failure = reason;
    return this.#backoff.nextMs();
  }

  #nothingIsDue({ hasData }: { readonly hasData: boolean }): void {
    this.#hasData = hasData;
    this.#failure = null;
    this.#backoff.reset();
    this.#upToDateMs = this.#options.clock.nowMs();
  }

  get #dueInMs(): number {
    if (this.#regularMs === null) return 0;
    return Math.max(0, this.#intervalMs - Math.abs(this.#options.clock.wallMs() - this.#regularMs));
  }

  /** True if the newest backup may have a revoked token. If the stamps differ, the backup that was to follow it has been interrupted. */
  get #isOutdated(): boolean {
    const newest = this.#newest;
    if (newest === null) return false;
    return parseTimeStamp(newest.stamp) !== this.#newestMs || this.#watch.isAnyRevoked(newest.tokens);
  }

  get #extraStamp(): string | null {
    return this.#newest?.isExtra ? this.#newest.stamp : null;
  }

  get #newestPath(): string {
    return join(this.#options.directory, `.${this.#options.prefix}.json`);
  }

  get #intervalMs(): number {
    return 1_000 * this.#options.settings.backupIntervalS;
  }

  async #explain(error: unknown): Promise<string> {
    const { directory } = this.#options;
    // Errors from the store's thread lose their system error code, so probe the directory to get one.
    const code = isTrivetError(error) ? await this.#refusal() : systemErrorCode(error);
    return adviceOn(directory, code) ?? `${directory}: ${messageOf(error)}`;
  }

  /** Also removes what an interrupted backup has left behind. */
  async #readDirectory(): Promise<void> {
    const { directory, clock } = this.#options;
    await NodeDirectory.open(directory);
    for (const stamp of await this.#stamps(PARTIAL)) {
      const path = `${this.#pathOf(stamp)}.part`;
      for (const left of [path, `${path}-temp`].flatMap((file) => [file, `${file}.lock`, `${file}-journal`]))
        await rm(left, { recursive: true, force: true });
    }
    const wallMs = clock.wallMs();
    // Ignore backups dated in the future, which were made with a wrong clock.
    const made = (await this.#stamps(WHOLE)).filter((stamp) => parseTimeStamp(stamp) <= wallMs);
    const noted = await unlessMissing(readFile(this.#newestPath));
    this.#newest = noted && NEWEST.tryDecode(noted);
    this.#newestMs = made.map(parseTimeStamp).at(-1) ?? null;
    this.#regularMs =
      made
        .filter((stamp) => stamp !== this.#extraStamp)
        .map(parseTimeStamp)
        .at(-1) ?? null;
  }

  async #backUp(): Promise<void> {
    const { database, directory, settings, clock, logger } = this.#options;
    const stamp = formatTimeStamp(clock.wallMs());
    // Within the same second, the file takes the place of the regular one.
    const isExtra = this.#dueInMs > 0 && parseTimeStamp(stamp) !== this.#regularMs;
    const path = this.#pathOf(stamp);
    const startMs = clock.nowMs();
    const { size, tokens } = await this.#watch.during(async () => {
      await database.backUp(`${path}.part`, {
        format: "database",
        objects: "with-tokens",
        level: "linearizable",
        timeoutMs: CATCH_UP_MS,
      });
      return { size: (await stat(`${path}.part`)).size };
    });
    const isNoted = tokens.length > 0 || isExtra;
    if (isNoted) await replaceFileAt(this.#newestPath, `${NEWEST.encode({ stamp, tokens, isExtra })}`);
    await rename(`${path}.part`, path);
    if (!isNoted) await rm(this.#newestPath, { force: true });
    await syncDirectory(directory);
    const tookMs = Math.round(clock.nowMs() - startMs);
    logger.log("info", "Backup completed.", { path, bytes: size, tookMs });
    const formerExtra = this.#extraStamp;
    if (formerExtra !== null && formerExtra !== stamp) await rm(this.#pathOf(formerExtra), { force: true });
    if (isExtra) return;
    const all = await this.#stamps(WHOLE);
    // Remove future-dated backups first. Otherwise they would stay forever and displace valid ones.
    const others = [...all.filter((each) => each > stamp), ...all.filter((each) => each < stamp)];
    for (const old of others.slice(0, Math.max(0, others.length + 1 - settings.backupKeep)))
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
}

/** Returns advice for an error that makes the directory unwritable, or null for any other error. */
function adviceOn(directory: string, code: string | undefined): string | null {
  const user = process.getuid?.();
  if (code === "EROFS")
    return `${directory} is read-only for this agent. Mount the disk under /mnt or /media, or add the path to ReadWritePaths= (systemctl edit trivet).`;
  if (code !== "EACCES" && code !== "EPERM") return null;
  return `The agent has no permission to write to ${directory}. Check that the disk is mounted, then run \`install -d -o ${user} ${directory}\`. For FAT, mount with -o uid=${user} instead.`;
}
