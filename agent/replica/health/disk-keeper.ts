import type { Scope } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import type { Logger } from "../../platform/logger.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { MemberId } from "../../raft/types.ts";
import type { CommandDraft } from "../command-draft.ts";
import { isBehind } from "../consensus/apply-lag.ts";
import { describeRoom } from "../disk-state.ts";
import { INDIVISIBLE_DRY_RUN_MS } from "../member/dry-run-rules.ts";
import type { Leadership } from "../member/leadership.ts";
import type { Proposer } from "../member/proposer.ts";
import type { Replica } from "../member/replica.ts";
import { isStuck, type ReplicaStatus } from "../member/replica-status.ts";
import type { DiskWatch } from "../snapshot/disk-watch.ts";
import { notLeader } from "../sql-errors.ts";
import type { MemberReport } from "./report-wire.ts";
import { SpaceGuard, type SpaceGuardOptions } from "./space-guard.ts";

/** How often a leader that is short of space looks for another one. */
const TICK_MS = 1_000;
const HAND_OVER_MS = 2_000;
/** Where nobody takes over from a leader whose clock is wrong, it serves for so long before it asks again. */
const KEPT_MS = 60_000;

interface DiskKeeperOptions extends SpaceGuardOptions {
  readonly replica: Pick<Replica, "pauseStoring" | "resumeStoring"> & {
    readonly leadership: Pick<Leadership, "isLeader" | "leader" | "handOver">;
    readonly proposer: Pick<Proposer, "refuseWrites" | "limitWrites">;
    status(): Pick<ReplicaStatus, "voters" | "peers">;
  };
  readonly memberId: MemberId;
  /** What the others told of their disks; see `MemberReports`. */
  readonly reports: () => ReadonlyMap<MemberId, MemberReport>;
  /** Of this member, or another one: what it would write while it leads has a wrong time. */
  readonly isClockWrong: (member: MemberId) => boolean;
  /** True for writes that are taken below the watermark, too, as long as anything can be stored: small, and perhaps what makes room. */
  readonly isNeeded: (draft: CommandDraft) => boolean;
  readonly clock: Clock;
}

/** Acts on what the disk of this member has left; see `DiskState`. A leader whose clock is wrong gives leadership away, too. */
export class DiskKeeper {
  readonly #options: DiskKeeperOptions;
  readonly #space: SpaceGuard;
  /** So many voters are short of space that the others are no majority: they would fill up, and could then store no DELETE. */
  #areVotersShort = false;
  #isHandingOver = false;
  #isHeld = false;
  /** As last looked at: each write asks. */
  #isClockWrong = false;
  #keptUntilMs = Number.NEGATIVE_INFINITY;

