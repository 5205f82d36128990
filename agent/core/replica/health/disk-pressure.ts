import type { Context } from "../../../platform/async/context.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import type { MemberId } from "../../raft/types.ts";
import { LOAD_CHUNK_BYTES_MAX, PAGE_BYTES, VACUUM_STEP_PAGES } from "../../store/data/limits.ts";
import { publishes } from "../../store/data/stream-request.ts";
import { isStoreEnded, type Store, type WriteLimit } from "../../store/store.ts";
import { type DiskWatch, describeSpace, nextDiskState, reserveBytes } from "../disk-state.ts";
import type { Leadership } from "../member/leadership.ts";
import type { Proposer } from "../member/proposer.ts";
import type { Replica } from "../member/replica.ts";
import type { ReplicaStatus } from "../member/replica-status.ts";
import { mayAddData, type Proposal } from "../proposal.ts";
import { notLeader } from "../sql-errors.ts";
import { canStore, type MemberReport, successorAmong } from "./member-reports.ts";

/** The interval between checks of the disk, and between searches for a successor. */
const TICK_MS = 1_000;
const HAND_OVER_MS = 2_000;

/** While the disk has enough space, the databases keep at least this many bytes of free pages for reuse. */
const KEPT_FREE_BYTES = 8 * 1024 * 1024;
/** Large databases keep more free pages: this share of their size. */
const KEPT_FREE_SHARE = 1 / 4;
/** The free disk space that a vacuum step needs. It writes the pages that it moves, and the pages that point to them. */
const VACUUM_NEEDS_BYTES = 2 * VACUUM_STEP_PAGES * PAGE_BYTES;

interface DiskPressureOptions extends Pick<Context, "scope"> {
  readonly disk: DiskWatch;
  readonly store: Pick<Store, "size" | "vacuum">;
  readonly replica: Pick<Replica, "pauseStoring" | "resumeStoring"> & {
    readonly leadership: Pick<Leadership, "isLeader" | "handOver">;
    readonly proposer: Pick<Proposer, "refuseWrites" | "limitWrites">;
    status(): Pick<ReplicaStatus, "voters" | "peers">;
  };
  /** The other members' latest reports. See `MemberReports`. */
  readonly reports: () => ReadonlyMap<MemberId, MemberReport>;
  /** Returns true for an essential write. Such writes are accepted on a `low` disk. They are small and may help to free up space. */
  readonly isEssential: (proposal: Proposal) => boolean;
  readonly onFailed: (error: unknown) => void;
}

/**
 * Keeps enough disk space free for the databases to be able to shrink again. The watermark is the `disk-watermark` setting, and the reserve
 * is a fraction of it (see `reserveBytes`).
 *
 * - Above the watermark, a write may use the free space down to the reserve.
 * - Below the watermark, only writes that free up space are accepted, and free pages are returned to the file system.
 * - Within the reserve, nothing is stored (see `DiskState`). Only other programs can fill the disk this far.
 *
 * A leader that is short of space transfers leadership.
 */
export class DiskPressure {
  readonly #options: DiskPressureOptions;
  #fileBytesAtPoll: number;
  #isVacuuming = false;
  /** True if at least half of the voters are short of space. More writes would fill their disks until even a DELETE fails. */
  #areVotersShort = false;
  #isHandingOver = false;
  #isPaused = false;

