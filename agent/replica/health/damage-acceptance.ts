import type { Scope } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import type { Logger } from "../../platform/logger.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import { membersOf } from "../../raft/quorum.ts";
import type { MemberId } from "../../raft/types.ts";
import type { Store } from "../../store/store.ts";
import type { ReplicaStatus } from "../member/replica-status.ts";
import { nodeIdOf } from "../member-id.ts";
import type { MemberReport } from "./report-wire.ts";

const TICK_MS = 1_000;
/** Several reports of each, so that what they say is of now. */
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
      | "copyFault"
      | "copyDamage"
      | "appliedIndex"
    >;
  };
  /** What the others told of themselves; see `MemberReports`. */
  readonly reports: () => ReadonlyMap<MemberId, MemberReport>;
  readonly store: Pick<Store, "acceptDamage">;
  readonly scope: Scope;
  readonly clock: Clock;
  readonly logger: Logger;
}

/**
 * A copy with a damaged page is given to nobody, as long as there may be a better one. Where all members are there, and none has one, the
 * leader's is as good as it gets: it is taken for what was written, so that the others can get it, and its loss does not lose all the rest.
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

  /** True if this member leads with a damaged copy, and all others are there and have no whole one. */
  #isBestThereIs(): boolean {
    const { replica, reports } = this.#options;
    const status = replica.status();
    if (status.role !== "leader" || status.copyFault !== null || status.copyDamage === null) return false;
    const others = [...membersOf(status)].filter((member) => nodeIdOf(member) !== nodeIdOf(status.memberId));
    const lacksCopy = (member: MemberId): boolean => {
      const peer = status.peers?.find((each) => each.member === member);
      const report = reports().get(member);
      if (peer === undefined || !peer.isActive || report === undefined) return false;
      // What the log does not complete any more is of no use to this one, either.
      return !report.isWhole || peer.state === "snapshot";
    };
    // A node that has come back as a new member answers for its former one, which stays until the new one has a copy.
    const lacking = others.filter(lacksCopy).map(nodeIdOf);
    return others.length > 0 && others.every((member) => lacking.includes(nodeIdOf(member)));
  }

  #accept(): void {
    const { replica, store, scope, logger } = this.#options;
    const { copyDamage: damage } = replica.status();
    // mark: replica: a damaged copy is taken for right, as no member has a better one
    logger.log("error", "No member has an intact replica. Continuing with this leader's corrupt replica.", {
      damage,
    });
    const accepted = store.acceptDamage().catch((error: unknown) => {
      // A store that has ended reports that by itself.
      if (!isTrivetError(error)) throw error;
    });
    scope.spawn(accepted);
  }
}
