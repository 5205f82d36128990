import type { Scope, Timeout } from "../../platform/async/scope.ts";
import type { Waiters } from "../../platform/async/waiters.ts";
import { invariant } from "../../platform/invariant.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { LogPosition } from "../../store/data/types.ts";
import type { Consensus } from "../consensus/consensus.ts";
import type { ReplicaState } from "../snapshot/replica-state.ts";
import { notLeader, overloaded, stopping } from "../sql-errors.ts";

/** Reads that wait for their index at once. */
const WAITING_MAX = 4096;
/** After a start: how long reads wait for a leader to settle the end of the log. More than elections take on slow boards. */
const LEADER_PATIENCE_MS = 30_000;

interface IndexReadsOptions {
  readonly consensus: Pick<Consensus, "raft" | "read" | "learnCommitted">;
  readonly copy: Pick<ReplicaState, "fault" | "assertServing">;
  readonly appliedIndex: () => number;
  /** See `Applier.hurry`. */
  readonly hurry: (index: number) => void;
  readonly waiters: Waiters;
  /** Of the log at the start: up to where it was known to be committed, and its end. */
  readonly replay: { readonly committed: number; readonly last: LogPosition };
  readonly scope: Scope;
}

/** The positions that reads wait for: found out by the leader (Raft thesis 6.4), waited for where the read is. */
export class IndexReads {
  readonly #options: IndexReadsOptions;
  readonly #waiting = new Map<number, { resolve(index: number): void; reject(error: TrivetError): void }>();
  #lastId = 0;
  /** Reads that ask no leader wait until this entry is applied; 0 once that is done. */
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
    this.#replayTo = replay.last.index;
    if (appliedIndex() >= replay.last.index) {
      this.#replayTo = 0;
      return;
    }
    this.#leaderTimeout.set(LEADER_PATIENCE_MS, () => {
      this.#replayTo = Math.min(this.#replayTo, replay.committed);
      waiters.changed();
    });
  }

  /**
   * The position that a linearizable read must wait for, if this member leads. Rejects with `not-leader`, `overloaded` or
   * `stopping`; in each case nothing was done.
   */
  async readIndex(): Promise<LogPosition> {
    const { consensus, copy } = this.#options;
    if (copy.fault !== null) throw notLeader();
    return committedPosition(consensus.raft, await this.#ask());
  }

  /** Resolves once a quorum has answered to a question that was asked after the call. Rejects as `readIndex` does. */
  async confirmLeadership(): Promise<void> {
    await this.#ask();
  }

  /** What this member knows to be committed, without asking anyone. */
  get committed(): LogPosition {
    const { raft } = this.#options.consensus;
    return committedPosition(raft, raft.commitIndex);
  }

  /**
   * Resolves once the store has applied a position that the leader named, and so vouched to be committed. Rejects with
   * `timeout`, `not-serving` or `stopping`.
   */
  async waitApplied(position: LogPosition, timeoutMs: number): Promise<void> {
    const { consensus, copy, appliedIndex, waiters } = this.#options;
    waiters.throwIfFailed();
    copy.assertServing();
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
    // Or else this member would wait for the next message of the leader to tell it so.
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
   * Resolves once this member shows what its log had when it started: a power cut takes from the databases what the log still has. Where
   * no leader comes that tells what became of the log's last entries, those that are known to be committed are enough after a while.
   * Rejects with `not-serving` or `stopping`.
   */
  async waitReplayed(timeoutMs: number): Promise<void> {
    const { copy, appliedIndex, waiters } = this.#options;
    if (this.#isReplayed()) return;
    copy.assertServing();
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
    // An entry of a later term stands in the place of those that its leader did not have.
    const isSettled = (consensus.raft.termAt(appliedIndex()) ?? 0) > replay.last.term;
    if (appliedIndex() >= this.#replayTo || isSettled) {
      this.#replayTo = 0;
      this.#leaderTimeout.cancel();
    }
    return this.#replayTo === 0;
  }

  /** Consensus has found the index of a read; null: this member does not lead any more. */
  answered(id: number, index: number | null): void {
    const read = this.#waiting.get(id);
    this.#waiting.delete(id);
    if (index === null) read?.reject(notLeader());
    else read?.resolve(index);
  }

  #ask(): Promise<number> {
    const { consensus, waiters } = this.#options;
    waiters.throwIfFailed();
    if (this.#waiting.size >= WAITING_MAX) throw overloaded();
    const id = ++this.#lastId;
    if (!consensus.read(id)) throw notLeader();
    return new Promise<number>((resolve, reject) => this.#waiting.set(id, { resolve, reject }));
  }
}

interface CommittedLog {
  readonly base: LogPosition;
  termAt(index: number): number | undefined;
}

/**
 * The position of the entry at `index`, which is committed. Where the log has dropped that entry, as it may while a read is being
 * confirmed, its base: who has applied the base has applied all before it.
 */
export function committedPosition(log: CommittedLog, index: number): LogPosition {
  if (index < log.base.index) return log.base;
  const term = log.termAt(index);
  invariant(term !== undefined, `no term at ${index}, which is committed here`);
  return { index, term };
}
