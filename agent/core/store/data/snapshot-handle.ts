import { sharedCells } from "./shared-cells.ts";

/** What the main thread knows of a `PageSnapshot` before the worker has taken it. */
export interface SnapshotHandle {
  readonly id: number;
  /** The file for preserved pages, which all open snapshots share. It exists only once a checkpoint has needed it. */
  readonly preservedPath: string;
  /** One shared cell. See `hasEnded`. */
  readonly status: Int32Array;
}

export function newSnapshotHandle(id: number, preservedPath: string): SnapshotHandle {
  return { id, preservedPath, status: sharedCells(1) };
}

/** True once the pages are no longer preserved. Check this after reading them. */
export function hasEnded({ status }: SnapshotHandle): boolean {
  return Atomics.load(status, 0) !== 0;
}

export function endSnapshot({ status }: SnapshotHandle): void {
  Atomics.store(status, 0, 1);
}
