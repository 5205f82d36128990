import { systemErrorCode } from "../../../platform/files/directory.ts";
import { messageOf, TrivetError } from "../../../platform/trivet-error.ts";
import type { LogPosition, StoredConfiguration } from "./types.ts";

/** The files of a snapshot, which transfers the whole state from one node to another. */

export const SNAPSHOT_FILES = ["app.db", "state.db"] as const;
export type SnapshotFileName = (typeof SNAPSHOT_FILES)[number];

/** Returns the name or path of a database's page checksum file (see `PageSums`). */
export function sumsName(database: string): string {
  return `${database}-sums`;
}

/** Describes a snapshot: both database files as they were after the entry at `position`. */
export interface SnapshotManifest {
  readonly position: LogPosition;
  readonly configuration: StoredConfiguration | null;
  /** The first log position of each recent term (see `Store.terms`). */
  readonly terms: readonly LogPosition[];
  readonly files: readonly {
    readonly name: SnapshotFileName;
    readonly bytes: number;
    /** In hexadecimal. */
    readonly sha256: string;
  }[];
}

/** True if the snapshot's terms prove that its entry at `index` has a term other than `term`. False if the term matches or is unknown. */
export function contradicts(
  { position, terms }: Pick<SnapshotManifest, "position" | "terms">,
  { index, term }: LogPosition,
): boolean {
  const [first] = terms;
  if (first === undefined || index === 0 || index > position.index) return false;
  const last = terms.findLast((start) => start.index <= index);
  // Terms never decrease, so an entry that precedes `first` cannot have a higher term than `first`.
  return last === undefined ? term > first.term : term !== last.term;
}

export function snapshotBytes({ files }: Pick<SnapshotManifest, "files">): number {
  return files.reduce((sum, { bytes }) => sum + bytes, 0);
}

/**
 * A snapshot that is open for reading. Checkpoints pause meanwhile. The snapshot ends at `close`, when a WAL grows too long, or when this
 * node installs a snapshot itself. After that, reads reject with `snapshot-gone`.
 */
export interface StoreSnapshot extends SnapshotManifest, AsyncDisposable {
  /** Returns fewer than `length` bytes only at the end of the file. Rejects with `snapshot-failed` on a disk error. */
  read(name: SnapshotFileName, offset: number, length: number): Promise<Uint8Array>;
  /** Idempotent. */
  close(): Promise<void>;
}

export interface SnapshotReceiver {
  /**
   * Writes part of a file. Writes may come in any order and may repeat. `bytes` must not change until the promise resolves. Rejects with
   * `failed` for a range outside the file, `snapshot-failed` on a disk error (see `cause`), and `snapshot-gone` after `install`.
   */
  write(name: SnapshotFileName, offset: number, bytes: Uint8Array): Promise<void>;
  /**
   * Verifies the files, durably replaces the store's databases with them, and reopens the store. `Store.applied` becomes the snapshot's
   * position, which may be lower than before. Queries wait meanwhile. No `apply` may be pending.
   * After `failed` or `snapshot-failed`, nothing has changed. `store-failed` is fatal, and the next start finds either the old
   * state or the new one. With `keepsOld`, the replaced databases are preserved for a person to examine.
   */
  install(options?: { readonly keepsOld?: boolean }): Promise<void>;
  /** Idempotent. Has no effect once `install` has started. */
  discard(): Promise<void>;
}

/** The part of `Store` that sends and receives snapshots. */
export interface SnapshotStore {
  /**
   * Opens a snapshot of everything applied so far. If a snapshot is already open, it is shared and may be older, so check its position.
   * Hashes the files first, calling `onProgress` as it goes. Rejects with `snapshot-gone` if the snapshot ends meanwhile, `snapshot-failed`
   * on a disk error, and `snapshot-not-ready` while one file is ahead of the other (see `Store.newest`).
   */
  openSnapshot(onProgress?: () => void): Promise<StoreSnapshot>;
  /** Rejects with `store-busy` while another snapshot is being received. A partial transfer does not survive a restart. */
  receiveSnapshot(manifest: SnapshotManifest): Promise<SnapshotReceiver>;
  /** The position of an installed snapshot that the log may not reflect yet. `finishInstall` clears it. */
  readonly pendingInstall: LogPosition | null;
  /** Call this once the log durably reflects the snapshot. Idempotent. Has no effect while another snapshot is being installed. */
  finishInstall(): Promise<void>;
}

/** The state of the database files while they are pinned. */
export interface PinnedState extends Omit<SnapshotManifest, "files"> {
  /** The last entry that either file contains. Differs from `position` only after a crash. */
  readonly newest: LogPosition;
  /** The page checksums of each file. See `PageGuard.table`. */
  readonly sums: Readonly<Record<SnapshotFileName, Uint32Array<ArrayBuffer>>>;
}

/** The errors from here to the end of this file affect only the snapshot. The store keeps running. */

export function snapshotGone(reason: string): TrivetError {
  return new TrivetError(
    "snapshot-gone",
    `The snapshot is no longer available: ${reason}. Request a new one.`,
  );
}

/** No snapshot can be taken while one database is ahead of the other, because it would contain changes past its own position. */
export function snapshotNotReady({ index }: LogPosition): TrivetError {
  return new TrivetError(
    "snapshot-not-ready",
    `Snapshot not ready: the databases are still recovering from a crash. Retry when they reach log entry ${index}.`,
  );
}

export function snapshotCorrupt(found: string): TrivetError {
  return new TrivetError(
    "failed",
    `The snapshot was not installed: ${found}. Nothing was changed. Fetch it again.`,
  );
}

/** Wraps a disk error. `cause` has the system's code, such as ENOSPC or EIO. */
export function snapshotFailed(action: string, cause: unknown): TrivetError {
  if (cause instanceof TrivetError) return cause;
  const code = systemErrorCode(cause) ?? messageOf(cause);
  return new TrivetError(
    "snapshot-failed",
    `The snapshot could not be ${action} (${code}). Nothing was changed. Check this node's disk.`,
    { cause },
  );
}
