import type { Context } from "../../../platform/async/context.ts";
import { isTrivetError, TrivetError } from "../../../platform/trivet-error.ts";
import { membersOf } from "../../raft/quorum.ts";
import type { MemberId } from "../../raft/types.ts";
import type { Store } from "../../store/store.ts";
import { isBehind } from "../consensus/applier.ts";
import { INDIVISIBLE_DRY_RUN_MS } from "../member/dry-run-rules.ts";
import type { Leadership } from "../member/leadership.ts";
import type { Proposer } from "../member/proposer.ts";
import type { Replica } from "../member/replica.ts";
import { isStuck, type ReplicaStatus } from "../member/replica-status.ts";
import { nodeIdOf } from "../member-id.ts";
import { notLeader } from "../sql-errors.ts";
import { type MemberReport, successorAmong } from "./member-reports.ts";

const TICK_MS = 1_000;
/** A leader with a corrupt replica waits this long (several report intervals) for a report of an intact replica. See `#checkDamage`. */
const ACCEPT_DAMAGE_MS = 10_000;
/** The leader rejects writes once its database has stalled this long. Even a slow entry, such as indexing a large table, ends sooner. */
const REFUSED_MS = 1.25 * INDIVISIBLE_DRY_RUN_MS;

interface StoreWatchdogOptions extends Context {
  readonly replica: Pick<Replica, "applyingTo" | "status"> & {
    readonly leadership: Pick<Leadership, "isLeader" | "yieldTo">;
    readonly proposer: Pick<Proposer, "refuseAll">;
  };
  /** The other members' latest reports. See `MemberReports`. */
  readonly reports: () => ReadonlyMap<MemberId, MemberReport>;
  readonly store: Pick<Store, "acceptDamage">;
}

/**
 * Reacts when the leader's own database is stuck, far behind or corrupt.
 *
 * A leader whose database is stuck or far behind sends heartbeats but completes no writes, so it transfers leadership.
 * A transfer would not help if the cause is a statement that is slow on every member. So the leader hands over only to a member that has
 * caught up and has already applied the batch that the leader is still working on.
 */
export class StoreWatchdog {
  readonly #options: StoreWatchdogOptions;
  /** True if the database seemed stuck on the previous tick. Two ticks are required, because a long query may have only just finished. */
  #wasStuck = false;
  #isStuck = false;
  #isBehind = false;
  /** The time since which the leader's replica has been corrupt while no other member has an intact replica. Otherwise null. */
  #bestSinceMs: number | null = null;

  constructor(options: StoreWatchdogOptions) {
    this.#options = options;
    options.replica.proposer.refuseAll(() => this.#refusal());
    options.scope.every(TICK_MS, () => this.#tick());
  }

  #tick(): void {
    const status = this.#options.replica.status();
    this.#checkProgress(status);
    this.#checkDamage(status);
  }

  #checkProgress(status: ReplicaStatus): void {
    const { replica } = this.#options;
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
    // This leader is about to hand over, so have the client retry with the new leader.
    if (this.#successor() !== null) return notLeader();
    const { stalledMs } = this.#options.replica.status();
    return stalledMs > REFUSED_MS ? storeStuck(stalledMs) : null;
  }

  /**
   * Accepts the leader's corrupt replica as a last resort. Normally a corrupt replica is never sent as a snapshot, because a better one may
   * exist. If all members are reachable and none has an intact replica, the leader's data is declared correct. It can then be replicated,
   * so that losing the leader does not lose the remaining data too.
   */
  #checkDamage(status: ReplicaStatus): void {
    const { reports, store, scope, clock, logger } = this.#options;
    const isCorrupt =
      status.role === "leader" && status.replicaFault === null && status.replicaDamage !== null;
    const isBest = isCorrupt && noOtherIsIntact(status, reports());
    this.#bestSinceMs = isBest ? (this.#bestSinceMs ?? clock.nowMs()) : null;
    if (this.#bestSinceMs === null || clock.nowMs() - this.#bestSinceMs < ACCEPT_DAMAGE_MS) return;
    this.#bestSinceMs = null;
    // mark: replica: a corrupt replica is accepted, because no member has a better one
    const message = "No member has an intact replica. Continuing with this leader's corrupt replica.";
    logger.log("error", message, { damage: status.replicaDamage });
    const accepted = store.acceptDamage().catch((error: unknown) => {
      // A stopped store reports its own failure.
      if (!isTrivetError(error)) throw error;
    });
    scope.spawn(accepted);
  }
}

/** True if there are other members, and all of them are reachable and have no intact replica. */
function noOtherIsIntact(status: ReplicaStatus, reports: ReadonlyMap<MemberId, MemberReport>): boolean {
  const others = [...membersOf(status)].filter((member) => nodeIdOf(member) !== nodeIdOf(status.memberId));
  const lacksReplica = (member: MemberId): boolean => {
    const peer = status.peers?.find((each) => each.member === member);
    const report = reports.get(member);
    if (peer === undefined || !peer.isActive || report === undefined) return false;
    // A replica that the log can no longer bring up to date is useless too.
    return !report.isIntact || peer.state === "snapshot";
  };
  // Compare node IDs, not member IDs. A rejoined node is listed under both its old and its new member ID until it has a replica, but it
  // reports only under the new one.
  const lacking = others.filter(lacksReplica).map(nodeIdOf);
  return others.length > 0 && others.every((member) => lacking.includes(nodeIdOf(member)));
}

function storeStuck(stalledMs: number): TrivetError {
  return new TrivetError(
    "store-stuck",
    `The leader's database has been stuck for ${Math.round(stalledMs / 1_000)} s, and no other voter is ready to take over. Nothing was changed. Check \`trivet status\` and the disks.`,
  );
}
