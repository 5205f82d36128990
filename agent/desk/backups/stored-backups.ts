import { existsSync } from "node:fs";
import { mkdtempDisposable } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { UsageError } from "../../cli/command.ts";
import { readTextFile } from "../../cli/read-text-file.ts";
import { UNIT_MS } from "../../core/config/duration.ts";
import { isWebUrl } from "../../core/config/setting-kind.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { type Backup, holdsDatabase } from "../../protocol/backups/backup.ts";
import { asOf, type Repository, repositoriesOf, suspectIdOf } from "../../protocol/backups/repository.ts";
import { listFiles, markPruned, removeFile } from "../../protocol/backups/repository-files.ts";
import { type RepositoryAccess, type ResticOptions, runRestic } from "../../protocol/backups/restic.ts";
import { parseEnrolment } from "../../protocol/documents/enrolment.ts";
import { inParts } from "../../protocol/link/broker-stream.ts";
import type { Fleet } from "../../server/fleet/fleet-file.ts";
import { passwordPath, readPassword, secretPath } from "../../server/fleet/secret-files.ts";
import { sitePaths } from "../fleet/directory/secrets.ts";
import { backupsUrl } from "../fleet/directory/server.ts";
import { selectKept, YEAR_MS } from "./retention.ts";
import { tryRestore } from "./trial-restore.ts";

/** Has the URL that the sites have in `backup-to`, but with a login that may delete. */
const BUCKET_FILE = secretPath("backup-to.url");
const SITE_MS = 6 * UNIT_MS.h;
/** Pruning reads the whole repository, so not daily. This leaves four more attempts before the site reports a problem. */
const PRUNE_MS = 2.5 * UNIT_MS.d;
const IDS_PER_COMMAND = 1_000;

/** One site's backups, as head office reaches them without the site. The methods reject with `backup-failed`. */
export class StoredBackups {
  /** The site's repositories on the fleet's server, and those on S3. */
  readonly #places: readonly (readonly Repository[])[];
  readonly #options: ResticOptions;

  private constructor(places: readonly (readonly Repository[])[], options: ResticOptions) {
    this.#places = places;
    this.#options = options;
  }

  /** Calls `use`, and then removes restic's cache. Throws a `UsageError` if the fleet's directory lacks a key or a login. */
  static async with<T>(fleet: Fleet, site: string, use: (backups: StoredBackups) => Promise<T>): Promise<T> {
    const places = findPlaces(fleet, site);
    await using cache = await mkdtempDisposable(join(tmpdir(), "trivet-backups-"));
    return await use(
      new StoredBackups(places, { directory: cache.path, signal: AbortSignal.timeout(SITE_MS) }),
    );
  }

