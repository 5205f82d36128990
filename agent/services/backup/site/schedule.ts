import { hash } from "node:crypto";
import type { Settings } from "../../../core/config/settings.ts";
import { createProblem, type Problem } from "../../../core/status/problems.ts";
import type { Context } from "../../../platform/async/context.ts";
import { AGAIN, Backoff, retry } from "../../../platform/async/retry.ts";
import { isTrivetError, messageOf, TrivetError } from "../../../platform/trivet-error.ts";
import { type BackupSource, formatBackupTime } from "../../../protocol/backups/backup.ts";
import type { Repository } from "../../../protocol/backups/repository.ts";
import type { BackupLock } from "./backup-lock.ts";
import type { Ledger, PartRecord } from "./ledger.ts";

const HOUR_MS = 3_600_000;
/** The wait after a failure doubles within these bounds. An attempt may send a lot over a metered link. */
const RETRY_MS = { min: 60_000, max: HOUR_MS };
/** A new volume waits this long for its first backup, which would otherwise show it before its app has set it up, and stay for a day. */
const SETTLE_MS = 600_000;
const CREATE_MS = 120_000;
/** The record of a part that no source has is deleted at this age. The sources are incomplete while Kubernetes starts. */
const FORGET_MS = 30 * 24 * HOUR_MS;
const MIRROR_POLL_MS = 20;
const MIRROR_POLLS_MAX = 500;
const PROBLEMS_MAX = 5;
const UNPRUNED_DAYS_MAX = 7;

type OpenRepository = Pick<Repository, "id" | "access" | "create">;

export interface ScheduleOptions extends Context {
  readonly nodeId: string;
  readonly clusterId: () => string | null;
  /** These settings are read on each use, because they may change. */
  readonly settings: Pick<Settings, "backupIntervalS">;
  readonly ledger: Ledger;
  readonly lock: BackupLock;
  /** restic's directory, for the holder of the lock. */
  readonly resticPath: string;
  /** Returns the open repository, or null if the site has none. */
  readonly repository: () => OpenRepository | null;
  /** Returns the sources on all boxes. */
  readonly sources: () => readonly BackupSource[];
}

/** Says when the site's sources are due, backs up those of this box, and reports those of any box that are overdue. */
export class Schedule {
  readonly #options: ScheduleOptions;
  /** The sources whose last attempt on this box failed, by label. The wait ends early if `access` changes. */
  readonly #retries = new Map<string, { backoff: Backoff; atMs: number; access: string }>();
  /** When this box first saw each source that has no record, by label. */
  #unrecorded = new Map<string, number>();

  constructor(options: ScheduleOptions) {
    this.#options = options;
  }

  /** Returns the record of each part in the open repository, or null for a part without one. */
  recordsOf({ parts }: Pick<BackupSource, "parts">): readonly (PartRecord | null)[] {
    const { repository, ledger } = this.#options;
    const open = repository();
    return parts.map((part) => open && ledger.recordOf(part, placeOf(open)));
  }

  /** Returns the Unix time in milliseconds of the oldest part's last backup, or null if a part has none. */
  takenMsOf(source: Pick<BackupSource, "parts">): number | null {
    const times = this.recordsOf(source).map((record) => record?.takenMs ?? 0);
    return Math.min(...times) || null;
  }

  /** True once there has been an attempt that began after `request`, which is a value of `Ledger.request`. */
  hasServed(source: BackupSource, request: number): boolean {
    return this.recordsOf(source).every((record) => (record?.request ?? 0) >= request);
  }

