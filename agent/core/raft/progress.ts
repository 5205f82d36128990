import { invariant } from "../../platform/invariant.ts";
import { RoundTrips } from "./latency.ts";
import { Quiescence } from "./pace.ts";
import type { RaftLimits } from "./types.ts";

interface ProgressOptions {
  readonly next: number;
  readonly nowMs: number;
  readonly limits: Pick<RaftLimits, "inFlightMessagesMax" | "inFlightBytesMax">;
}

export interface Slowness {
  /** `network` also covers a lack of CPU time, which looks the same from outside. */
  readonly cause: "disk" | "network";
  /** When the peer was first and last found slow. */
  readonly sinceMs: number;
  readonly lastMs: number;
  /** True once it has been slow for long enough to be reported. */
  readonly isLasting: boolean;
}

export type ProgressState = "probe" | "replicate" | "snapshot" | "forked";

/**
 * The leader's view of one peer's log.
 *
 *     match < next      entries up to `match` are durable on the peer; `next` is the first entry to send
 *
 * - probe: the leader does not know where the logs match. It sends one append at a time until one is accepted.
 * - replicate: the logs match up to next - 1, unless a datagram was lost. Appends are pipelined, up to the in-flight limits.
 * - snapshot: the peer needs compacted entries. It gets no appends until it has fetched a snapshot that covers them.
 * - forked: the peer has committed entries that this leader lacks, so some disk has lost synced data. For the rest of this term
 *   the peer stores none of the leader's entries and does not count for commits, reads or the quorum check.
 */
export class Progress {
  readonly #limits: ProgressOptions["limits"];
  #match = 0;
  #next: number;
  #state: ProgressState = "probe";
  /** In the probe state, true while an append awaits its response. */
  #isProbeOut = false;
  /** In the replicate state, the last index and size of each unacknowledged append, oldest first. */
  #inFlight: { readonly lastIndex: number; readonly bytes: number }[] = [];
  #inFlightBytes = 0;
  #readContext = 0;
  #retriedMs: number;
  heardMs: number;
  /** The write time that the peer has last reported. */
  writeMs = 0;
  /** Set by `SlowVoters` while the peer is much slower than the other voters. */
  slowness: Slowness | null = null;
  readonly roundTrips = new RoundTrips();
  readonly quiescence = new Quiescence();

  constructor(options: ProgressOptions) {
    this.#limits = options.limits;
    this.#next = options.next;
    // A new leader gives every peer one election timeout to respond.
    this.heardMs = options.nowMs;
    this.#retriedMs = options.nowMs;
  }

  get match(): number {
    return this.#match;
  }

  get next(): number {
    return this.#next;
  }

  get state(): ProgressState {
    return this.#state;
  }

  /** The newest read round that this peer has confirmed. */
  get readContext(): number {
    return this.#readContext;
  }

  get canSend(): boolean {
    if (this.#state === "snapshot" || this.#state === "forked") return false;
    if (this.#state === "probe") return !this.#isProbeOut;
    const { inFlightMessagesMax, inFlightBytesMax } = this.#limits;
    return this.#inFlight.length < inFlightMessagesMax && this.#inFlightBytes < inFlightBytesMax;
  }

  /** Records that an append with the entries from `next` to `lastIndex` was sent. */
  sent(lastIndex: number, bytes: number): void {
    invariant(lastIndex >= this.#next - 1, `sent up to ${lastIndex}, before next ${this.#next}`);
    invariant(this.#state !== "snapshot", "an append was sent to a peer that needs a snapshot");
    if (this.#state === "probe") {
      this.#isProbeOut = true;
      return;
    }
    if (lastIndex < this.#next) return;
    this.#next = lastIndex + 1;
    this.#inFlight.push({ lastIndex, bytes });
    this.#inFlightBytes += bytes;
  }

  /**
   * Records that the entries up to `index` are durable on the peer. The leader's log begins after `baseIndex`. Returns true if
   * `match` advanced, and false for a late or duplicate response.
   */
  accepted(index: number, baseIndex: number): boolean {
    const isNew = index > this.#match;
    if (isNew) this.#match = index;
    this.#next = Math.max(this.#next, index + 1);
    while (this.#inFlight[0] !== undefined && this.#inFlight[0].lastIndex <= index) {
      this.#inFlightBytes -= this.#inFlight.shift()?.bytes ?? 0;
    }
    const isProbed = this.#state === "probe" && index >= this.#next - 1;
    const isReached = this.#state === "snapshot" && index >= baseIndex;
    if (isProbed || isReached) {
      this.#state = "replicate";
      this.#isProbeOut = false;
    }
    return isNew;
  }

  /**
   * Records that the peer rejected an append whose previous index was `rejectedIndex`. The logs cannot match beyond `hintIndex`.
   * Unless the rejection is stale, the leader starts probing.
   */
  rejected(rejectedIndex: number, hintIndex: number): void {
    switch (this.#state) {
      case "replicate":
        // A rejection at or below `match` is stale, because the peer never rejects an index that it has already acknowledged.
        if (rejectedIndex <= this.#match) {
          // mark: raft: a rejection comes late
          return;
        }
        this.#restart("probe", this.#match + 1);
        return;
      case "probe":
        // The rejection belongs to an earlier probe.
        if (rejectedIndex !== this.#next - 1) return;
        this.#restart("probe", Math.max(Math.min(rejectedIndex, hintIndex + 1), this.#match + 1));
        return;
      case "snapshot":
      case "forked":
        // No appends are sent in these states.
        return;
    }
  }

  /** Call when the next entry to send has been compacted. */
  becomeSnapshot(): void {
    this.#restart("snapshot", this.#match + 1);
  }

  becomeForked(): void {
    this.#match = 0;
    this.#restart("forked", 1);
  }

  /** Permits a retry, since an append may have been lost. Returns false instead if the last retry was less than `intervalMs` ago. */
  maybeRetry(nowMs: number, intervalMs: number): boolean {
    if (nowMs - this.#retriedMs < intervalMs) return false;
    this.#retriedMs = nowMs;
    this.#isProbeOut = false;
    return true;
  }

  /** Records that the peer confirmed read round `context`. Round numbers only increase, so an old response cannot confirm a newer round. */
  confirmedRead(context: number): void {
    this.#readContext = Math.max(this.#readContext, context);
  }

  #restart(state: ProgressState, next: number): void {
    this.#state = state;
    this.#next = next;
    this.#isProbeOut = false;
    this.#inFlight = [];
    this.#inFlightBytes = 0;
  }
}
