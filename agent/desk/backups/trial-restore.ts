import { createWriteStream } from "node:fs";
import { mkdtempDisposable, readFile } from "node:fs/promises";
import { join } from "node:path";
import { pipeline } from "node:stream/promises";
import { prepareLoad } from "../../core/store/worker/prepare-load.ts";
import { systemClock } from "../../platform/clock.ts";
import { diskSpaceAt } from "../../platform/files/disk-space.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import { type Backup, formatBackupTime } from "../../protocol/backups/backup.ts";
import {
  atMost,
  bytesMaxOf,
  dumpArguments,
  FILES,
  parseManifest,
} from "../../protocol/backups/database-files.ts";
import { type RepositoryAccess, type ResticOptions, runRestic } from "../../protocol/backups/restic.ts";

/** Downloads a backup of the database, and prepares it as a restore does. Resolves with the reason why a restore would refuse it, or with null. */
export async function tryRestore(
  backup: Backup,
  access: RepositoryAccess,
  options: ResticOptions,
): Promise<string | null> {
  await using scratch = await mkdtempDisposable(join(options.directory, "restore-"));
  const download = async (file: string): Promise<string> => {
    const path = join(scratch.path, file);
    const bytes = bytesMaxOf(backup, file);
    // The size is a box's claim, and a box must not be able to fill this disk.
    if (2 * bytes > (await diskSpaceAt(scratch.path).freeBytes()))
      throw new Error(`${scratch.path} has no room for a trial restore. Set TMPDIR to a larger disk.`);
    await runRestic(access, dumpArguments(backup, file), {
      ...options,
      consume: (pieces) => pipeline(atMost(bytes, pieces), createWriteStream(path)),
    });
    return path;
  };
  try {
    const manifest = parseManifest(await readFile(await download(FILES.manifest)));
    for (const only of manifest.hasEtcd ? (["sql", "etcd"] as const) : (["sql"] as const))
      await prepareLoad(await download(FILES[only]), systemClock, { leaveBytes: 0, only });
    if (manifest.hasObjects) await prepareLoad(await download(FILES.objects), systemClock, { leaveBytes: 0 });
    return null;
  } catch (cause) {
    if (!isTrivetError(cause) || cause.code === "no-load-space") throw cause;
    return `The backup of ${formatBackupTime(backup.arrivedMs)} cannot be restored. ${cause.message}`;
  }
}