  get problems(): readonly Problem[] {
    const { repository, ledger, sources } = this.#options;
    if (repository() === null || !ledger.isLoaded) return [];
    const overdue = sources().flatMap((source) => this.#findProblem(source) ?? []);
    return [...overdue.slice(0, PROBLEMS_MAX), ...this.#pruningProblems];
  }

  /** The server tells this with each backup, so the last one has the latest word. */
  get #pruningProblems(): readonly Problem[] {
    const records = this.#options.sources().flatMap((source) => this.recordsOf(source));
    const [last] = records.sort((one, other) => (other?.takenMs ?? 0) - (one?.takenMs ?? 0));
    const days = last?.unprunedDays ?? 0;
    if (days < UNPRUNED_DAYS_MAX) return [];
    const text = `Nothing has pruned the backups for ${days} days. They stop when they reach the quota.`;
    return [createProblem("nothing-prunes-the-backups", "backups", text)];
  }

  /** Backs up each source of this box that is due, the most overdue first. Rejects as `ObjectsService` does. */
  async backUpDue(): Promise<void> {
    const { nodeId, repository, ledger, lock, sources, clock } = this.#options;
    const all = repository() === null || !ledger.isLoaded ? [] : sources();
    const unrecorded = all.filter((source) => this.recordsOf(source).includes(null));
    this.#unrecorded = new Map(
      unrecorded.map(({ label }) => [label, this.#unrecorded.get(label) ?? clock.wallMs()]),
    );
    for (const label of this.#retries.keys())
      if (!all.some((source) => source.label === label)) this.#retries.delete(label);
    const own = all.filter((source) => this.#isDue(source) && source.nodeId === nodeId);
    if (own.length === 0) return;
    for (const { label } of own.sort((a, b) => (this.takenMsOf(a) ?? 0) - (this.takenMsOf(b) ?? 0)))
      await lock.run("backup", async (signal) => {
        // The source may have changed during the wait for the lock.
        const source = sources().find((each) => each.label === label && each.nodeId === nodeId);
        if (source !== undefined && this.#isDue(source)) await this.#attempt(source, signal);
      });
    await ledger.forget(
      (part, record) =>
        !all.some(({ parts }) => parts.includes(part)) &&
        clock.wallMs() - (record?.takenMs ?? record?.sinceMs ?? 0) > FORGET_MS,
    );
  }

  /** Backs up a source of this box. The caller must hold the lock. Rejects with `backup-failed`, or as `ObjectsService` does. */
  async backUp(source: BackupSource, signal: AbortSignal): Promise<void> {
    const failure = await this.#attempt(source, signal);
    if (failure !== null)
      throw new TrivetError("backup-failed", `Cannot back up ${source.label}: ${failure}`);
  }

  /** Makes a backup, and records the outcome. Resolves with the reason of a failure, or with null. */
  async #attempt(source: BackupSource, signal: AbortSignal): Promise<string | null> {
    const { repository, ledger, clusterId, resticPath: directory, scope, clock, logger } = this.#options;
    const open = repository();
    const cluster = clusterId();
    const { request } = ledger;
    const startMs = clock.nowMs();
    if (open === null || cluster === null) return null;
    const { label: of } = source;
    let outcome: Pick<PartRecord, "failure"> & Partial<PartRecord>;
    try {
      const deadline = AbortSignal.timeout(CREATE_MS);
      const { unprunedMs } = await open
        .create({ directory, signal: AbortSignal.any([signal, deadline]) })
        .catch((error) => {
          throw deadline.aborted ? new TrivetError("backup-failed", "The server does not respond.") : error;
        });
      const { takenMs, tokens } = await source.backUp({ access: open.access, cluster, signal });
      const unprunedDays = unprunedMs === null ? undefined : Math.floor(unprunedMs / (24 * HOUR_MS));
      outcome = { takenMs: Math.floor(takenMs), tokens, unprunedDays, failure: null };
      this.#retries.delete(of);
      logger.log("info", "Backup completed.", { of, tookMs: Math.round(clock.nowMs() - startMs) });
    } catch (error) {
      // An attempt that has had to give way is no failure, and is repeated once the lock is free.
      if (scope.isClosed || isTrivetError(signal.reason, "busy")) throw error;
      outcome = { failure: messageOf(error) };
      this.#postpone(source, open);
      if (this.recordsOf(source)[0]?.failure !== outcome.failure)
        logger.log("warn", "Cannot make a backup. Will retry.", { of, reason: outcome.failure });
    }
    await this.#record(source, placeOf(open), { ...outcome, request });
    return outcome.failure;
  }

  async #record(
    { parts, label }: BackupSource,
    place: string,
    outcome: Pick<PartRecord, "failure" | "request"> & Partial<PartRecord>,
  ): Promise<void> {
    const { nodeId, ledger, scope, clock } = this.#options;
    const first = { takenMs: null, sinceMs: Math.floor(this.#unrecorded.get(label) ?? clock.wallMs()) };
    const revision = await ledger.write(
      new Map(
        parts.map((part) => [part, { ...first, ...ledger.recordOf(part, place), ...outcome, place, nodeId }]),
      ),
    );
    // Until this box sees its own write, the source still looks due.
    let polls = 0;
    await retry(scope, MIRROR_POLL_MS, async () =>
      parts.every((part) => ledger.hasSeen(part, revision)) || ++polls > MIRROR_POLLS_MAX ? null : AGAIN,
    );
  }

  #postpone({ label }: BackupSource, { access }: OpenRepository): void {
    const { clock, random } = this.#options;
    const backoff = this.#retries.get(label)?.backoff ?? new Backoff(RETRY_MS.min, RETRY_MS.max, random);
    const atMs = clock.nowMs() + backoff.nextMs();
    this.#retries.set(label, { backoff, atMs, access: JSON.stringify(access) });
  }

  #isDue(source: BackupSource): boolean {
    const { ledger, repository, clock } = this.#options;
    const ageMs = Math.abs(clock.wallMs() - (source.createdMs ?? 0));
    const isSettling = ageMs < Math.min(SETTLE_MS, this.#intervalMsOf(source) / 2);
    if (isSettling && (source.createdMs ?? 0) > ledger.requestedMs) return false;
    if (!this.hasServed(source, ledger.request)) return true;
    const failed = this.#retries.get(source.label);
    if (failed && clock.nowMs() < failed.atMs && failed.access === JSON.stringify(repository()?.access))
      return false;
    if (source.isOutdated?.(this.recordsOf(source)[0]?.tokens ?? [])) return true;
    const takenMs = this.takenMsOf(source);
    // A wrong clock may have dated the last backup far in the future.
    return takenMs === null || Math.abs(clock.wallMs() - takenMs) >= this.#intervalMsOf(source);
  }

  #findProblem(source: BackupSource): Problem | null {
    const nowMs = this.#options.clock.wallMs();
    const { label } = source;
    const records = this.recordsOf(source);
    const takenMs = this.takenMsOf(source);
    const intervalMs = this.#intervalMsOf(source);
    const lacking = records.filter((record) => !record?.takenMs);
    const sinceMs = Math.min(...lacking.map((each) => each?.sinceMs ?? this.#unrecorded.get(label) ?? nowMs));
    const isLate =
      takenMs === null ? nowMs - sinceMs > Math.min(intervalMs, HOUR_MS) : nowMs - takenMs > 2 * intervalMs;
    if (!isLate) return null;
    const what =
      takenMs === null
        ? `There is no backup of ${label}`
        : `The last backup of ${label} is from ${formatBackupTime(takenMs)}`;
    const why =
      records.find((record) => record?.failure)?.failure ?? "Its box is down, or is still uploading.";
    return createProblem("a-backup-is-overdue", "backups", `${what}. ${why.replace(/\.?$/, ".")}`);
  }

  #intervalMsOf({ intervalMs }: BackupSource): number {
    return intervalMs ?? 1_000 * this.#options.settings.backupIntervalS;
  }
}

/** Any reader can see a record, so this is a hash. A new login alone needs no new backup. */
function placeOf({ id, access }: OpenRepository): string {
  const { origin, pathname } = new URL(access.url);
  return hash("sha256", `${id} ${origin}${pathname}`).slice(0, 16);
}
