import type { Context } from "../../../platform/async/context.ts";
import { Backoff } from "../../../platform/async/retry.ts";
import type { Scope } from "../../../platform/async/scope.ts";
import { invariant } from "../../../platform/invariant.ts";
import { isTrivetError, type TrivetError } from "../../../platform/trivet-error.ts";
import type { LogWrite } from "../../raft/outbox.ts";
import type { Entry, HardState } from "../../raft/types.ts";
import type { LogPosition } from "../../store/data/types.ts";
import type { ReplicaLog } from "../ports.ts";

/** The backoff range for retries while the log is out of space. */
const RETRY_MIN_MS = 50;
const RETRY_MAX_MS = 2_000;

interface LogWritesOptions extends Context {
  readonly log: ReplicaLog;
  /** Returns a sentence that explains why entries must wait, or null if they may be written. Terms, votes and bases are always written. */
  readonly entryRefusal: () => string | null;
  /** Called when the writes up to `sequence` are durable. */
  readonly onPersisted: (sequence: number) => void;
  /** Called when the terms and votes up to `sequence` are durable, while the entries still wait for space. */
  readonly onHardStatePersisted: (sequence: number) => void;
  /** The commit index that the log and the databases record at startup. The commit index never decreases. */
  readonly commit: number;
  /** Called when the snapshot at `position` has durably become the log's base. */
  readonly onRestored: (position: LogPosition) => void;
  /** Called when the disk fails. No further writes are allowed. */
  readonly onFailed: (error: unknown) => void;
}

/** One write, or several waiting writes that were merged. */
interface PendingWrite {
  sequence: number;
  /** The position of a snapshot that must become the log's base. Null if there is none, or once the base has moved. */
  restored: LogPosition | null;
  hardState: HardState;
  entries: readonly Entry[];
  state: "waiting" | "out" | "durable";
}

export interface EntryWait {
  readonly ms: number;
  readonly reason: string;
}

/**
 * Writes Raft's output to the durable log, in order.
 *
 * Running out of space (`log-full`, `log-busy`, `entryRefusal`) is not fatal. The rejected write and all later writes wait in a queue, and
 * are retried, oldest first, until there is space.
 *
 * Two kinds of write need no extra space and skip the queue. One is a new log base (from compaction or a snapshot), because it frees space.
 * The other is the latest term and vote, because an election may depend on them.
 */
export class LogWrites {
  readonly #options: LogWritesOptions;
  readonly #backoff: Backoff;
  /** This scope is closed early if the disk fails, which stops all retries and callbacks. */
  readonly #scope: Scope;
  /** The writes that are not yet durable, oldest first. Durable writes are removed only from the front. */
  readonly #queue: PendingWrite[] = [];
  /** True while the log is out of space. New writes are then queued instead of submitted. */
  #isBlocked = false;
  /** When and why the log ran out of space. It is reset to null by the next successful write. */
  #shortage: { readonly sinceMs: number; readonly reason: string } | null = null;
  /** True while a retry is scheduled or running. */
  #isRetrying = false;
  /** Entries up to this index are committed, and have been or are about to be compacted. */
  #baseIndex = 0;
  /** A compaction to retry. The log rejected it because it was grouped with entries that did not fit. */
  #waitingBase: LogPosition | null = null;
  /** The last hard state that skipped the queue while entries waited for space. The older writes in the queue must not revert it. */
  #ahead: HardState | null = null;
  #goingAhead: Promise<boolean> | null = null;
  /** The log's durable commit index. Writes that skip the queue use this index, because a newer one may cover entries not yet written. */
  #commit: number;

  constructor(options: LogWritesOptions) {
    this.#options = options;
    this.#scope = options.scope.child();
    this.#commit = options.commit;
    this.#backoff = new Backoff(RETRY_MIN_MS, RETRY_MAX_MS, options.random);
  }

