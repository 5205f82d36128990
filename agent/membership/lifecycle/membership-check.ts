import type { Scope } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import type { Logger } from "../../platform/logger.ts";
import { type Asker, leadersOf } from "../ask-leaders.ts";
import { askToJoin, type Joining } from "../controller/join.ts";

const CHECK_MS = 1_000;
/** Longer than any election. If a reachable leader is silent for this long, it is not replicating to this member. */
const UNLED_MS = 3_000;
/** The interval at which a spare confirms that it still belongs to the cluster. */
const ASSURANCE_MS = 30_000;

interface MembershipCheckOptions extends Omit<Asker, "signal"> {
  readonly memberId: string;
  readonly scope: Scope;
  readonly clock: Clock;
  readonly logger: Logger;
  /** True while this incarnation is waiting to replace an earlier one. */
  readonly isReturning: () => boolean;
  /** True while the node is leaving, when it must not send join requests. */
  readonly isLeaving: () => boolean;
  /** True if a leader is replicating to this member. */
  readonly isLed: () => boolean;
  /** Called when the node has joined and there is no earlier incarnation to replace. */
  readonly onJoined: () => Promise<void>;
  /** Called once if this incarnation was removed from the cluster permanently. */
  readonly onRetired: () => void;
}

/**
 * Sends join requests when the cluster may not know this member. A new incarnation must ask to replace the old one. A member that was
 * removed while offline can only find out by asking, because the leader no longer contacts it.
 */
export class MembershipCheck {
  readonly #options: MembershipCheckOptions;
  /** Closes early if the member is retired. */
  readonly #scope: Scope;
  /** The time at which this member lost contact with a leader; null while it has one. */
  #unledSinceMs: number | null = null;
  #assuredMs = Number.NEGATIVE_INFINITY;
  #isTaken = false;

  constructor(options: MembershipCheckOptions) {
    this.#options = options;
    this.#scope = options.scope.child();
    this.#scope.every(CHECK_MS, () => this.#maybeAsk(), 0);
  }

  /** The time since this member lost contact with a leader. */
  get unledMs(): number {
    return this.#unledSinceMs === null ? 0 : this.#options.clock.nowMs() - this.#unledSinceMs;
  }

  async #maybeAsk(): Promise<void> {
    const { bus, clusterId, memberId, clock, logger, isLeaving } = this.#options;
    if (!this.#isInDoubt() || isLeaving() || leadersOf(bus.peers(), clusterId).length === 0) return;
    const answer = await askToJoin({ ...this.#options, signal: this.#scope.signal }, memberId);
    if (this.#scope.isClosed) return;
    if (answer.kind === "refused") logger.log("debug", "Not a member yet.", { reason: answer.reason });
    else this.#assuredMs = clock.nowMs();
    await this.#take(answer);
  }

  async #take({ kind }: Joining): Promise<void> {
    const { memberId: member, logger, onJoined, onRetired } = this.#options;
    switch (kind) {
      case "refused":
        return;
      case "returned":
        if (!this.#isTaken) logger.log("info", "Rejoined the cluster as a new member.", { member });
        this.#isTaken = true;
        return;
      case "joined":
        return onJoined();
      case "retired":
        // mark: membership: a member hears that it was put out
        void this.#scope.close();
        onRetired();
    }
  }

  #isInDoubt(): boolean {
    const { clock, isReturning, isLed } = this.#options;
    const nowMs = clock.nowMs();
    if (isLed()) {
      this.#unledSinceMs = null;
      this.#assuredMs = Number.NEGATIVE_INFINITY;
      return false;
    }
    this.#unledSinceMs ??= nowMs;
    // A confirmation stays valid for a while, but a rejoining member must keep asking until the leader accepts it.
    if (isReturning() && !this.#isTaken) return true;
    return nowMs - this.#unledSinceMs >= UNLED_MS && nowMs - this.#assuredMs >= ASSURANCE_MS;
  }
}