  /** Resolves with the backups, last arrival first. */
  async list(): Promise<Backup[]> {
    return (await this.#list(this.#places.flat())).sort((a, b) => b.arrivedMs - a.arrivedMs);
  }

  /**
   * Reads and verifies all data, except what has arrived after a theft, and tries whether each backup of the database would restore. The site
   * can back up meanwhile. Resolves with the number of backups.
   */
  async check(): Promise<number> {
    let backups = 0;
    const refusals: string[] = [];
    for (const repository of this.#places.flat()) {
      if (repository.closure?.isSuspect || !(await repository.exists(this.#options.signal))) continue;
      const access = repository.closure
        ? repository.access
        : await this.#asOfNow(repository, ["snapshots", "index"]);
      await this.#verify(repository, access, "--no-lock");
      const found = await this.#list([repository]);
      for (const backup of found.filter(holdsDatabase)) {
        const refusal = await tryRestore(backup, repository.access, this.#options);
        if (refusal !== null) refusals.push(refusal);
      }
      backups += found.length;
    }
    if (refusals.length > 0) throw new TrivetError("backup-failed", refusals.join("\n"));
    return backups;
  }

  /** False if the fleet's server has all of the site's backups, and they were pruned recently. S3 does not tell. */
  async isPruningDue(): Promise<boolean> {
    for (const [open] of this.#places) {
      if (open === undefined || !(await open.exists(this.#options.signal))) continue;
      const { unprunedMs } = await listFiles(open.access, "locks", this.#options.signal);
      if ((unprunedMs ?? Infinity) >= PRUNE_MS) return true;
    }
    return false;
  }

  /** Removes the backups that `selectKept` does not keep, and frees their space. Resolves with the numbers that it has read back. */
  async prune(): Promise<{ readonly removed: number; readonly kept: number }> {
    let removed = 0;
    let kept = 0;
    for (const repositories of this.#places) {
      const before = await this.#list(repositories);
      const trusted = before.filter(({ isSuspect }) => !isSuspect);
      const staying = selectKept(trusted, Date.now());
      for (const repository of repositories) {
        const { id, closure } = repository;
        const own = trusted.filter((backup) => backup.repository === id);
        if (closure?.isSuspect || !(await repository.exists(this.#options.signal))) continue;
        if (closure === null)
          await this.#pruneOpen(
            repository,
            own.filter((backup) => !staying.has(backup)),
          );
        // restic cannot safely prune what a thief has written to, so a closed repository stays whole until none of it is needed.
        else if (Date.now() - closure.stolenMs > YEAR_MS && !own.some((backup) => staying.has(backup)))
          await this.#removeClosed(repositories.find((each) => each.id === suspectIdOf(id)) ?? repository);
      }
      const after = new Set((await this.#list(repositories)).map(({ id }) => id));
      removed += before.filter(({ id }) => !after.has(id)).length;
      kept += after.size;
    }
    return { removed, kept };
  }

  async #list(repositories: readonly Repository[]): Promise<Backup[]> {
    const lists: Backup[][] = [];
    for (const repository of repositories) lists.push(await repository.list(this.#options));
    return lists.flat();
  }

  /**
   * restic keeps only one copy of each piece of data, and trusts the index. A box could therefore claim that its junk is a copy, and have the
   * original deleted. So all data is verified first, and pruning does not see the data that arrives later. If a backup arrives in between,
   * restic misses its data, and stops before it deletes anything.
   */
  async #pruneOpen(repository: Repository, expired: readonly Backup[]): Promise<void> {
    const { files: locks, unprunedMs } = await repository.removeStaleLocks(this.#options.signal);
    if (locks.length > 0)
      throw new TrivetError(
        "backup-failed",
        "A backup is running, or was interrupted in the last 30 minutes. Try again later.",
      );
    const access = await this.#asOfNow(repository, ["data", "index"]);
    await this.#verify(repository, access);
    for (const part of inParts(expired, IDS_PER_COMMAND))
      await runRestic(access, ["forget", ...part.map(({ id }) => id)], this.#options);
    await runRestic(access, ["prune"], this.#options);
    if (unprunedMs !== null) await markPruned(repository.access, this.#options.signal);
  }

  /** Returns an access that does not see what the site adds to these directories from now on. */
  async #asOfNow({ access }: Repository, types: readonly string[]): Promise<RepositoryAccess> {
    let lastMs = 0;
    for (const type of types)
      for (const { arrivedMs } of (await listFiles(access, type, this.#options.signal)).files)
        lastMs = Math.max(lastMs, arrivedMs);
    return asOf(access, lastMs, types);
  }

  async #verify({ id }: Repository, access: RepositoryAccess, ...flags: readonly string[]): Promise<void> {
    await runRestic(access, ["check", "--read-data", ...flags], this.#options).catch((cause: unknown) => {
      if (!(cause instanceof TrivetError)) throw cause;
      const advice = 'See "If a check fails" in docs/backups.md.';
      throw new TrivetError(
        "backup-failed",
        `Repository ${id} fails its check (${cause.message}). ${advice}`,
        { cause },
      );
    });
  }

  /** The config goes last, so that the next run finishes an interrupted one. */
  async #removeClosed({ access }: Repository): Promise<void> {
    const { signal } = this.#options;
    for (const type of ["snapshots", "index", "data", "locks", "keys"])
      for (const { name } of (await listFiles(access, type, signal)).files)
        await removeFile(access, `${type}/${name}`, signal);
    await removeFile(access, "config", signal);
  }
}

function findPlaces(fleet: Fleet, site: string): readonly (readonly Repository[])[] {
  const { keys } = parseEnrolment(readTextFile(sitePaths(site).credentials)).backups;
  const url = backupsUrl(fleet, site);
  const bucket = existsSync(BUCKET_FILE) ? readTextFile(BUCKET_FILE).trim() : null;
  const form = "the URL of the sites' bucket, like https://KEY:SECRET@s3.example/BUCKET/PREFIX";
  if (url === null && bucket === null)
    throw new UsageError(`This fleet has no server of its own. Create ${BUCKET_FILE} with ${form}`);
  if (bucket !== null && !(isWebUrl(bucket) && new URL(bucket).password !== ""))
    throw new UsageError(`${BUCKET_FILE} must contain ${form}`);
  const password = url === null ? null : readPassword(passwordPath("operator"));
  const enrolment = { site, password, authorities: fleet.authorities, proxy: null, backups: { url, keys } };
  return [null, ...(bucket === null ? [] : [bucket])].map((backupTo) =>
    repositoriesOf({ enrolment, backupTo, backupPassword: null, bytesPerS: null, user: "operator" }),
  );
}
