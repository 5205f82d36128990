import { readFileSync } from "node:fs";
import type { BackupPath } from "./backup-path.ts";

/** `server/backups.json`. A person may edit the quotas, and `trivet site` keeps the repositories current. */
export interface BackupsFile {
  /** The size limit for each site's open repository, in units of 10^9 bytes. */
  readonly quotaGb: number;
  /** By site id. The first of a site's `repositories` is open, and thefts have closed the others. */
  readonly sites: Readonly<
    Record<string, { readonly repositories: readonly string[]; readonly quotaGb?: number }>
  >;
}

/** Returns null if the file is missing or is not JSON. A typo in it must not stop the broker. */
export function readBackupsFile(path: string): BackupsFile | null {
  try {
    const found = JSON.parse(readFileSync(path, "utf8"));
    return typeof found.quotaGb === "number" && found.sites instanceof Object ? found : null;
  } catch {
    return null;
  }
}

/** A site may read its own repositories, and add to the open one. It may delete only locks. Returns its quota in bytes, or null to refuse. */
export function admitSite(
  { sites, quotaGb }: BackupsFile,
  user: string,
  method: string,
  { site, repository, type }: BackupPath,
): number | null {
  const own = site === user ? sites[site] : undefined;
  const nth = Array.isArray(own?.repositories) ? own.repositories.indexOf(repository) : -1;
  const isRead = method === "GET" || method === "HEAD";
  const isWrite = method === "POST" || (method === "DELETE" && type === "locks");
  return (isRead && nth >= 0) || (isWrite && nth === 0) ? Math.round((own?.quotaGb ?? quotaGb) * 1e9) : null;
}
