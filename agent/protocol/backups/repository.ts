import { setTimeout as delay } from "node:timers/promises";
import * as v from "valibot";
import { isTrivetError, messageOf, TrivetError } from "../../platform/trivet-error.ts";
import type { Enrolment } from "../documents/enrolment.ts";
import { type Backup, parseTags } from "./backup.ts";
import { failure, hasFile, type Listing, listFiles, removeFile } from "./repository-files.ts";
import { type RepositoryAccess, type ResticOptions, runRestic } from "./restic.ts";

/** A running restic replaces its lock every 5 minutes. */
const STALE_LOCK_MS = 30 * 60_000;
const INIT_RETRY_MS = 3_000;
/** With less room than this, a backup would only waste the uplink. */
const ROOM_BYTES_MIN = 16 * 1024 * 1024;
/** A thief may have added any number of snapshots, so only the first ones are read. */
const SUSPECTS_MAX = 1_000;
const SNAPSHOTS = v.array(
  v.object({ id: v.string(), time: v.string(), tags: v.nullish(v.array(v.string()), []) }),
);

export interface RepositoryPlace {
  /** Null for a site without a fleet. */
  readonly enrolment: Pick<Enrolment, "site" | "password" | "authorities" | "proxy" | "backups"> | null;
  /** An S3 URL, which wins over the fleet's server. */
  readonly backupTo: string | null;
  /** The repository's key, for a site without a fleet. */
  readonly backupPassword: string | null;
  readonly bytesPerS: number | null;
  /** The user at the fleet's server, if that is not the site. */
  readonly user?: string;
}

/**
 * Returns a site's repositories, the open one first, or none if its backups have no place. A repository that a theft has closed appears
 * twice: as it was before the theft, and with the suspect backups under another id. So nothing that a thief has added affects the first.
 */
export function repositoriesOf(place: RepositoryPlace): readonly Repository[] {
  const { enrolment, backupTo, backupPassword, bytesPerS } = place;
  const base = backupTo ?? enrolment?.backups.url ?? null;
  if (base === null) return [];
  const route = {
    protocol: backupTo === null ? "rest" : "s3",
    authorities: backupTo === null ? (enrolment?.authorities ?? null) : null,
    proxy: enrolment?.proxy ?? null,
    bytesPerS,
  } as const;
  if (enrolment === null)
    return backupPassword === null
      ? []
      : [new Repository("own", { ...route, url: base, password: backupPassword })];
  return enrolment.backups.keys.flatMap(({ id, password, stolenMs }) => {
    const url = new URL(base);
    url.pathname = `${url.pathname.replace(/\/$/, "")}/${backupTo === null ? "" : `${enrolment.site}/`}${id}`;
    if (backupTo === null) {
      url.username = place.user ?? enrolment.site;
      url.password = encodeURIComponent(enrolment.password ?? "");
    }
    const access = { ...route, url: url.href, password };
    if (stolenMs === undefined) return new Repository(id, access);
    return [
      new Repository(id, asOf(access, stolenMs, ["index", "snapshots"]), { stolenMs, isSuspect: false }),
      new Repository(suspectIdOf(id), access, { stolenMs, isSuspect: true }),
    ];
  });
}

export function suspectIdOf(id: string): string {
  return `${id}-suspect`;
}

/** Returns an access that does not see what the site has added to some directories after `untilMs`. S3 cannot hide anything. */
export function asOf(access: RepositoryAccess, untilMs: number, types: readonly string[]): RepositoryAccess {
  if (access.protocol === "s3") return access;
  return { ...access, url: access.url + types.map((type) => `,${type}=${untilMs}`).join("") };
}

interface Closure {
  readonly stolenMs: number;
  /** True for the backups that arrived after `stolenMs`, and false for the others. */
  readonly isSuspect: boolean;
}

