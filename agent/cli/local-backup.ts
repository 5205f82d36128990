import { createReadStream } from "node:fs";
import { mkdtemp, realpath, rm, stat } from "node:fs/promises";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import type { Readable } from "node:stream";
import { systemClock } from "../platform/clock.ts";
import { writeBackup } from "../store/backup/write-backup.ts";
import { runFileThread, storeWorkerUrl } from "../store/worker/worker-thread.ts";
import { removeAtEnd } from "./remove-at-end.ts";

export interface Downloaded {
  readonly bytes: number;
  /** True if the cluster has etcd keys that the file does not include. */
  readonly lacksKeys: boolean;
}

/**
 * Builds a backup locally, for an agent that has no disk space to build it. Downloads the raw database and converts it in a
 * temporary directory, next to `path` if that is safe. `download` saves the `/db/backup` response for a query string, and `save`
 * writes the finished backup.
 */
export async function makeBackupHere(
  download: (query: string, path: string) => Promise<Downloaded>,
  { isSql, hasKeys }: { readonly isSql: boolean; readonly hasKeys?: boolean },
  path: string,
  save: (backup: Readable) => Promise<void>,
): Promise<Downloaded> {
  const beside = await realpath(dirname(path));
  const parent = path !== "-" && (await isOursAlone(beside)) ? beside : tmpdir();
  const directory = await mkdtemp(join(parent, ".trivet-"));
  const keep = removeAtEnd(directory);
  try {
    const [sqlPath, made] = [join(directory, "app.db"), join(directory, "backup")];
    const raw = await download("fmt=raw", sqlPath);
    const keysPath = raw.lacksKeys && hasKeys && !isSql ? join(directory, "keys.db") : null;
    if (keysPath !== null) await download("only=etcd", keysPath);
    const format = isSql ? "sql" : "database";
    await writeBackup({ sqlPath, keysPath, path: made, format, bytes: raw.bytes, leaveBytes: 0 }, (job) =>
      runFileThread(storeWorkerUrl(), systemClock, job),
    );
    const { size: bytes } = await stat(made);
    await rm(sqlPath);
    await save(createReadStream(made));
    return { bytes, lacksKeys: raw.lacksKeys && keysPath === null };
  } finally {
    keep();
    await rm(directory, { recursive: true, force: true });
  }
}

/** False if another user, such as the agent's, could replace a file in this directory with a symlink, which SQLite would follow. */
async function isOursAlone(directory: string): Promise<boolean> {
  const { uid, mode } = await stat(directory);
  const isShared = (mode & 0o022) !== 0 && (mode & 0o1000) === 0;
  if (isShared || (uid !== 0 && uid !== process.geteuid?.())) return false;
  return dirname(directory) === directory || isOursAlone(dirname(directory));
}
