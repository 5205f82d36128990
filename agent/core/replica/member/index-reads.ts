import type { Scope, Timeout } from "../../../platform/async/scope.ts";
import type { Waiters } from "../../../platform/async/waiters.ts";
import { invariant } from "../../../platform/invariant.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import type { Raft } from "../../raft/raft.ts";
import type { LogPosition } from "../../store/data/types.ts";
import type { Consensus } from "../consensus/consensus.ts";
import type { ReplicaState } from "../snapshot/replica-state.ts";
import { notLeader, overloaded, stopping } from "../sql-errors.ts";

/** The limit on reads that are waiting for their read index. */
const WAITING_MAX = 4096;
/** After startup, reads wait up to this long for a leader to commit or replace the log's last entries. This allows for a slow election. */
const LEADER_TIMEOUT_MS = 30_000;

interface IndexReadsOptions {
  readonly consensus: Pick<Consensus, "raft" | "read" | "learnCommitted">;
  readonly state: Pick<ReplicaState, "fault" | "assertServing">;
  readonly appliedIndex: () => number;
  /** Applies the entries up to `index` without the usual batching delay. */
  readonly hurry: (index: number) => void;
  readonly waiters: Waiters;
  /** The log's commit index and last entry at startup. */
  readonly replay: { readonly committed: number; readonly last: LogPosition };
  readonly scope: Scope;
}

/** Implements read indexes (Raft thesis 6.4). The leader picks the index, and the reading node waits until it has applied that index. */
export class IndexReads {
  readonly #options: IndexReadsOptions;
  readonly #waiting = new Map<number, { resolve(index: number): void; reject(error: TrivetError): void }>();
  #lastId = 0;
  /** Local reads wait until this index is applied. 0 once the replay is complete. */
  #replayTo: number;
  readonly #leaderTimeout: Timeout;

  constructor(options: IndexReadsOptions) {
    const { replay, waiters, scope, appliedIndex } = options;
    this.#leaderTimeout = scope.timeout();
    scope.defer(() => {
      for (const read of this.#waiting.values()) read.reject(stopping());
      this.#waiting.clear();
    });
    this.#options = options;
    this.#replayTo = appliedIndex() < replay.last.index ? replay.last.index : 0;
    if (this.#replayTo === 0) return;
    this.#leaderTimeout.set(LEADER_TIMEOUT_MS, () => {
      this.#replayTo = Math.min(this.#replayTo, replay.committed);
      waiters.changed();
    });
  }

  /** Returns the position that a linearizable read must wait for. Rejects with `not-leader`, `overloaded` or `stopping`. */
  async readIndex(): Promise<LogPosition> {
    const { consensus, state } = this.#options;
    if (state.fault !== null) throw notLeader();
    return committedPosition(consensus.raft, await this.#requestIndex());
  }

  /** Resolves when a quorum has responded to a heartbeat sent after this call. Rejects like `readIndex`. */
  async confirmLeadership(): Promise<void> {
    await this.#requestIndex();
  }

  /** The last position that this member knows to be committed, without contacting other members. */
  get committed(): LogPosition {
    const { raft } = this.#options.consensus;
    return committedPosition(raft, raft.commitIndex);
  }

  /**
   * Waits until the store has applied `position`, which the leader reported as committed. Rejects with `timeout`, `not-serving` or
   * `stopping`.
   */
  async waitApplied(position: LogPosition, timeoutMs: number): Promise<void> {
    const { consensus, state, appliedIndex, waiters } = this.#options;
    waiters.throwIfFailed();
    state.assertServing();
    const { index, term } = position;
    const ownTerm = consensus.raft.termAt(index);
    if (index <= consensus.raft.commitIndex && ownTerm !== undefined && ownTerm !== term) {
      throw new TrivetError(
        "not-serving",
        "This node's log conflicts with the leader's. Nothing was changed. Try another node.",
      );
    }
    if (appliedIndex() >= index) return;
    this.#options.hurry(index);
    // Notify consensus that the entry is committed. Otherwise this member would have to wait for the leader's next message.
    if (consensus.raft.commitIndex < index) consensus.learnCommitted(position);
    await waiters.until(
      () => appliedIndex() >= index,
      timeoutMs,
      () =>
        new TrivetError(
          "timeout",
          `Timed out waiting for this node to catch up (at log entry ${appliedIndex()} of ${index}). Try again, or use another node.`,
        ),
    );
  }

  /**
   * Waits until this member has applied the entries that its log had at startup, because a power cut can leave the databases behind the
   * log. If no leader appears in time, waits only for those known to be committed. Rejects with `not-serving` or `stopping`.
   */
  async waitReplayed(timeoutMs: number): Promise<void> {
    const { state, appliedIndex, waiters } = this.#options;
    if (this.#isReplayed()) return;
    state.assertServing();
    await waiters.until(
      () => this.#isReplayed(),
      timeoutMs,
      () =>
        new TrivetError(
          "not-serving",
          `This node is still replaying its log after starting (at entry ${appliedIndex()} of ${this.#replayTo}). Try again soon.`,
        ),
    );
  }

  #isReplayed(): boolean {
    if (this.#replayTo === 0) return true;
    const { consensus, appliedIndex, replay } = this.#options;
    // Stop waiting once an entry from a later term is applied: a new leader has then replaced the rest of the log found at startup.
    const isSettled = (consensus.raft.termAt(appliedIndex()) ?? 0) > replay.last.term;
    if (appliedIndex() >= this.#replayTo || isSettled) {
      this.#replayTo = 0;
      this.#leaderTimeout.cancel();
    }
    return this.#replayTo === 0;
  }

  /** Delivers the read index from consensus. `index` is null if this member is no longer the leader. */
  onRead(id: number, index: number | null): void {
    const read = this.#waiting.get(id);
    this.#waiting.delete(id);
    if (index === null) read?.reject(notLeader());
    else read?.resolve(index);
  }

  #requestIndex(): Promise<number> {
    const { consensus, waiters } = this.#options;
    waiters.throwIfFailed();
    if (this.#waiting.size >= WAITING_MAX) throw overloaded();
    const id = ++this.#lastId;
    if (!consensus.read(id)) throw notLeader();
    return new Promise<number>((resolve, reject) => this.#waiting.set(id, { resolve, reject }));
  }
}

/**
 * Returns the position of the committed entry at `index`. If that entry was compacted, for example while a read was being confirmed,
 * returns the log's base. Applying the base implies applying all earlier entries.
 */
export function committedPosition(log: Pick<Raft, "base" | "termAt">, index: number): LogPosition {
  if (index < log.base.index) return log.base;
  const term = log.termAt(index);
  invariant(term !== undefined, `no term at ${index}, which is committed here`);
  return { index, term };
}