/** A restic repository on the fleet's server or on S3. Its methods reject with `backup-failed`, or with the signal's reason. */
export class Repository {
  readonly id: string;
  readonly access: RepositoryAccess;
  /** Null while the repository is open. */
  readonly closure: Closure | null;

  constructor(id: string, access: RepositoryAccess, closure: Closure | null = null) {
    this.id = id;
    this.access = access;
    this.closure = closure;
  }

  /** Makes the repository ready for a backup: creates it if it is missing, and removes stale locks. Fails fast if it cannot take one. */
  async create(options: ResticOptions): Promise<Pick<Listing, "unprunedMs">> {
    const { room, unprunedMs } = await this.removeStaleLocks(options.signal);
    if (room.quota < ROOM_BYTES_MIN)
      throw failure(
        this.access,
        "has no room in this site's quota. Run trivet backup prune, or raise the quota in server/backups.json",
      );
    if (room.disk < ROOM_BYTES_MIN)
      throw failure(this.access, "has a full disk. Run trivet backup prune, or enlarge the disk");
    while (!(await this.exists(options.signal)))
      try {
        await runRestic(this.access, ["init"], options);
        break;
      } catch (error) {
        // Another `restic init` has written its key, for example one that a restore has just interrupted. Either its config follows, or
        // the fleet's server removes that key after a minute.
        if (!messageOf(error).includes("Key Exists")) throw error;
        await delay(INIT_RETRY_MS);
      }
    return { unprunedMs };
  }

  exists(signal: AbortSignal): Promise<boolean> {
    return hasFile(this.access, "config", signal);
  }

  /** Resolves with the backups, last arrival first. A repository that does not exist has none. */
  async list(options: ResticOptions): Promise<Backup[]> {
    const { stolenMs = Infinity, isSuspect = false } = this.closure ?? {};
    const { files } = await listFiles(this.access, "snapshots", options.signal);
    const own = files
      .filter(({ arrivedMs }) => arrivedMs > stolenMs === isSuspect)
      .sort((a, b) => a.arrivedMs - b.arrivedMs)
      .slice(0, isSuspect ? SUSPECTS_MAX : Infinity);
    if (own.length === 0) return [];
    const named = isSuspect ? own.map(({ name }) => name) : [];
    const snapshots = await this.#readSnapshots(named, options).catch((error: unknown) => {
      // A thief's junk must not hide the site's other backups.
      if (isSuspect && isTrivetError(error, "backup-failed")) return null;
      throw error;
    });
    return own.toReversed().flatMap(({ name: id, arrivedMs }) => {
      const { time, tags = [] } = snapshots?.get(id) ?? {};
      if (time === undefined) return [];
      const takenMs = Date.parse(time) || arrivedMs;
      return { id, repository: this.id, arrivedMs, takenMs, isSuspect, ...parseTags(tags) };
    });
  }

  /** Resolves with the locks that remain. It goes by their arrival, where `restic unlock` would trust the clock of the box that made them. */
  async removeStaleLocks(signal: AbortSignal): Promise<Listing> {
    const listing = await listFiles(this.access, "locks", signal);
    const isStale = ({ arrivedMs }: Listing["files"][number]) => listing.nowMs - arrivedMs > STALE_LOCK_MS;
    for (const { name } of listing.files.filter(isStale))
      await removeFile(this.access, `locks/${name}`, signal);
    return { ...listing, files: listing.files.filter((file) => !isStale(file)) };
  }

  /** Reads the snapshots with these ids, or all if there are none. restic skips those that it cannot decrypt. */
  async #readSnapshots(ids: readonly string[], options: ResticOptions) {
    const output = await runRestic(this.access, ["snapshots", "--json", ...ids], options);
    try {
      return new Map(v.parse(SNAPSHOTS, JSON.parse(output) ?? []).map((snapshot) => [snapshot.id, snapshot]));
    } catch (cause) {
      throw new TrivetError("backup-failed", "restic printed an invalid list of snapshots.", { cause });
    }
  }
}
