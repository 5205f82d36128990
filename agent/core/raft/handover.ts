import type { Core } from "./core.ts";
import type { Peers } from "./peers.ts";
import type { MemberId } from "./types.ts";

/**
 * Leadership transfer (Raft thesis 3.10). The leader stops accepting proposals, waits until the target has the whole log, and
 * then asks the target to campaign immediately.
 *
 * If the transfer has not succeeded after an election timeout, the leader accepts proposals again. But a leader that is no longer a voter,
 * or that is slow or whose disk is stalled, steps down instead.
 */
export class Handover {
  readonly #core: Core;
  readonly #peers: Peers;
  #target: { readonly to: MemberId; readonly endMs: number } | null = null;
  #isFinal = false;

  constructor(core: Core, peers: Peers) {
    this.#core = core;
    this.#peers = peers;
  }

  get isOn(): boolean {
    return this.#target !== null;
  }

  /** True if the leader steps down even when the transfer fails. */
  get isFinal(): boolean {
    return this.#isFinal;
  }

  /** True if another voter exists and no transfer is in progress. */
  get canBegin(): boolean {
    const { configuration, id } = this.#core;
    return !this.isOn && configuration.voters.some((voter) => voter !== id);
  }

  get deadlineMs(): number {
    return this.#target?.endMs ?? Number.POSITIVE_INFINITY;
  }

  /**
   * Starts a transfer to `to`, or to the best voter if `to` is null. Returns false if the target is not another voter in the newest
   * configuration. A running transfer gets the new target but keeps its deadline, so that repeated calls cannot stall the leader.
   */
  begin(to: MemberId | null): boolean {
    const successors = this.#peers.successors();
    const target = to ?? successors[0];
    if (target === undefined || !successors.includes(target)) return false;
    const endMs = this.#target?.endMs ?? this.#core.nowMs + this.#core.timing.electionMs;
    this.#target = { to: target, endMs };
    this.maybeFinish(target);
    return true;
  }

  /** Starts a transfer, or continues the running one, and makes it final (see `isFinal`). Returns false if there is no other voter. */
  beginFinal(to: MemberId | null = null): boolean {
    this.#isFinal = this.isOn || this.begin(to);
    return this.#isFinal;
  }

  cancel(): void {
    this.#target = null;
  }

  /** Sends `timeout-now` if `from` is the target and has the whole log. Call this on every response, since `timeout-now` may get lost. */
  maybeFinish(from: MemberId): void {
    if (this.#target?.to !== from) return;
    const { id, term, log, outbox } = this.#core;
    if (this.#peers.of(from).match < log.lastIndex) return;
    outbox.send({ kind: "timeout-now", from: id, to: from, term });
  }
}