  constructor(options: DiskPressureOptions) {
    const { replica, disk, store, scope } = options;
    this.#options = options;
    this.#fileBytesAtPoll = store.size.fileBytes;
    scope.defer(
      disk.onPoll(() => {
        this.#fileBytesAtPoll = store.size.fileBytes;
      }),
    );
    replica.proposer.refuseWrites((proposal) => this.#refusal(proposal));
    replica.proposer.limitWrites(() => this.#limit(this.#isShort || this.#areVotersShort));
    scope.defer(disk.onChange(() => this.#act()));
    scope.every(TICK_MS, () => this.#act(), 0);
  }

  #act(): void {
    const { replica, disk } = this.#options;
    const mustPause = disk.state === "critical";
    if (mustPause !== this.#isPaused) {
      this.#isPaused = mustPause;
      if (mustPause) replica.pauseStoring();
      else replica.resumeStoring();
    }
    this.#maybeVacuum();
    this.#checkVoters();
    if (disk.state !== "ok") this.#maybeHandOver();
  }

  #checkVoters(): void {
    const { replica, reports } = this.#options;
    const short = [...reports().values()].filter(({ disk }) => disk !== "ok");
    const voters = short.length === 0 ? [] : replica.status().voters;
    const shortVoters = short.filter(({ member }) => voters.includes(member)).length;
    this.#areVotersShort = shortVoters > 0 && 2 * shortVoters >= voters.length;
  }

  #maybeHandOver(): void {
    const { replica, onFailed } = this.#options;
    if (!replica.leadership.isLeader || this.#isHandingOver) return;
    const successor = this.#successor();
    if (successor === null) return;
    // mark: disk: a leader that is short of space hands over
    this.#isHandingOver = true;
    replica.leadership
      .handOver(HAND_OVER_MS, successor)
      .catch((error: unknown) => onFailed(error))
      .finally(() => {
        this.#isHandingOver = false;
      });
  }

  /** Picks a voter with free space as the next leader. */
  #successor(): MemberId | null {
    const { replica, reports } = this.#options;
    return successorAmong(replica.status(), reports(), canStore);
  }

  /** Returns the error with which this member, as the leader, rejects a client's write. Null if it accepts the write. */
  #refusal(proposal: Proposal): TrivetError | null {
    const { disk, isEssential } = this.#options;
    const isShort = this.#isShort;
    // This leader is about to hand over, so have the client retry with the new leader.
    if (isShort && this.#successor() !== null) return notLeader();
    if (!isShort && !this.#areVotersShort) return null;
    if (disk.state !== "critical" && (isEssential(proposal) || this.#mayFreeSpace(proposal))) return null;
    // mark: disk: a write is refused for lack of space
    return diskFull(disk, isShort);
  }

  /** True if the disk is below the watermark, even with the free pages of the databases counted as free space. */
  get #isShort(): boolean {
    const { disk, store } = this.#options;
    if (disk.freeBytes === null || disk.state === "critical") return disk.state !== "ok";
    const { fileBytes, usedBytes } = store.size;
    return nextDiskState(this.#freeBytes + fileBytes - usedBytes, disk.state, disk.watermarkBytes) !== "ok";
  }

  /** Returns the limits for the next write. `isShort` means that this disk, or too many voters' disks, are below the watermark. */
  #limit(isShort: boolean): WriteLimit {
    const { watermarkBytes } = this.#options.disk;
    const freeBytes = isShort ? Math.min(this.#freeBytes, watermarkBytes) : this.#freeBytes;
    // Halve the space, because a page is briefly stored twice: in the write-ahead log and in the database.
    return { bytesMax: Math.max(0, freeBytes - reserveBytes(watermarkBytes)) / 2, mayGrow: !isShort };
  }

  /** True if a command may free up space, and so is accepted below the watermark. For SQL, the dry run also checks that nothing grows. */
  #mayFreeSpace(proposal: Proposal): boolean {
    switch (proposal.kind) {
      case "sql":
        return proposal.traits.some(({ mayRemove }) => mayRemove);
      case "objects":
        return proposal.writes.every(({ kind }) => kind !== "put");
      case "kv":
        return !mayAddData(proposal.method, proposal.request);
      case "stream":
        return proposal.request.kind !== "scan" && !publishes(proposal.request);
      case "load": {
        // The node that received the upload has already checked that it fits. Subtract 1, because a load's first chunk is empty. The final
        // entry has no chunk. It needs more space only if the load adds to the existing data instead of replacing it.
        const fits = (proposal.session.sequence - 1) * LOAD_CHUNK_BYTES_MAX <= this.#limit(true).bytesMax;
        return proposal.chunk === null ? !proposal.adds : fits;
      }
      default:
        // Accept all other commands, such as `open-session`, which a client needs in order to delete data. Sessions cannot fill the disk,
        // because their number is limited.
        return true;
    }
  }

  /** Starts a vacuum, which returns free pages to the file system, if the disk is short of space or the databases have many free pages. */
  #maybeVacuum(): void {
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

  /** The free space at the last poll, minus the databases' growth since then. That growth matters, because it can exceed the watermark. */
  get #freeBytes(): number {
    const { disk, store } = this.#options;
    return (disk.freeBytes ?? Number.POSITIVE_INFINITY) + this.#fileBytesAtPoll - store.size.fileBytes;
  }
}

function diskFull({ state, watermarkBytes }: DiskWatch, isOwn: boolean): TrivetError {
  const who = isOwn ? "the leader has" : "most voters have";
  const how =
    state === "critical" ? "Remove unneeded files" : "Remove unneeded files or use DELETE or DROP TABLE";
  return new TrivetError(
    "disk-full",
    `Disk full: ${who} less than ${describeSpace(watermarkBytes)} free (disk-watermark). Nothing was changed. ${how} to unblock writes.`,
  );
}