  /** How long entries have been waiting for space, and why. Null if none are waiting. */
  get wait(): EntryWait | null {
    if (this.#shortage === null) return null;
    const { sinceMs, reason } = this.#shortage;
    return { ms: this.#options.clock.nowMs() - sinceMs, reason };
  }

  write(write: LogWrite): void {
    const pending: PendingWrite = { state: "waiting", ...write };
    const last = this.#queue.at(-1);
    if (this.#isBlocked && last?.state === "waiting" && write.restored === null) mergeInto(last, write);
    else this.#queue.push(pending);
    if (this.#isBlocked) this.#wait();
    else this.#submit(pending);
  }

  /**
   * Drops the committed entries up to `base`. Skips the queue, because it frees space. Resolves when the compaction is durable, or when it
   * fails for lack of space and is scheduled for retry. Rejects if the log has failed.
   */
  async compact(base: LogPosition): Promise<void> {
    this.#baseIndex = Math.max(this.#baseIndex, base.index);
    this.#commit = Math.max(this.#commit, base.index);
    try {
      await this.#options.log.compact(base);
    } catch (error) {
      if (!isOutOfSpace(error)) throw error;
      // mark: replica: a compaction that found no space is retried
      if (base.index > (this.#waitingBase?.index ?? 0)) this.#waitingBase = base;
      this.#onOutOfSpace(error.message);
    }
  }

  #submit(pending: PendingWrite): void {
    const { log, entryRefusal } = this.#options;
    const { restored, hardState, entries } = pending;
    const refusal = entries.length === 0 ? null : entryRefusal();
    if (refusal !== null) {
      // mark: replica: entries wait for space
      this.#onOutOfSpace(refusal);
      return;
    }
    pending.state = "out";
    // A delayed write may carry a commit index below the log's base. Raise it, because the log's commit index must never decrease.
    const commit = Math.max(hardState.commit, this.#baseIndex, restored?.index ?? 0);
    const { term, vote } = this.#newest(hardState);
    log.append({ base: restored, hardState: { term, vote, commit }, entries }).then(
      () => this.#durable(pending),
      (error: unknown) => this.#failed(pending, error),
    );
  }

  #durable(pending: PendingWrite): void {
    if (this.#scope.isClosed) return;
    pending.state = "durable";
    this.#commit = Math.max(this.#commit, pending.restored?.index ?? 0, pending.hardState.commit);
    this.#shortage = null;
    this.#backoff.reset();
    const firstPending = this.#queue.findIndex(({ state }) => state !== "durable");
    const durable = this.#queue.splice(0, firstPending === -1 ? this.#queue.length : firstPending);
    for (const { restored } of durable) if (restored !== null) this.#onRestored(restored);
    const sequence = durable.at(-1)?.sequence;
    if (sequence !== undefined) this.#options.onPersisted(sequence);
    if (this.#isBlocked) this.#wait();
  }

  #onRestored(snapshot: LogPosition): void {
    this.#baseIndex = Math.max(this.#baseIndex, snapshot.index);
    this.#commit = Math.max(this.#commit, snapshot.index);
    this.#options.onRestored(snapshot);
  }

  #failed(pending: PendingWrite, error: unknown): void {
    if (this.#scope.isClosed) return;
    pending.state = "waiting";
    if (isOutOfSpace(error)) this.#onOutOfSpace(error.message);
    else this.#fail(error);
  }

  #fail(error: unknown): void {
    void this.#scope.close();
    this.#options.onFailed(error);
  }

  #onOutOfSpace(reason: string): void {
    this.#isBlocked = true;
    if (this.#shortage === null) {
      // mark: replica: the log has no space
      const { clock, logger } = this.#options;
      this.#shortage = { sinceMs: clock.nowMs(), reason };
      logger.log("warn", "Writes are blocked until the Raft log has space.", { reason });
    }
    this.#wait();
  }

  /** Writes any new base, term and vote ahead of the queue, and schedules a retry of the rest. Does nothing while a write is in flight. */
  #wait(): void {
    if (this.#scope.isClosed || this.#queue.some(({ state }) => state === "out")) return;
    void this.#goAhead();
    if (this.#isRetrying) return;
    this.#isRetrying = true;
    this.#scope.timeout().set(this.#backoff.nextMs(), () => void this.#tryAgain());
  }

  async #tryAgain(): Promise<void> {
    // First finish the writes that need no space. If they were batched with entries that do not fit, the log would reject the whole batch.
    const hasGone = await this.#goAhead();
    this.#isRetrying = false;
    if (this.#scope.isClosed) return;
    if (!hasGone) {
      this.#wait();
      return;
    }
    // mark: replica: writes that found no space are retried
    this.#isBlocked = false;
    if (this.#queue.length === 0) this.#shortage = null;
    for (const pending of [...this.#queue]) {
      if (this.#isBlocked) return;
      invariant(pending.state === "waiting", "a write became durable before one that it follows");
      this.#submit(pending);
    }
  }

  /** Writes any new base, term and vote ahead of the queue. Never rejects, but resolves with false if the log is full or has failed. */
  #goAhead(): Promise<boolean> {
    this.#goingAhead ??= this.#writeAhead();
    return this.#goingAhead;
  }

  async #writeAhead(): Promise<boolean> {
    const { log, onHardStatePersisted } = this.#options;
    try {
      // Yield first, so that consensus is not called back from inside its own call to `write`.
      await null;
      for (let step = this.#nextAhead(); step !== null; step = this.#nextAhead()) await step(log);
      const last = this.#queue.at(-1);
      if (last !== undefined && !this.#scope.isClosed) onHardStatePersisted(last.sequence);
      return true;
    } catch (error) {
      if (!isOutOfSpace(error) && !this.#scope.isClosed) this.#fail(error);
      return false;
    } finally {
      this.#goingAhead = null;
    }
  }

  /** Returns the next write that may skip the queue, or null if there is none. */
  #nextAhead(): ((log: ReplicaLog) => Promise<void>) | null {
    if (this.#scope.isClosed) return null;
    const base = this.#waitingBase;
    if (base !== null) {
      return async (log) => {
        await log.compact(base);
        if (this.#waitingBase === base) this.#waitingBase = null;
      };
    }
    const last = this.#queue.at(-1)?.hardState;
    if (last === undefined) return null;
    // The writes before the newest pending snapshot are obsolete (see `LogWrite.restored`). None of them is in flight.
    const restoring = this.#queue.findLast(({ restored }) => restored !== null);
    if (restoring !== undefined) this.#queue.splice(0, this.#queue.indexOf(restoring));
    const snapshot = restoring?.restored ?? null;
    const ahead = this.#ahead;
    if (snapshot === null && last.term === ahead?.term && last.vote === ahead.vote) return null;
    // Do not use the queued commit index, because it may cover entries that are still waiting.
    const hardState = { ...last, commit: Math.max(this.#commit, snapshot?.index ?? 0) };
    return async (log) => {
      await log.append({ base: snapshot, hardState, entries: [] });
      // mark: replica: a term or a vote goes ahead of entries that wait for space
      this.#ahead = hardState;
      if (restoring === undefined || snapshot === null || this.#scope.isClosed) return;
      restoring.restored = null;
      this.#onRestored(snapshot);
    };
  }

  /** Returns the newer of `hardState` and `#ahead`. Compares terms first. Within a term, a vote is newer than no vote (Raft 5.2). */
  #newest(hardState: HardState): HardState {
    const ahead = this.#ahead;
    if (ahead === null || hardState.term > ahead.term) return hardState;
    return hardState.term === ahead.term && ahead.vote === null ? hardState : ahead;
  }
}

/** Merges a newer write into `waiting`, so that the queue stays short. The newer write's hard state and overlapping entries win. */
function mergeInto(waiting: PendingWrite, { entries, hardState, sequence }: LogWrite): void {
  const from = entries[0]?.index ?? Number.POSITIVE_INFINITY;
  waiting.entries = [...waiting.entries.filter(({ index }) => index < from), ...entries];
  waiting.hardState = hardState;
  waiting.sequence = sequence;
}

function isOutOfSpace(error: unknown): error is TrivetError {
  return isTrivetError(error, "log-full", "log-busy");
}
