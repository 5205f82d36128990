import type { Scope, Timeout } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import type { Logger } from "../../platform/logger.ts";
import type { Random } from "../../platform/random.ts";
import { isNewerSession, type PresenceMessage, type Session, sessionAfter } from "../presence.ts";

/** Another agent that speaks as this node: it has a copy of its key. */
export interface Rival {
  readonly name: string;
  /** URL of its broker or API; null if it has told none. */
  readonly address: string | null;
}

interface OwnSessionOptions {
  /** To begin with. */
  readonly session: number;
  /** Resolves when a newer one is durable: the next start must not fall behind it. */
  readonly keepSession: (session: number) => Promise<void>;
  readonly limits: { readonly retakeMs: number; readonly retakeAfterEndMs: number };
  readonly scope: Scope;
  readonly clock: Clock;
  readonly random: Random;
  readonly logger: Logger;
  /** True while the node has its part in a cluster. */
  readonly isMember: () => boolean;
  /** `current` is another one: what was said with the one before is old. */
  readonly onTaken: () => void;
}

/** After so many tries of a rival to come back that it did not make, it is gone. */
const TRIES_MISSED = 2.5;

/**
 * The session that this node speaks with. The others hear only the newest of a node, so a newer one that somebody has spoken with as
 * this node cuts it off, until it takes one above that:
 *
 * - at once, where the other has ended, or may be a process of long ago that a hub remembers;
 * - where the other lives, at once the first time, then at a slow pace. Two that live so disturb each other for a moment now and then;
 *   who has the session between takes it back at once. Who has no part in a cluster leaves it to who belongs to one.
 *
 * While it is overtaken, a node announces nothing: it would only replace what the other says on the hubs.
 */
export class OwnSession implements Session {
  readonly #options: OwnSessionOptions;
  readonly #nextTake: Timeout;
  #current: number;
  /** That anybody has spoken with as this node. */
  #newest: number;
  #takenMs = Number.NEGATIVE_INFINITY;
  #isTaking = false;
  #rival: (Rival & { readonly session: number; readonly heardMs: number }) | null = null;

  constructor(options: OwnSessionOptions) {
    this.#options = options;
    this.#nextTake = options.scope.timeout();
    this.#current = options.session;
    this.#newest = options.session;
  }

  get current(): number {
    return this.#current;
  }

  /** The others hear somebody else as this node. */
  get isOvertaken(): boolean {
    return isNewerSession(this.#newest, this.#current);
  }

  /** Null if nobody else has spoken as this node lately, or it has ended since. */
  get rival(): Rival | null {
    const { clock, limits } = this.#options;
    if (this.#rival === null) return null;
    const { heardMs, name, address } = this.#rival;
    return clock.nowMs() - heardMs > TRIES_MISSED * limits.retakeMs ? null : { name, address };
  }

  /** Takes what a hub says of this node. `isLive`: it is being said now; else the hub remembers it. */
  hear(message: PresenceMessage, isLive: boolean): void {
    const { session, up, body } = message;
    const isOfAnother = isNewerSession(session, this.#current);
    // Its last session may be one that it never came to speak with.
    if (!up && (isOfAnother || session === this.#rival?.session)) this.#rival = null;
    if (this.#options.scope.isClosed || !isOfAnother || isNewerSession(this.#newest, session)) return;
    this.#newest = session;
    const { clock, limits, isMember } = this.#options;
    const nowMs = clock.nowMs();
    // Only who lives can say it now.
    const isRival = up && isLive;
    if (isRival) this.#meet(message);
    if (!up) this.#takeAt(this.#takenMs + limits.retakeAfterEndMs);
    else if (isRival && body?.clusterId != null && !isMember()) this.#takeAt(nowMs + limits.retakeMs);
    else this.#takeAt(this.#takenMs + limits.retakeMs);
  }

  #meet({ session, body }: PresenceMessage): void {
    const { clock, logger } = this.#options;
    const rival = { name: body?.name ?? "", address: body?.broker ?? body?.api ?? null };
    if (this.rival === null)
      logger.log(
        "error",
        "Duplicate identity: another agent is using this node's identity key. Stop one of the two.",
        rival,
      );
    this.#rival = { ...rival, session, heardMs: clock.nowMs() };
  }

  /** An earlier plan stays in force. */
  #takeAt(dueMs: number): void {
    this.#nextTake.setIfSooner(Math.max(0, dueMs - this.#options.clock.nowMs()), () => {
      if (this.isOvertaken && !this.#isTaking) void this.#take();
    });
  }

  async #take(): Promise<void> {
    const { keepSession, clock, random, logger, limits, onTaken } = this.#options;
    const next = sessionAfter(this.#newest, random);
    this.#isTaking = true;
    this.#takenMs = clock.nowMs();
    try {
      await keepSession(next);
      if (this.#options.scope.isClosed) return;
      this.#current = next;
      if (!this.isOvertaken) this.#newest = next;
      logger.log("info", "Started a new session because another process has used this node's identity.");
      onTaken();
    } catch (error) {
      logger.log(
        "warn",
        "Cannot save a new bus session. Until a retry succeeds, other nodes ignore this node.",
        {
          error,
        },
      );
    } finally {
      this.#isTaking = false;
      if (this.isOvertaken) this.#takeAt(this.#takenMs + limits.retakeMs);
    }
  }
}
