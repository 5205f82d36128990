import { readFile, rm } from "node:fs/promises";
import type { DatabaseService, Loaded, LoadRequest } from "../../../core/datastore/sql-service.ts";
import type { Context } from "../../../platform/async/context.ts";
import { AGAIN, retry } from "../../../platform/async/retry.ts";
import { isTrivetError, messageOf, TrivetError } from "../../../platform/trivet-error.ts";
import { type BackedUpVolumes, type Backup, type BackupStore, DATABASE } from "../backup.ts";
import { bytesMaxOf, dumpArguments, FILES, parseManifest } from "../database-files.ts";
import { runRestic } from "../restic.ts";
import { backupsUntil, databaseBackupIn, type Restored, type RestoreRequest } from "../restore-request.ts";
import { type DatabaseBackupOptions, writeScratch } from "./database-backup.ts";
import type { Turn } from "./turn.ts";

const POLL_MS = 1_000;
/** The time that Kubernetes gets to serve the restored objects. Its API servers restart if the backup has brought new keys. */
const KUBERNETES_MS = 300_000;
/** A download fails if nothing arrives for this long, plus the time that the rate limit needs for two of restic's largest chunks. */
const STALL = { ms: 300_000, bytes: 16 * 1024 * 1024 };
/** A backup of the present data that takes longer than this is repeated once, which sends only what was written meanwhile. */
const BRIEF_MS = 10_000;

export interface RestoreOptions
  extends Context,
    Pick<DatabaseBackupOptions, "settings" | "scratch" | "kubernetes">,
    Pick<LoadRequest, "keptKeys"> {
  readonly database: Pick<DatabaseService, "load">;
  readonly store: Pick<BackupStore, "list" | "accessTo">;
  readonly turn: Turn;
  /** Returns null until Kubernetes runs on this box. */
  readonly volumes: () => BackedUpVolumes | null;
  /** Backs up the present database. The turn is held meanwhile. */
  readonly backUpDatabase: (signal: AbortSignal) => Promise<void>;
  /** Tells the person what the restore is doing. */
  readonly report: (step: string) => void;
}

/**
 * One restore from the site's repositories. Everything is downloaded before anything changes. The SQL tables, the etcd keys and each volume
 * are then replaced atomically, one after the other, so an interrupted restore can be repeated.
 */
export class Restore {
  readonly #options: RestoreOptions;
  readonly #request: RestoreRequest;
  readonly #scratchPaths: string[] = [];
  #hasKeptPresent = false;

  constructor(options: RestoreOptions, request: RestoreRequest) {
    this.#options = options;
    this.#request = request;
  }

  /** Resolves once the database is replaced, and the boxes have been asked to replace the volumes. */
  async run(): Promise<Restored> {
    const { store, turn, report } = this.#options;
    const { parts, untilMs } = this.#request;
    report("listing the backups");
    const backups = backupsUntil(await store.list(), untilMs);
    const backup =
      parts.includes("sql") || parts.includes("etcd") ? databaseBackupIn(backups, untilMs) : null;
    return turn.run("restore", async (signal) => {
      const loaded = backup ? await this.#restoreDatabase(backup, signal) : { rows: null, keys: null };
      const previous = this.#hasKeptPresent ? await this.#findPrevious() : null;
      const volumes = parts.includes("volumes") ? await this.#restoreVolumes(backups, signal) : [];
      return { backup, previous, ...loaded, volumes };
    });
  }

