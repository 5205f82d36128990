import type { Scope } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import type { Logger } from "../../platform/logger.ts";
import { type Asker, leadersOf } from "../ask-leaders.ts";
import { askToJoin, type Joining } from "../controller/join.ts";

const CHECK_MS = 1_000;
/** Longer than any election takes where a leader is in sight: then the leader has nothing to say to this member. */
const UNLED_MS = 3_000;
/** Between two questions of a node that belongs to the cluster and has no part in its data. */
const ASSURANCE_MS = 30_000;

interface MembershipCheckOptions extends Omit<Asker, "signal"> {
  readonly memberId: string;
  readonly scope: Scope;
  readonly clock: Clock;
  readonly logger: Logger;
  /** This incarnation is to take the place of an earlier one, and does not have it yet. */
  readonly isReturning: () => boolean;
  /** It is about to leave: who leaves does not ask to belong. */
  readonly isLeaving: () => boolean;
  /** A leader talks to this member. */
  readonly isLed: () => boolean;
  /** The cluster has no earlier incarnation of this node: there is no place to be taken. */
  readonly onJoined: () => Promise<void>;
  /** This incarnation has left the cluster for good. Told once. */
  readonly onRetired: () => void;
}

/**
 * Sees to it that the cluster knows this member: one that comes back in place of another has to say so, and one that was put out while it
 * was away hears of it from nobody, because nobody talks to it any more.
 */
export class MembershipCheck {
  readonly #options: MembershipCheckOptions;
  /** Closes early if the member is retired. */
  readonly #scope: Scope;
  /** Since when no leader has talked to this member; null while one does. */
  #unledSinceMs: number | null = null;
  #assuredMs = Number.NEGATIVE_INFINITY;
  #isTaken = false;

  constructor(options: MembershipCheckOptions) {
    this.#options = options;
    this.#scope = options.scope.child();
    this.#scope.every(CHECK_MS, () => this.#maybeAsk(), 0);
  }

  /** For how long no leader has talked to this member. */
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
    // What it has been told holds for a while, but the way back into its place has to be asked for until it is free.
    if (isReturning() && !this.#isTaken) return true;
    return nowMs - this.#unledSinceMs >= UNLED_MS && nowMs - this.#assuredMs >= ASSURANCE_MS;
  }
}
