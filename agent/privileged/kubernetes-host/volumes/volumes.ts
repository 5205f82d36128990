import { existsSync } from "node:fs";
import { chmod, mkdir, readdir, rename } from "node:fs/promises";
import { join } from "node:path";
import { syncDirectory } from "../../../platform/files/directory.ts";
import type { Logger } from "../../../platform/logger.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { backupArguments } from "../../../protocol/backups/backup.ts";
import { restoreDirectory, runRestic } from "../../../protocol/backups/restic.ts";
import { COPY_NAME, VOLUMES_DIRECTORY, volumeOf } from "../../../services/kubernetes/box-layout.ts";
import type { VolumeBackup, VolumeRestore } from "../../../services/kubernetes/box-spec.ts";
import type { HostResults } from "../../../services/kubernetes/host-client.ts";
import { STATE_DIRECTORY } from "../../../services/kubernetes/installation.ts";
import { diskFilled, measureDisk, measureUse, noRoom, remove, syncDisk } from "./disk.ts";
import { thawAllPods, whilePaused } from "./freezer.ts";
import { STAGING, type Staging } from "./staging.ts";
import { Tally } from "./tally.ts";
import { sizeOfTree, TreeCopy } from "./tree-copy.ts";

/** The volumes' directories on this box. See `HostVerbs`. */

/** This is on the volumes' file system, also if that is a disk of its own, so that a restored copy can be renamed into place. */
const RESTORING = join(VOLUMES_DIRECTORY, ".restoring");
const RESTIC = join(VOLUMES_DIRECTORY, ".restic");
/** The first pass copies, and the second catches up with what has changed meanwhile. */
const LIVE_PASSES = 2;
const SPACE_CHECK_MS = 250;

/** The volume is world-writable, as in k3s, because the pod's user is unknown. Only root can enter its parent directory. */
export async function createVolume(copy: string): Promise<void> {
  const path = join(VOLUMES_DIRECTORY, copy);
  await mkdir(path, { recursive: true });
  await chmod(path, 0o777);
  // The directory must survive a power cut before the volume is registered with Kubernetes.
  for (const each of [path, VOLUMES_DIRECTORY, STATE_DIRECTORY]) await syncDirectory(each);
}

export async function deleteVolume(copy: string, logger: Logger): Promise<void> {
  await remove(join(VOLUMES_DIRECTORY, copy));
  logger.log("info", "Deleted a volume.", { copy });
}

export async function listVolumes(staging: Staging): Promise<HostResults["list-volumes"]> {
  await mkdir(VOLUMES_DIRECTORY, { recursive: true });
  const copies = (await readdir(VOLUMES_DIRECTORY)).filter((name) => COPY_NAME.test(name));
  return { copies, roomBytes: Math.max(0, await staging.measureRoom()) };
}

/** Undoes what an interrupted backup has left, and deletes the staged copies that are useless or in the way. No backup may be running. */
export async function tidyAfterBackups(staging: Staging): Promise<void> {
  thawAllPods();
  await staging.makeRoom(0);
}

/** Deletes an unfinished download. No restore may be running. */
export function tidyAfterRestores(): Promise<void> {
  return remove(RESTORING);
}

/**
 * Copies the volumes on the local disk, and pauses their pods only for the last pass. restic then uploads that copy at the uplink's pace.
 * The copy has all that the pods had written at one moment, so it is a state that a power cut could have left.
 */
export async function backUpVolumes(
  { volumes, pauseMsMax, access, cluster }: VolumeBackup,
  staging: Staging,
  signal: AbortSignal,
): Promise<HostResults["back-up-volumes"]> {
  const names = volumes.map(({ name }) => name);
  try {
    return await staging.hold(names, async () => {
      const bytesMax = await makeRoomToStage(names, staging, signal);
      const moment = await stage(names, { bytesMax, pauseMsMax }, signal);
      const parts = [];
      for (const { name, claim } of volumes)
        parts.push({ name, claim, bytes: await sizeOfTree(join(STAGING, name), signal) });
      const args = backupArguments({ cluster, parts, takenMs: moment.takenMs });
      await runRestic(access, args, { directory: RESTIC, cwd: STAGING, signal });
      return moment;
    });
  } finally {
    await tidyAfterBackups(staging);
  }
}

/** Resolves with the size that the copies may have together. Rejects with `no-backup-space` if the volumes are larger. */
async function makeRoomToStage(
  names: readonly string[],
  staging: Staging,
  signal: AbortSignal,
): Promise<number> {
  let neededBytes = 0;
  const tally = new Tally();
  for (const name of names) neededBytes += await sizeOfTree(join(VOLUMES_DIRECTORY, name), signal, tally);
  const stagedBytes = await measureUse(names.map((name) => join(STAGING, name)));
  await staging.makeRoom(Math.max(0, neededBytes - stagedBytes));
  const roomBytes = stagedBytes + measureDisk().roomBytes;
  if (roomBytes < neededBytes) throw noRoom(neededBytes, roomBytes);
  return roomBytes;
}

async function stage(
  names: readonly string[],
  { bytesMax, pauseMsMax }: { readonly bytesMax: number; readonly pauseMsMax: number },
  signal: AbortSignal,
) {
  const copies = names.map((name) => new TreeCopy(join(VOLUMES_DIRECTORY, name), join(STAGING, name)));
  let syncedMs = 0;
  let takenMs = 0;
  const pass = async (checkPause?: () => void): Promise<void> => {
    const check = (): void => {
      signal.throwIfAborted();
      if (measureDisk().roomBytes < 0) throw diskFilled();
      checkPause?.();
    };
    takenMs = Date.now();
    const tally = new Tally(bytesMax);
    for (const copy of copies) await copy.update({ syncedMs, tally, check });
  };
  for (let nth = 0; nth < LIVE_PASSES; nth++) {
    syncedMs = Date.now();
    await syncDisk();
    await pass();
  }
  const pausedMs = Math.round(await whilePaused(names.map(volumeOf), pauseMsMax, pass));
  return { takenMs, pausedMs };
}

/** The copy gets its name only once it is complete, verified and durable. */
export async function restoreVolume(
  { copy, snapshot, part, access }: VolumeRestore,
  staging: Staging,
  signal: AbortSignal,
): Promise<void> {
  const path = join(VOLUMES_DIRECTORY, copy);
  const restored = join(RESTORING, "data", part.name);
  if (existsSync(path)) return;
  await tidyAfterRestores();
  await mkdir(VOLUMES_DIRECTORY, { recursive: true });
  await staging.makeRoom(part.bytes);
  const { roomBytes } = measureDisk();
  if (roomBytes < part.bytes) throw noRoom(part.bytes, roomBytes);
  await mkdir(RESTORING, { recursive: true, mode: 0o700 });
  // The backup's own word on its size may be false, and the pods go on writing.
  const full = new AbortController();
  const watch = setInterval(() => measureDisk().roomBytes < 0 && full.abort(diskFilled()), SPACE_CHECK_MS);
  try {
    const options = { directory: RESTORING, signal: AbortSignal.any([signal, full.signal]) };
    await restoreDirectory(access, { snapshot, name: part.name, target: join(RESTORING, "data") }, options);
    // restic saves a snapshot even if it could not read some files.
    if (!existsSync(restored) || (await sizeOfTree(restored, signal)) !== part.bytes)
      throw new TrivetError("backup-failed", "the backup is incomplete");
    await syncDisk();
    await rename(restored, path);
    await syncDirectory(VOLUMES_DIRECTORY);
  } finally {
    clearInterval(watch);
    await tidyAfterRestores();
  }
}
