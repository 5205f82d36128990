import { json, literal, object, uint, withFormat } from "../../../platform/encoding/codec.ts";
import { readWholeFile, replaceWholeFile } from "../../../platform/files/atomic-file.ts";
import type { Directory } from "../../../platform/files/directory.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import { SNAPSHOT_FILES, type SnapshotFileName, sumsName } from "../data/snapshot.ts";
import type { LogPosition } from "../data/types.ts";

/** SQLite's auxiliary files. A swap removes them, because SQLite would apply the old WAL to the new database and corrupt it. */
const COMPANIONS = ["-wal", "-shm", "-journal"] as const;

/**
 * Returns the file name under which a received database waits to be installed. The staged file is in the same directory as the file that it
 * replaces, because `Directory` guarantees an atomic rename only within one directory.
 */
export function stagedName(name: SnapshotFileName): string {
  return `snapshot-${name}`;
}

/** Removes any staged snapshot files. No sync is needed, because staged files are ignored unless the install marker exists. */
export async function removeStaged(directory: Directory): Promise<void> {
  const names = await directory.list();
  for (const name of SNAPSHOT_FILES.map(stagedName)) {
    for (const each of [name, sumsName(name)]) if (names.includes(each)) await directory.remove(each);
  }
}

/**
 * Durably replaces the closed databases with the staged snapshot. After a crash, `recoverInstall` completes the install if the marker had
 * been written, and otherwise keeps the old databases. If this function rejects, the state is unknown, so `recoverInstall` must run next.
 */
export async function installStaged(directory: Directory, position: LogPosition): Promise<void> {
  await writeInstallMarker(directory, { phase: "swapping", position });
  await swapStaged(directory);
  await writeInstallMarker(directory, { phase: "swapped", position });
}

/**
 * Completes an interrupted install, or removes abandoned staged files. Call this at startup, before the databases are opened. Returns the
 * snapshot's position if the caller still has to call `finishInstall`, and null otherwise.
 */
export async function recoverInstall(directory: Directory): Promise<LogPosition | null> {
  const marker = await readInstallMarker(directory);
  if (marker?.phase === "swapping") {
    // mark: store: an installation was completed at the start
    await swapStaged(directory);
    await writeInstallMarker(directory, { phase: "swapped", position: marker.position });
  } else {
    await removeStaged(directory);
  }
  return marker?.position ?? null;
}

/** Renames the staged files into place. Safe to repeat: if a staged file is missing, that database has already been replaced. */
async function swapStaged(directory: Directory): Promise<void> {
  const names = await directory.list();
  const staged = SNAPSHOT_FILES.filter((name) => names.includes(stagedName(name)));
  for (const name of staged) {
    for (const companion of COMPANIONS) {
      if (names.includes(name + companion)) await directory.remove(name + companion);
    }
  }
  // Sync before the first rename, so that a new database never appears next to the old one's WAL.
  await directory.sync();
  for (const name of staged) {
    // Rename the checksum file first. Recovery skips a database that is already renamed, so with the opposite order a crash between the two
    // renames would leave the old checksums in place.
    const sums = sumsName(stagedName(name));
    if (names.includes(sums)) await directory.rename(sums, sumsName(name));
    await directory.rename(stagedName(name), name);
  }
  await directory.sync();
}

/** This file exists in the data directory from the start of an install until the log reflects the snapshot. */
export const INSTALL_MARKER = "snapshot-install.json";

/**
 * "swapping" is the commit point: the staged files are complete and will replace the databases, even after a crash.
 * "swapped" means that the replacement is done, so any staged files belong to a later snapshot.
 */
const INSTALL_PHASES = ["swapping", "swapped"] as const;

interface InstallMarker {
  readonly phase: (typeof INSTALL_PHASES)[number];
  /** The snapshot's position in the log. */
  readonly position: LogPosition;
}

const position = object<LogPosition>({ index: uint, term: uint });
const MARKER = json(withFormat(1, object<InstallMarker>({ phase: literal(INSTALL_PHASES), position })));

/** Returns null if no install is pending. Rejects with `store-damaged` if the marker is invalid. */
export async function readInstallMarker(directory: Directory): Promise<InstallMarker | null> {
  const bytes = await readWholeFile(directory, INSTALL_MARKER);
  if (bytes === null) return null;
  const marker = MARKER.tryDecode(bytes);
  if (marker !== null) return marker;
  // The marker is written atomically, so an invalid one means corruption. The state of the databases is then unknown.
  throw new TrivetError(
    "store-damaged",
    `${INSTALL_MARKER} in ${directory.path} is corrupt, so the databases may come from different snapshots. This node needs a new snapshot.`,
  );
}

/** Writes the marker durably. After a failure, either the old or the new marker is in place. */
function writeInstallMarker(directory: Directory, marker: InstallMarker): Promise<void> {
  return replaceWholeFile(directory, INSTALL_MARKER, MARKER.encode(marker));
}

/** Removes the marker durably. Idempotent. */
export async function removeInstallMarker(directory: Directory): Promise<void> {
  if (!(await directory.list()).includes(INSTALL_MARKER)) return;
  await directory.remove(INSTALL_MARKER);
  await directory.sync();
}
