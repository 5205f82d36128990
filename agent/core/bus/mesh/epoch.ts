import type { Context } from "../../../platform/async/context.ts";
import type { Timeout } from "../../../platform/async/scope.ts";
import { type CurrentEpoch, epochAfter, isNewerEpoch, type PresenceMessage } from "../presence.ts";

/** Another agent that has a copy of this node's identity key. */
export interface DuplicateIdentity {
  readonly name: string;
  /** The URL of its broker or API; null if it has announced neither. */
  readonly address: string | null;
}

interface EpochOptions extends Context {
  readonly epoch: number;
  /** Persists a new epoch, so that the agent does not use an older one after a restart. */
  readonly keepEpoch: (epoch: number) => Promise<void>;
  readonly limits: { readonly retakeMs: number; readonly retakeAfterEndMs: number };
  /** True while this node is an active member of a cluster. */
  readonly isMember: () => boolean;
  /** Called after `current` has changed, which makes messages from the previous epoch stale. */
  readonly onTaken: () => void;
}

/** Another process with this node's identity counts as stopped after this many `retakeMs` intervals without a new epoch from it. */
const TRIES_MISSED = 2.5;

/**
 * Holds this node's epoch. Peers accept only a node's newest epoch. So if another process announces a newer epoch with the same identity,
 * this process is overtaken: peers ignore it. It recovers by taking an even newer epoch:
 * - It does so at once the first time, and then at most once per `retakeMs`. If both processes keep running, their timers therefore fire
 *   almost together, and the process that goes second is overtaken only briefly each time.
 * - If the other process has stopped, the minimum interval is only `retakeAfterEndMs`.
 * - If the other process is a running cluster member and this one is not a member, this one always waits `retakeMs` first.
 *
 * While this process is overtaken, it publishes no presence, because that would only overwrite the presence of the other process.
 */
export class Epoch implements CurrentEpoch {
  readonly #options: EpochOptions;
  readonly #nextTake: Timeout;
  #current: number;
  /** The newest epoch that any process has used with this identity. */
  #newest: number;
  #takenMs = Number.NEGATIVE_INFINITY;
  #isTaking = false;
  #duplicate: (DuplicateIdentity & { readonly epoch: number; readonly heardMs: number }) | null = null;

  constructor(options: EpochOptions) {
    this.#options = options;
    this.#nextTake = options.scope.timeout();
    this.#current = options.epoch;
    this.#newest = options.epoch;
  }

  get current(): number {
    return this.#current;
  }

  /** True while another process with this node's identity has a newer epoch, so that peers ignore this process. */
  get isOvertaken(): boolean {
    return isNewerEpoch(this.#newest, this.#current);
  }

  /** The other agent that is using this node's identity. Null if none has been heard recently, or if it has stopped. */
  get duplicate(): DuplicateIdentity | null {
    const { clock, limits } = this.#options;
    if (this.#duplicate === null) return null;
    const { heardMs, name, address } = this.#duplicate;
    return clock.nowMs() - heardMs > TRIES_MISSED * limits.retakeMs ? null : { name, address };
  }

  /** Handles a presence message that carries this node's own ID. `isLive` is false for a retained message, which may be old. */
  hear(message: PresenceMessage, isLive: boolean): void {
    const { epoch, up, body } = message;
    const isFromOther = isNewerEpoch(epoch, this.#current);
    // Forget the duplicate agent once it is down. Also match newer epochs, because its last will may carry one that it never announced.
    if (!up && (isFromOther || epoch === this.#duplicate?.epoch)) this.#duplicate = null;
    if (this.#options.scope.isClosed || !isFromOther || isNewerEpoch(this.#newest, epoch)) return;
    this.#newest = epoch;
    const { clock, limits, isMember } = this.#options;
    const nowMs = clock.nowMs();
    // Only a live message proves that the other agent is running, because a retained message may outlast its sender.
    const isDuplicate = up && isLive;
    if (isDuplicate) this.#noteDuplicate(message);
    if (!up) this.#takeAt(this.#takenMs + limits.retakeAfterEndMs);
    else if (isDuplicate && body?.clusterId != null && !isMember()) this.#takeAt(nowMs + limits.retakeMs);
    else this.#takeAt(this.#takenMs + limits.retakeMs);
  }

  #noteDuplicate({ epoch, body }: PresenceMessage): void {
    const { clock, logger } = this.#options;
    const duplicate = { name: body?.name ?? "", address: body?.broker ?? body?.api ?? null };
    if (this.duplicate === null)
      logger.log(
        "error",
        "Duplicate identity: another agent is using this node's identity key. Stop one of the two.",
        duplicate,
      );
    this.#duplicate = { ...duplicate, epoch, heardMs: clock.nowMs() };
  }

  /** Schedules taking a new epoch at `dueMs`, unless it is already scheduled earlier. */
  #takeAt(dueMs: number): void {
    this.#nextTake.setIfSooner(Math.max(0, dueMs - this.#options.clock.nowMs()), () => {
      if (this.isOvertaken && !this.#isTaking) void this.#take();
    });
  }

  async #take(): Promise<void> {
    const { keepEpoch, clock, random, logger, limits, onTaken } = this.#options;
    const next = epochAfter(this.#newest, random);
    this.#isTaking = true;
    this.#takenMs = clock.nowMs();
    try {
      await keepEpoch(next);
      if (this.#options.scope.isClosed) return;
      this.#current = next;
      if (!this.isOvertaken) this.#newest = next;
      logger.log("info", "Started a new epoch because another process has used this node's identity.");
      onTaken();
    } catch (error) {
      const message = "Cannot save a new bus epoch. Until a retry succeeds, other nodes ignore this node.";
      logger.log("warn", message, { error });
    } finally {
      this.#isTaking = false;
      if (this.isOvertaken) this.#takeAt(this.#takenMs + limits.retakeMs);
    }
  }
}
