import { createReadStream } from "node:fs";
import { mkdtemp, rename, rm, stat } from "node:fs/promises";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { pipeline } from "node:stream/promises";
import { systemClock } from "../platform/clock.ts";
import { runFileThread } from "../store/files/file-thread.ts";
import { writeBackup } from "../store/files/write-backup.ts";
import { storeWorkerUrl } from "../store/worker/worker-link.ts";
import type { CommandIo } from "./command.ts";
import { removeAtEnd } from "./remove-at-end.ts";

export interface Downloaded {
  readonly bytes: number;
  /** The cluster has etcd's keys, and the file does not. */
  readonly lacksKeys: boolean;
}

/**
 * Makes a backup for an agent whose disk has no space for one: downloads its database as it is, and does the agent's work beside `path`.
 * `download` saves the answer of `/db/backup` to a query string.
 */
export async function makeBackupHere(
  download: (query: string, path: string) => Promise<Downloaded>,
  { isSql, hasKeys }: { readonly isSql: boolean; readonly hasKeys?: boolean },
  path: string,
  io: CommandIo,
): Promise<Downloaded> {
  const directory = await mkdtemp(join(path === "-" ? tmpdir() : dirname(path), ".trivet-"));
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
    if (path === "-") await pipeline(createReadStream(made), io.stdout, { end: false });
    else await rename(made, path);
    return { bytes, lacksKeys: raw.lacksKeys && keysPath === null };
  } finally {
    keep();
    await rm(directory, { recursive: true, force: true });
  }
}
