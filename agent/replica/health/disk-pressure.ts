import type { Scope } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import type { Logger } from "../../platform/logger.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { MemberId } from "../../raft/types.ts";
import { LOAD_PIECE_BYTES_MAX, PAGE_BYTES, VACUUM_STEP_PAGES } from "../../store/data/limits.ts";
import { isStoreEnded, type Store, type WriteLimit } from "../../store/store.ts";
import { isBehind } from "../consensus/applier.ts";
import { type DiskWatch, describeSpace, diskStateOf, reserveBytes } from "../disk-state.ts";
import { INDIVISIBLE_DRY_RUN_MS } from "../member/dry-run-rules.ts";
import type { Leadership } from "../member/leadership.ts";
import type { Proposer } from "../member/proposer.ts";
import type { Replica } from "../member/replica.ts";
import { isStuck, type ReplicaStatus } from "../member/replica-status.ts";
import { mayAddData, type Proposal } from "../proposal.ts";
import { notLeader } from "../sql-errors.ts";
import type { MemberReport } from "./member-reports.ts";

/** The interval between checks of the disk and the database, and between searches for a successor. */
const TICK_MS = 1_000;
const HAND_OVER_MS = 2_000;
/** After a failed leadership transfer, a leader with a wrong clock keeps serving for this long before it tries again. */
const KEPT_MS = 60_000;

interface DiskPressureOptions extends SpaceGuardOptions {
  readonly replica: Pick<Replica, "pauseStoring" | "resumeStoring"> & {
    readonly leadership: Pick<Leadership, "isLeader" | "leader" | "handOver">;
    readonly proposer: Pick<Proposer, "refuseWrites" | "limitWrites">;
    status(): Pick<ReplicaStatus, "voters" | "peers">;
  };
  readonly memberId: MemberId;
  /** The other members' latest reports. See `MemberReports`. */
  readonly reports: () => ReadonlyMap<MemberId, MemberReport>;
  /** Returns true if `member`, which may be this member, would write wrong timestamps as the leader. */
  readonly isClockWrong: (member: MemberId) => boolean;
  /** Returns true for essential writes, which are accepted unless the disk is critical. They are small and may lead to freeing space. */
  readonly isNeeded: (proposal: Proposal) => boolean;
  readonly clock: Clock;
}

/** Reacts to low disk space on this member (see `DiskState`). Also transfers leadership if this member's clock is wrong. */
export class DiskPressure {
  readonly #options: DiskPressureOptions;
  readonly #space: SpaceGuard;
  /** The voters with enough space are not a majority. More writes would fill the other voters' disks until even a DELETE fails. */
  #areVotersShort = false;
  #isHandingOver = false;
  #isHeld = false;
  /** Cached, because every write checks it. */
  #isClockWrong = false;
  #keptUntilMs = Number.NEGATIVE_INFINITY;