  constructor(options: DiskKeeperOptions) {
    const { replica, disk, scope } = options;
    this.#options = options;
    this.#space = new SpaceGuard(options);
    replica.proposer.refuseWrites((draft) => this.#refusal(draft));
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
    this.#lookAtVoters();
    this.#lookAtClock();
    if (disk.state !== "ok" || this.#isClockWrong) this.#maybeHandOver();
  }

  #lookAtVoters(): void {
    const { replica, reports } = this.#options;
    const short = [...reports().values()].filter(({ disk }) => disk !== "ok");
    const voters = short.length === 0 ? [] : replica.status().voters;
    const shortVoters = short.filter(({ member }) => voters.includes(member)).length;
    this.#areVotersShort = shortVoters > 0 && 2 * shortVoters >= voters.length;
  }

  #lookAtClock(): void {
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
        // Whoever has not taken over by now may never do so, and a wrong time is better than no writes.
        this.#keptUntilMs = clock.nowMs() + KEPT_MS;
        this.#lookAtClock();
      });
  }

  /** One with a wrong clock, too, where nobody else has room. */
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

  /** Why this member takes no client's write, if it leads. */
  #refusal(draft: CommandDraft): TrivetError | null {
    const { disk, isNeeded } = this.#options;
    const { isShort } = this.#space;
    // Somebody else takes it in a moment.
    if ((isShort || this.#isClockWrong) && this.#successor() !== null) return notLeader();
    if (!isShort && !this.#areVotersShort) return null;
    if (disk.state !== "critical" && (isNeeded(draft) || this.#space.mayFreeSpace(draft))) return null;
    // mark: disk: a write is refused for lack of space
    return diskFull(disk, isShort);
  }
}

function diskFull({ state, watermarkBytes }: DiskWatch, isOwn: boolean): TrivetError {
  const who = isOwn ? "the leader has" : "most voters have";
  const how =
    state === "critical" ? "Remove unneeded files" : "Remove unneeded files or use DELETE or DROP TABLE";
  return new TrivetError(
    "disk-full",
    `Disk full: ${who} less than ${describeRoom(watermarkBytes)} free (disk-watermark). Nothing was changed. ${how} to unblock writes.`,
  );
}

/** A member that has none can serve nobody, and would hand leadership on. */
export function hasCopy({ digests }: MemberReport): boolean {
  return digests.length > 0;
}

/**
 * To whom a leader that cannot do its work hands over: of the voters that answer, have a copy to serve from, and are fit by what they
 * told, the one whose log is furthest. Null if there is none.
 */
function successorAmong(
  { voters, peers }: Pick<ReplicaStatus, "voters" | "peers">,
  reports: ReadonlyMap<MemberId, MemberReport>,
  isFit: (report: MemberReport) => boolean,
): MemberId | null {
  const fit = (peers ?? []).filter(({ member, isActive }) => {
    const report = reports.get(member);
    return isActive && voters.includes(member) && report !== undefined && hasCopy(report) && isFit(report);
  });
  const [best] = fit.sort((a, b) => b.match - a.match);
  return best?.member ?? null;
}

/** Longer than an entry may take that is long by right, such as an index over a large table: then writes wait for it. */
const REFUSED_MS = 1.25 * INDIVISIBLE_DRY_RUN_MS;

interface StoreProgressKeeperOptions {
  readonly replica: Pick<Replica, "applyingTo"> & {
    readonly leadership: Pick<Leadership, "isLeader" | "yieldTo">;
    readonly proposer: Pick<Proposer, "refuseAll">;
    status(): Pick<ReplicaStatus, "voters" | "peers" | "stalledMs" | "lagMs" | "appliedIndex">;
  };
  /** What the others told of themselves; see `MemberReports`. */
  readonly reports: () => ReadonlyMap<MemberId, MemberReport>;
  readonly scope: Scope;
  readonly logger: Logger;
}

/**
 * Sees to it that nobody leads whose database is stuck, or has much to catch up with: it answers no write, although heartbeats go on.
 *
 * An entry that takes long takes long everywhere, and no leader would be better than another. So leadership goes only to a voter that
 * tells of a result behind what this member is at, and has caught up itself: a slow statement moves nothing, and what hangs or takes
 * long everywhere moves nothing either.
 */
export class StoreProgressKeeper {
  readonly #options: StoreProgressKeeperOptions;
  /** At the last look, too: the answer to a long query may be here, and not have been heard yet. */
  #wasStuck = false;
  #isStuck = false;
  #isBehind = false;

  constructor(options: StoreProgressKeeperOptions) {
    this.#options = options;
    options.replica.proposer.refuseAll(() => this.#refusal());
    options.scope.every(TICK_MS, () => this.#tick());
  }

  #tick(): void {
    const { replica } = this.#options;
    const status = replica.status();
    this.#isBehind = isBehind(status);
    const isStuckNow = isStuck(status);
    this.#tell(isStuckNow && this.#wasStuck);
    this.#wasStuck = isStuckNow;
    if (!(this.#isStuck || this.#isBehind) || !replica.leadership.isLeader) return;
    const successor = this.#successor();
    if (successor === null) return;
    // mark: replica: a leader whose database is stuck, or behind, hands over
    replica.leadership.yieldTo(successor);
  }

  #tell(isStuckNow: boolean): void {
    if (isStuckNow === this.#isStuck) return;
    this.#isStuck = isStuckNow;
    const { replica, logger } = this.#options;
    const { appliedIndex, stalledMs } = replica.status();
    if (isStuckNow) logger.log("warn", "This node's database is slow or stuck.", { appliedIndex, stalledMs });
    else logger.log("info", "This node's database is responding again.", { appliedIndex });
  }

  /** One that is past what this member is at, with a copy that it trusts, and goes on. */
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

  /** Why this member takes no command, if it leads. */
  #refusal(): TrivetError | null {
    if (!this.#isStuck && !this.#isBehind) return null;
    // Somebody else takes it in a moment.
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
