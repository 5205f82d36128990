import { readdir, rename, rm, stat, writeFile } from "node:fs/promises";
import { join } from "node:path";
import type { Settings } from "../../core/config/settings.ts";
import type { DatabaseService } from "../../core/datastore/sql-service.ts";
import type { Context } from "../../platform/async/context.ts";
import { formatTimeStamp, parseTimeStamp } from "../../platform/clock.ts";
import { syncDirectory, systemErrorCode } from "../../platform/files/directory.ts";
import { NodeDirectory } from "../../platform/files/node-directory.ts";
import type { MetricsText } from "../../platform/text/metrics-text.ts";
import { isTrivetError, messageOf } from "../../platform/trivet-error.ts";
import type { BackupReport, BackupTarget } from "./scheduled-backups.ts";

/** The time allowed for this node to catch up with the cluster. */
const CATCH_UP_MS = 60_000;
/** The longest sleep between schedule checks. It is capped because the clock may jump, for example on a box without a clock battery. */
const SLEEP_MS_MAX = 3_600_000;

/** Patterns for a file name after its prefix. `WHOLE` matches a finished backup, and `PARTIAL` an interrupted one or its SQLite lock. */
const WHOLE = /^(\d{8}T\d{6}Z)\.db$/;
const PARTIAL = /^(\d{8}T\d{6}Z)\.db\.part/;

interface DirectoryTargetOptions extends Pick<Context, "clock" | "logger"> {
  readonly database: Pick<DatabaseService, "backUp">;
  /** The backup directory. Other nodes and clusters may share it, because each manages only its own files. */
  readonly directory: string;
  /** The prefix of this node's file names. */
  readonly prefix: string;
  /** These settings are read on each use, because they may change. */
  readonly settings: Pick<Settings, "backupKeep">;
}

/**
 * Writes backups named like `<prefix>-20261219T180501Z.db`. A file gets its final name once it is complete, verified and durable.
 * Only then are the oldest files removed. The next backup is scheduled from the file names, so the schedule survives restarts.
 */
export class DirectoryTarget implements BackupTarget {
  readonly verb = "write";
  readonly sleepMsMax = SLEEP_MS_MAX;
  readonly retryMsMax = 5 * 60_000;
  readonly destination: string;
  readonly #options: DirectoryTargetOptions;

  constructor(options: DirectoryTargetOptions) {
    this.#options = options;
    this.destination = options.directory;
  }

  metrics(text: MetricsText, report: BackupReport): void {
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

  async explain(error: unknown): Promise<string> {
    const { directory } = this.#options;
    // Errors from the store's thread lose their system error code, so probe the directory to get one.
    const code = isTrivetError(error) ? await this.#refusal() : systemErrorCode(error);
    return adviceOn(directory, code) ?? `${directory}: ${messageOf(error)}`;
  }

  /** Also removes what an interrupted backup has left behind. */
  async findNewest(): Promise<number | null> {
    const { directory, clock } = this.#options;
    await NodeDirectory.open(directory);
    for (const stamp of await this.#stamps(PARTIAL)) {
      const path = `${this.#pathOf(stamp)}.part`;
      for (const left of [path, `${path}-temp`].flatMap((file) => [file, `${file}.lock`, `${file}-journal`]))
        await rm(left, { recursive: true, force: true });
    }
    const wallMs = clock.wallMs();
    // Ignore backups dated in the future, which were made with a wrong clock.
    const made = (await this.#stamps(WHOLE)).map(parseTimeStamp).filter((madeMs) => madeMs <= wallMs);
    return made.at(-1) ?? null;
  }

  async backUp(): Promise<number> {
    const { database, directory, settings, clock, logger } = this.#options;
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
    const { size } = await stat(path);
    const tookMs = Math.round(clock.nowMs() - startMs);
    logger.log("info", "Backup completed.", { path, bytes: size, tookMs });
    const all = await this.#stamps(WHOLE);
    // Remove future-dated backups first. Otherwise they would stay forever and displace valid ones.
    const others = [...all.filter((each) => each > stamp), ...all.filter((each) => each < stamp)];
    for (const old of others.slice(0, Math.max(0, others.length + 1 - settings.backupKeep)))
      await rm(this.#pathOf(old));
    return parseTimeStamp(stamp);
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
    return `${directory} is read-only for this agent. Mount the disk under /mnt, /media or /var/backups, or add the path to ReadWritePaths= (systemctl edit trivet).`;
  if (code !== "EACCES" && code !== "EPERM") return null;
  return `The agent has no permission to write to ${directory}. Check that the disk is mounted, then run \`install -d -o ${user} ${directory}\`. For FAT, mount with -o uid=${user} instead.`;
}