  constructor(options: DiskPressureOptions) {
    const { replica, disk, scope } = options;
    this.#options = options;
    this.#space = new SpaceGuard(options);
    replica.proposer.refuseWrites((proposal) => this.#refusal(proposal));
    replica.proposer.limitWrites(() => this.#space.limit(this.#space.isShort || this.#areVotersShort));
    scope.defer(disk.onChange(() => this.#act()));
    scope.every(TICK_MS, () => this.#act(), 0);
  }

  #act(): void {
    const { replica, disk } = this.#options;
    const mustHold = disk.state === "critical";
    if (mustHold !== this.#isHeld) {
      this.#isHeld = mustHold;
      if (mustHold) replica.pauseStoring();
      else replica.resumeStoring();
    }
    this.#space.maybeVacuum();
    this.#checkVoters();
    this.#checkClock();
    if (disk.state !== "ok" || this.#isClockWrong) this.#maybeHandOver();
  }

  #checkVoters(): void {
    const { replica, reports } = this.#options;
    const short = [...reports().values()].filter(({ disk }) => disk !== "ok");
    const voters = short.length === 0 ? [] : replica.status().voters;
    const shortVoters = short.filter(({ member }) => voters.includes(member)).length;
    this.#areVotersShort = shortVoters > 0 && 2 * shortVoters >= voters.length;
  }

  #checkClock(): void {
    const { replica, memberId, isClockWrong, clock } = this.#options;
    const { leader } = replica.leadership;
    if (leader !== null && leader !== memberId) this.#keptUntilMs = Number.NEGATIVE_INFINITY;
    this.#isClockWrong = clock.nowMs() >= this.#keptUntilMs && isClockWrong(memberId);
  }

  #maybeHandOver(): void {
    const { replica, clock, onFailed } = this.#options;
    if (!replica.leadership.isLeader || this.#isHandingOver) return;
    const successor = this.#successor();
    if (successor === null) return;
    // mark: disk: a leader that is short of space, or whose clock is wrong, hands over
    this.#isHandingOver = true;
    replica.leadership
      .handOver(HAND_OVER_MS, successor)
      .catch((error: unknown) => onFailed(error))
      .finally(() => {
        this.#isHandingOver = false;
        // If no successor has taken over by now, none may ever do so. Wrong timestamps are better than no writes.
        this.#keptUntilMs = clock.nowMs() + KEPT_MS;
        this.#checkClock();
      });
  }

  /** Picks a voter with a wrong clock only if this disk is low and no other voter has space. */
  #successor(): MemberId | null {
    const { replica, disk, reports, isClockWrong } = this.#options;
    const status = replica.status();
    const isAble = (report: MemberReport): boolean => report.disk === "ok" && !report.isStuck;
    const best = successorAmong(
      status,
      reports(),
      (report) => isAble(report) && !isClockWrong(report.member),
    );
    return best ?? (disk.state === "ok" ? null : successorAmong(status, reports(), isAble));
  }

  /** Returns the error with which this member, as the leader, rejects a client's write. Null if it accepts the write. */
  #refusal(proposal: Proposal): TrivetError | null {
    const { disk, isNeeded } = this.#options;
    const { isShort } = this.#space;
    // The successor will accept the write shortly.
    if ((isShort || this.#isClockWrong) && this.#successor() !== null) return notLeader();
    if (!isShort && !this.#areVotersShort) return null;
    if (disk.state !== "critical" && (isNeeded(proposal) || this.#space.mayFreeSpace(proposal))) return null;
    // mark: disk: a write is refused for lack of space
    return diskFull(disk, isShort);
  }
}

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

function diskFull({ state, watermarkBytes }: DiskWatch, isOwn: boolean): TrivetError {
  const who = isOwn ? "the leader has" : "most voters have";
  const how =
    state === "critical" ? "Remove unneeded files" : "Remove unneeded files or use DELETE or DROP TABLE";
  return new TrivetError(
    "disk-full",
    `Disk full: ${who} less than ${describeSpace(watermarkBytes)} free (disk-watermark). Nothing was changed. ${how} to unblock writes.`,
  );
}

/** A member without a replica cannot serve requests, and would only pass leadership on. */
export function hasReplica({ digests }: MemberReport): boolean {
  return digests.length > 0;
}

/**
 * Picks a successor for a leader that cannot do its job. Candidates are responsive voters that have a replica and satisfy `isFit`. Returns
 * the candidate with the longest log, or null.
 */
function successorAmong(
  { voters, peers }: Pick<ReplicaStatus, "voters" | "peers">,
  reports: ReadonlyMap<MemberId, MemberReport>,
  isFit: (report: MemberReport) => boolean,
): MemberId | null {
  const fit = (peers ?? []).filter(({ member, isActive }) => {
    const report = reports.get(member);
    return isActive && voters.includes(member) && report !== undefined && hasReplica(report) && isFit(report);
  });
  const [best] = fit.sort((a, b) => b.match - a.match);
  return best?.member ?? null;
}

/** Writes are rejected after a stall this long. A legitimately slow entry, such as an index on a large table, finishes sooner. */
const REFUSED_MS = 1.25 * INDIVISIBLE_DRY_RUN_MS;

interface StoreWatchdogOptions {
  readonly replica: Pick<Replica, "applyingTo"> & {
    readonly leadership: Pick<Leadership, "isLeader" | "yieldTo">;
    readonly proposer: Pick<Proposer, "refuseAll">;
    status(): Pick<ReplicaStatus, "voters" | "peers" | "stalledMs" | "lagMs" | "appliedIndex">;
  };
  /** The other members' latest reports. See `MemberReports`. */
  readonly reports: () => ReadonlyMap<MemberId, MemberReport>;
  readonly scope: Scope;
  readonly logger: Logger;
}

/**
 * Transfers leadership if the leader's database is stuck or far behind. Such a leader sends heartbeats but completes no writes.
 *
 * A slow entry is slow on every member, so a new leader would not help. The successor must therefore have caught up and have reported a
 * result for the batch that this member is applying. A statement that hangs or is slow everywhere causes no transfer.
 */
export class StoreWatchdog {
  readonly #options: StoreWatchdogOptions;
  /** The database must be stuck on two consecutive ticks, because the result of a long query may have arrived but not been read yet. */
  #wasStuck = false;
  #isStuck = false;
  #isBehind = false;

  constructor(options: StoreWatchdogOptions) {
    this.#options = options;
    options.replica.proposer.refuseAll(() => this.#refusal());
    options.scope.every(TICK_MS, () => this.#tick());
  }

  #tick(): void {
    const { replica } = this.#options;
    const status = replica.status();
    this.#isBehind = isBehind(status);
    const isStuckNow = isStuck(status);
    this.#setStuck(isStuckNow && this.#wasStuck);
    this.#wasStuck = isStuckNow;
    if (!(this.#isStuck || this.#isBehind) || !replica.leadership.isLeader) return;
    const successor = this.#successor();
    if (successor === null) return;
    // mark: replica: a leader whose database is stuck, or behind, hands over
    replica.leadership.yieldTo(successor);
  }

  #setStuck(isStuckNow: boolean): void {
    if (isStuckNow === this.#isStuck) return;
    this.#isStuck = isStuckNow;
    const { replica, logger } = this.#options;
    const { appliedIndex, stalledMs } = replica.status();
    if (isStuckNow) logger.log("warn", "This node's database is slow or stuck.", { appliedIndex, stalledMs });
    else logger.log("info", "This node's database is responding again.", { appliedIndex });
  }

  /** Returns a healthy voter with a trusted replica that has already applied this member's current batch. */
  #successor(): MemberId | null {
    const { replica, reports } = this.#options;
    const { applyingTo } = replica;
    const isPast = ({ digests }: MemberReport): boolean => (digests.at(-1)?.index ?? -1) >= applyingTo;
    return successorAmong(
      replica.status(),
      reports(),
      (report) => report.disk === "ok" && !report.isStuck && !report.isBehind && isPast(report),
    );
  }

  /** Returns the error with which this member, as the leader, rejects every command. Null if it accepts commands. */
  #refusal(): TrivetError | null {
    if (!this.#isStuck && !this.#isBehind) return null;
    // The successor will accept the command shortly.
    if (this.#successor() !== null) return notLeader();
    const { stalledMs } = this.#options.replica.status();
    return stalledMs > REFUSED_MS ? storeStuck(stalledMs) : null;
  }
}

function storeStuck(stalledMs: number): TrivetError {
  return new TrivetError(
    "store-stuck",
    `The leader's database has been stuck for ${Math.round(stalledMs / 1_000)} s, and no other voter is ready to take over. Nothing was changed. Check \`trivet status\` and the disks.`,
  );
}