  /** Call this once the boxes have finished. Rejects with `conflict` if a person has meanwhile decided otherwise for one of the volumes. */
  async readBack({ volumes }: Restored): Promise<void> {
    if (volumes.length === 0) return;
    const claims = await this.#withVolumes(
      (found) => found.findUnrestored(volumes),
      this.#options.scope.signal,
    );
    if (claims.length === 0) return;
    throw new TrivetError(
      "conflict",
      `The volume ${claims.join(" with ")} was not restored, because another command has cancelled or changed that. See: trivet volume list`,
    );
  }

  async #restoreDatabase(backup: Backup, signal: AbortSignal): Promise<Loaded> {
    const { database, kubernetes, keptKeys, report } = this.#options;
    const { parts, keepsPresent } = this.#request;
    const load = (path: string, only: "sql" | "etcd") =>
      database.load(path, { isAdded: false, only, admitKeys: () => undefined, keptKeys });
    try {
      report("downloading the database");
      const download = (file: string) => this.#download(backup, file, signal);
      const manifest = parseManifest(await readFile(await download(FILES.manifest)));
      const etcd = parts.includes("etcd") && manifest.hasEtcd ? await download(FILES.etcd) : null;
      const sql = parts.includes("sql") ? await download(FILES.sql) : null;
      if (etcd !== null && manifest.kubernetes !== null) await this.#prepare(manifest.kubernetes, signal);
      if (keepsPresent && (sql ?? etcd) !== null) await this.#keepPresent(signal);
      report("loading the database");
      signal.throwIfAborted();
      const rows = sql === null ? null : (await load(sql, "sql")).rows;
      const keys = etcd === null ? null : (await load(etcd, "etcd")).keys;
      const box = kubernetes();
      if (keys !== null && box !== null) await this.#whenKubernetesWorks(() => box.settle(), signal);
      return { rows, keys };
    } finally {
      for (const path of this.#scratchPaths) await rm(path, { recursive: true, force: true });
    }
  }

  /** The site goes on taking writes, and those between this backup and the load cannot be brought back. So it comes last. */
  async #keepPresent(signal: AbortSignal): Promise<void> {
    const { backUpDatabase, report, clock } = this.#options;
    const startMs = clock.nowMs();
    report("backing up the present data");
    try {
      await backUpDatabase(signal);
      if (clock.nowMs() - startMs > BRIEF_MS) await backUpDatabase(signal);
    } catch (cause) {
      const message = `${messageOf(cause)}\nNothing was changed. To restore without a backup of the present data, add --no-backup.`;
      throw new TrivetError("backup-failed", message, { cause });
    }
    this.#hasKeptPresent = true;
  }

  /** Call this while holding the turn, so that the last backup is still that of `#keepPresent`. A failure must not end the restore. */
  async #findPrevious(): Promise<Backup | null> {
    const backups = await this.#options.store.list().catch(() => []);
    return backups.find(({ parts }) => parts.some(({ name }) => name === DATABASE)) ?? null;
  }

  /** Resolves with the path of the copy. */
  async #download(backup: Backup, file: string, signal: AbortSignal): Promise<string> {
    const bytes = bytesMaxOf(backup, file);
    const { scratch, store, scope } = this.#options;
    const [path, directory] = [await scratch.nextPath(), await scratch.nextPath()];
    this.#scratchPaths.push(path, directory);
    // A restore that hangs would replace the data hours later, when nobody expects it any more.
    const [access, stall, timeout] = [
      store.accessTo(backup.repository),
      new AbortController(),
      scope.timeout(),
    ];
    const giveUp = () =>
      stall.abort(new TrivetError("backup-failed", "The download has stalled. Nothing was changed."));
    const noteProgress = () =>
      timeout.set(STALL.ms + (1_000 * STALL.bytes) / (access.bytesPerS ?? Infinity), giveUp);
    async function* watched(pieces: AsyncIterable<Uint8Array>): AsyncGenerator<Uint8Array> {
      for await (const piece of pieces) {
        noteProgress();
        yield piece;
      }
    }
    noteProgress();
    await runRestic(access, dumpArguments(backup, file), {
      directory,
      signal: AbortSignal.any([signal, stall.signal]),
      consume: (pieces) => writeScratch(this.#options, path, { bytes, pieces: watched(pieces), signal }),
    }).finally(timeout.cancel);
    return path;
  }

  #prepare(saved: string, signal: AbortSignal): Promise<void> {
    const box = this.#options.kubernetes();
    if (box !== null) return this.#whenKubernetesWorks(() => box.prepare(saved), signal);
    throw new TrivetError(
      "bad-request",
      "The backup has Kubernetes' objects, but this box does not run Kubernetes. Nothing was changed. Use another box, with --node or --api.",
    );
  }

  async #restoreVolumes(backups: readonly Backup[], signal: AbortSignal): Promise<Restored["volumes"]> {
    if (this.#options.kubernetes() === null) return [];
    return this.#withVolumes((found) => found.restore(backups, this.#request), signal);
  }

  #withVolumes<T>(step: (volumes: BackedUpVolumes) => Promise<T>, signal: AbortSignal): Promise<T> {
    return this.#whenKubernetesWorks(async () => {
      const found = this.#options.volumes();
      if (found === null) throw new TrivetError("kubernetes-api", "Kubernetes has not started yet.");
      return step(found);
    }, signal);
  }

  #whenKubernetesWorks<T>(step: () => Promise<T>, signal: AbortSignal): Promise<T> {
    const { clock, report } = this.#options;
    const endMs = clock.nowMs() + KUBERNETES_MS;
    return retry({ clock, signal }, POLL_MS, () =>
      step().catch((error: unknown) => {
        if (isTrivetError(error, "bad-request") || clock.nowMs() > endMs) throw error;
        report(`waiting for Kubernetes: ${messageOf(error)}`);
        return AGAIN;
      }),
    );
  }
}
