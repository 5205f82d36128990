import { json, literal, object, uint, withFormat } from "../../platform/codec.ts";
import { readWholeFile, replaceWholeFile } from "../../platform/files/atomic-file.ts";
import type { Directory } from "../../platform/files/directory.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import { SNAPSHOT_FILES, sumsName } from "../data/snapshot.ts";
import type { LogPosition } from "../data/types.ts";
import { removeStaged, stagedName } from "./snapshot-staging.ts";

/** What SQLite keeps beside a database: of no use to another one, and ruinous (a write-ahead log names no database). */
const COMPANIONS = ["-wal", "-shm", "-journal"] as const;

/**
 * Puts the staged snapshot in the place of the databases, which nobody has open. Durable when it resolves. A crash
 * leaves the old state up to the first write of the marker and the new one after it, once `recoverInstall` has run.
 * Rejected: it is unknown which, and only `recoverInstall` may go on.
 */
export async function installStaged(directory: Directory, position: LogPosition): Promise<void> {
  await writeInstallMarker(directory, { phase: "swapping", position });
  await swapStaged(directory);
  await writeInstallMarker(directory, { phase: "swapped", position });
}

/**
 * At the start, before anything opens the databases: brings an installation to its end that a crash has cut, and
 * clears away what was staged in vain. Resolves with the position of a snapshot that was installed and not finished.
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

/** Idempotent: a database whose staged file is gone is the new one already. */
async function swapStaged(directory: Directory): Promise<void> {
  const names = await directory.list();
  const staged = SNAPSHOT_FILES.filter((name) => names.includes(stagedName(name)));
  for (const name of staged) {
    for (const companion of COMPANIONS) {
      if (names.includes(name + companion)) await directory.remove(name + companion);
    }
  }
  // Before the first rename: the new database must never stand beside the old one's write-ahead log.
  await directory.sync();
  for (const name of staged) {
    // The sums first: where they are gone, the database still says that there is something to be done.
    const sums = sumsName(stagedName(name));
    if (names.includes(sums)) await directory.rename(sums, sumsName(name));
    await directory.rename(stagedName(name), name);
  }
  await directory.sync();
}

/** In the data directory, while a snapshot is being installed and until the log agrees with it. */
export const INSTALL_MARKER = "snapshot-install.json";

/**
 * `swapping`: the staged files are whole and take the place of the databases, whatever happens. This is the commit
 * point. `swapped`: they have; what is staged from now on is of another snapshot.
 */
const INSTALL_PHASES = ["swapping", "swapped"] as const;

interface InstallMarker {
  readonly phase: (typeof INSTALL_PHASES)[number];
  /** The snapshot's position in the log. */
  readonly position: LogPosition;
}

const position = object<LogPosition>({ index: uint, term: uint });
const MARKER = json(withFormat(1, object<InstallMarker>({ phase: literal(INSTALL_PHASES), position })));

/** Null if no snapshot was installed lately. Rejects with `store-damaged` if it cannot be read. */
export async function readInstallMarker(directory: Directory): Promise<InstallMarker | null> {
  const bytes = await readWholeFile(directory, INSTALL_MARKER);
  if (bytes === null) return null;
  const marker = MARKER.tryDecode(bytes);
  if (marker !== null) return marker;
  // It is written whole or not at all, so this is damage, and it is unknown which databases the files are.
  throw new TrivetError(
    "store-damaged",
    `${INSTALL_MARKER} in ${directory.path} is corrupt, so the databases may come from different snapshots. This node needs a new snapshot.`,
  );
}

/** Durable when it resolves. Rejected: the old marker or the new one is there. */
function writeInstallMarker(directory: Directory, marker: InstallMarker): Promise<void> {
  return replaceWholeFile(directory, INSTALL_MARKER, MARKER.encode(marker));
}

/** Durable when it resolves. Idempotent. */
export async function removeInstallMarker(directory: Directory): Promise<void> {
  if (!(await directory.list()).includes(INSTALL_MARKER)) return;
  await directory.remove(INSTALL_MARKER);
  await directory.sync();
}
