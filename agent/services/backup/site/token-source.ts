import { readLineage } from "../../../core/datastore/services/restore-objects.ts";
import { isTrivetError } from "../../../platform/trivet-error.ts";
import { type Backup, holdsDatabase } from "../../../protocol/backups/backup.ts";

/**
 * Finds the file from which a restore of `chosen` takes the access tokens, or null if none is safe. A token may have been revoked after
 * `chosen`, also by a cluster that has taken it over. So they come from the last backup of that lineage, whichever time the person has
 * named. A suspect backup may be forged, and may also be the only record of a revocation, so none that arrived before it counts.
 *
 * `all` has the last arrival first. `unpack` downloads a backup's objects, and resolves with null if it has none.
 */
export async function findTokenSource(
  chosen: Backup,
  all: readonly Backup[],
  unpack: (backup: Backup) => Promise<string | null>,
): Promise<string | null> {
  const chosenPath = chosen.isSuspect ? null : await unpack(chosen);
  if (chosenPath === null) return null;
  const lineage = await readLineage(chosenPath);
  const clusters = new Set<string>();
  for (const backup of all.filter(holdsDatabase)) {
    if (backup.isSuspect) return null;
    if (clusters.has(backup.cluster)) continue;
    clusters.add(backup.cluster);
    // A damaged backup may be the reason why the person has named an earlier one. It must not fail the restore.
    const path = await unpack(backup).catch((error) =>
      isTrivetError(error) ? undefined : Promise.reject(error),
    );
    if (path === undefined) return null;
    if (backup.cluster === chosen.cluster) return path;
    if (path !== null && (await readLineage(path)).some((id) => lineage.includes(id))) return path;
  }
  return null;
}
