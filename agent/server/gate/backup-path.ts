/** The directories of a restic repository. Each file in them is named by the SHA-256 of its contents. */
export const FILE_TYPES = ["data", "index", "keys", "locks", "snapshots"] as const;
export type FileType = (typeof FILE_TYPES)[number];

const PATH = new RegExp(
  `^/backups/([A-Za-z0-9][\\w.-]*)/([0-9a-f]+)((?:,[a-z]+=\\d+)*)/(?:\\?create=true|(config|pruned)|(${FILE_TYPES.join("|")})/([0-9a-f]{64})?)$`,
);

/** What a request of restic's REST protocol is about: https://restic.readthedocs.io/en/stable/100_references.html#rest-backend */
export interface BackupPath {
  readonly site: string;
  readonly repository: string;
  /** Null for the repository itself. `pruned` is no part of restic: head office posts to it after pruning. */
  readonly type: FileType | "config" | "pruned" | null;
  /** Null for the whole directory, and for the config. */
  readonly name: string | null;
  /** A listing omits what the site has added after this Unix time in milliseconds. `/backups/SITE/ID,index=TIME/` sets it for `index/`. */
  readonly untilMs: number;
}

/** Parses a URL's path and query as the client has sent them. Returns null for anything else, such as a path with `..` or an escape. */
export function parseBackupPath(uri: string): BackupPath | null {
  const [, site, repository, limits = "", file, directory, name = null] = PATH.exec(uri) ?? [];
  if (site === undefined || repository === undefined) return null;
  const type =
    ([...FILE_TYPES, "config", "pruned"] as const).find((each) => each === (file ?? directory)) ?? null;
  const [, until = "Infinity"] = new RegExp(`,${type}=(\\d+)`).exec(limits) ?? [];
  return { site, repository, type, name, untilMs: Number(until) };
}
