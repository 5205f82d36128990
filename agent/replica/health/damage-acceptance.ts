import type { Scope } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import type { Logger } from "../../platform/logger.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import { membersOf } from "../../raft/quorum.ts";
import type { MemberId } from "../../raft/types.ts";
import type { Store } from "../../store/store.ts";
import type { ReplicaStatus } from "../member/replica-status.ts";
import { nodeIdOf } from "../member-id.ts";
import type { MemberReport } from "./member-reports.ts";

const TICK_MS = 1_000;
/** Long enough for several reports from each member, so that the reports are current. */
const HELD_MS = 10_000;

interface DamageAcceptanceOptions {
  readonly replica: {
    status(): Pick<
      ReplicaStatus,
      | "memberId"
      | "role"
      | "voters"
      | "outgoing"
      | "learners"
      | "peers"
      | "replicaFault"
      | "replicaDamage"
      | "appliedIndex"
    >;
  };
  /** The other members' latest reports. See `MemberReports`. */
  readonly reports: () => ReadonlyMap<MemberId, MemberReport>;
  readonly store: Pick<Store, "acceptDamage">;
  readonly scope: Scope;
  readonly clock: Clock;
  readonly logger: Logger;
}

/**
 * Accepts a leader's corrupt replica as a last resort. Normally a corrupt replica is never sent as a snapshot, because a better one may
 * exist. If all members are reachable and none has an intact replica, the leader's data is declared correct. It can then be replicated, so
 * that losing the leader does not lose the remaining data too.
 */
export class DamageAcceptance {
  readonly #options: DamageAcceptanceOptions;
  #sinceMs: number | null = null;

  constructor(options: DamageAcceptanceOptions) {
    this.#options = options;
    options.scope.every(TICK_MS, () => this.#tick());
  }

  #tick(): void {
    const { clock } = this.#options;
    if (!this.#isBestThereIs()) {
      this.#sinceMs = null;
      return;
    }
    this.#sinceMs ??= clock.nowMs();
    if (clock.nowMs() - this.#sinceMs < HELD_MS) return;
    this.#sinceMs = null;
    this.#accept();
  }

  /** Returns true if this member leads with a corrupt replica, and all other members are reachable and have no intact replica. */
  #isBestThereIs(): boolean {
    const { replica, reports } = this.#options;
    const status = replica.status();
    if (status.role !== "leader" || status.replicaFault !== null || status.replicaDamage === null)
      return false;
    const others = [...membersOf(status)].filter((member) => nodeIdOf(member) !== nodeIdOf(status.memberId));
    const lacksCopy = (member: MemberId): boolean => {
      const peer = status.peers?.find((each) => each.member === member);
      const report = reports().get(member);
      if (peer === undefined || !peer.isActive || report === undefined) return false;
      // A replica that the log can no longer bring up to date is useless too.
      return !report.isWhole || peer.state === "snapshot";
    };
    // If a node rejoined as a new member, its report also covers its former member, which stays until the new member has a replica.
    const lacking = others.filter(lacksCopy).map(nodeIdOf);
    return others.length > 0 && others.every((member) => lacking.includes(nodeIdOf(member)));
  }

  #accept(): void {
    const { replica, store, scope, logger } = this.#options;
    const { replicaDamage: damage } = replica.status();
    // mark: replica: a damaged copy is taken for right, as no member has a better one
    logger.log("error", "No member has an intact replica. Continuing with this leader's corrupt replica.", {
      damage,
    });
    const accepted = store.acceptDamage().catch((error: unknown) => {
      // A stopped store reports its own failure.
      if (!isTrivetError(error)) throw error;
    });
    scope.spawn(accepted);
  }
}
