import type { Scope } from "../../platform/async/scope.ts";
import { LOAD_PIECE_BYTES_MAX, PAGE_BYTES, VACUUM_STEP_PAGES } from "../../store/data/limits.ts";
import { isStoreEnded, type Store, type WriteLimit } from "../../store/store.ts";
import { diskStateOf, reserveBytes } from "../disk-state.ts";
import { mayAddData } from "../member/etcd-quota.ts";
import type { Proposal } from "../proposal.ts";
import type { DiskWatch } from "../snapshot/disk-watch.ts";

/** While the disk has space, free pages are kept for reuse up to the larger of these two limits. */
const KEPT_FREE_BYTES = 8 * 1024 * 1024;
const KEPT_FREE_SHARE = 1 / 4;
/** A vacuum step writes the pages that it moves, and the pages that point to them. */
const VACUUM_NEEDS_BYTES = 2 * VACUUM_STEP_PAGES * PAGE_BYTES;

export interface SpaceGuardOptions {
  readonly disk: DiskWatch;
  readonly store: Pick<Store, "size" | "vacuum">;
  readonly scope: Scope;
  readonly onFailed: (error: unknown) => void;
}

/**
 * Keeps the databases from filling the disk so far that they cannot shrink again:
 *
 * - Above the watermark, a write may use the free space down to the reserve.
 * - Below the watermark, only writes that free space are accepted, and free pages are returned to the file system.
 * - Within the reserve, nothing is stored (see `DiskState`). Only other programs can fill the disk this far.
 */
export class SpaceGuard {
  readonly #options: SpaceGuardOptions;
  #fileBytesAtPoll: number;
  #isVacuuming = false;

  constructor(options: SpaceGuardOptions) {
    const { disk, store, scope } = options;
    this.#options = options;
    this.#fileBytesAtPoll = store.size.fileBytes;
    scope.defer(
      disk.onPoll(() => {
        this.#fileBytesAtPoll = store.size.fileBytes;
      }),
    );
  }

  /** True if the disk is below the watermark, even with the free pages of the databases counted as free space. */
  get isShort(): boolean {
    const { disk, store } = this.#options;
    if (disk.freeBytes === null || disk.state === "critical") return disk.state !== "ok";
    const { fileBytes, usedBytes } = store.size;
    return diskStateOf(this.#freeBytes + fileBytes - usedBytes, disk.state, disk.watermarkBytes) !== "ok";
  }

  /** Returns the limits for the next write. `isShort` means that this disk, or too many voters' disks, are below the watermark. */
  limit(isShort: boolean): WriteLimit {
    const { watermarkBytes } = this.#options.disk;
    const freeBytes = isShort ? Math.min(this.#freeBytes, watermarkBytes) : this.#freeBytes;
    // Halve the space, because a page is briefly stored twice: in the write-ahead log and in the database.
    return { bytesMax: Math.max(0, freeBytes - reserveBytes(watermarkBytes)) / 2, mayGrow: !isShort };
  }

  /** True for a command that is accepted below the watermark. The dry run then checks that SQL does not grow the database. */
  mayFreeSpace(proposal: Proposal): boolean {
    switch (proposal.kind) {
      case "sql":
        return proposal.traits.some(({ mayRemove }) => mayRemove);
      case "objects":
        return proposal.writes.every(({ kind }) => kind !== "put");
      case "kv":
        return !mayAddData(proposal.method, proposal.request);
      case "load": {
        // The node that received the file has checked that it fits. The first piece is empty, and the last step needs no new space.
        const fits = (proposal.session.sequence - 1) * LOAD_PIECE_BYTES_MAX <= this.limit(true).bytesMax;
        return proposal.piece === null ? !proposal.adds : fits;
      }
      default:
        // Clients open a session before they write, and the number of sessions is bounded.
        return true;
    }
  }

  /** Starts a vacuum if the disk needs the free pages, or if there are many. */
  maybeVacuum(): void {
    const { disk, store, onFailed } = this.#options;
    const { fileBytes, usedBytes } = store.size;
    const keptBytes = disk.state === "ok" ? Math.max(KEPT_FREE_BYTES, KEPT_FREE_SHARE * fileBytes) : 0;
    if (this.#isVacuuming || fileBytes - usedBytes <= keptBytes || this.#freeBytes < VACUUM_NEEDS_BYTES)
      return;
    this.#isVacuuming = true;
    store
      .vacuum()
      .catch((error: unknown) => isStoreEnded(error) || onFailed(error))
      .finally(() => {
        this.#isVacuuming = false;
      });
  }

  /** Subtracts the databases' growth since the last poll, because a fast writer can use more than the watermark between polls. */
  get #freeBytes(): number {
    const { disk, store } = this.#options;
    return (disk.freeBytes ?? Number.POSITIVE_INFINITY) + this.#fileBytesAtPoll - store.size.fileBytes;
  }
}
