import { Backoff } from "../../platform/async/retry.ts";
import type { Clock, Timer } from "../../platform/clock.ts";
import { invariant } from "../../platform/invariant.ts";
import type { Logger } from "../../platform/logger.ts";
import type { Random } from "../../platform/random.ts";
import { isTrivetError, type TrivetError } from "../../platform/trivet-error.ts";
import type { LogWrite } from "../../raft/outbox.ts";
import type { Entry, HardState } from "../../raft/types.ts";
import type { LogPosition } from "../../store/data/types.ts";
import type { ReplicaLog } from "../ports.ts";

/** The backoff range for retries while the log is out of space. */
const RETRY_MIN_MS = 50;
const RETRY_MAX_MS = 2_000;

interface LogWritesOptions {
  readonly log: ReplicaLog;
  /** Returns a sentence that explains why entries must wait, or null if they may be written. Terms, votes and bases are always written. */
  readonly entryRefusal: () => string | null;
  readonly clock: Clock;
  readonly random: Random;
  readonly logger: Logger;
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

export interface EntryWait {
  readonly ms: number;
  readonly reason: string;
}

/**
 * Writes Raft's output to the durable log, in order.
 *
 * Running out of space (`log-full`, `log-busy`, `entryRefusal`) is not fatal. The rejected write and all later writes are retried, oldest
 * first, until there is space.
 *
 * A new base (from compaction or a snapshot) and the latest term and vote skip this queue, because they need no extra space. A new base
 * frees space, and a leader may need the vote. Elections on a full disk therefore do not grow the queue.
 */
export class LogWrites {
  readonly #options: LogWritesOptions;
  readonly #backoff: Backoff;
  readonly #queue = new WriteQueue();
  /** While true, new writes join the waiting queue. */
  #isBlocked = false;
  /** When and why the log ran out of space. Null after the next successful write. */
  #shortage: { readonly sinceMs: number; readonly reason: string } | null = null;
  /** Stays set until the retry has run. */
  #retry: Timer | null = null;
  #isStopped = false;
  /** Entries up to this index are committed, and are compacted or about to be. */
  #baseIndex = 0;
  /** A compaction to retry, because the log rejected it in a group with entries. */
  #waitingBase: LogPosition | null = null;
  /** The hard state that was written ahead of the waiting entries. Later writes must not revert it. */
  #ahead: HardState | null = null;
  #goingAhead: Promise<boolean> | null = null;
  /** The log's durable commit index. A hard state that skips the queue must carry exactly this value. */
  #commit: number;

  constructor(options: LogWritesOptions) {
    this.#options = options;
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
    if (!this.#isBlocked) {
      this.#submit(this.#queue.add(write));
      return;
    }
    this.#queue.addWaiting(write);
    this.#wait();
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
      // mark: replica: a base that found no room is tried again
      if (base.index > (this.#waitingBase?.index ?? 0)) this.#waitingBase = base;
      this.#onOutOfSpace(error.message);
    }
  }

  stop(): void {
    this.#isStopped = true;
    this.#retry?.cancel();
  }

  #submit(pending: PendingWrite): void {
    const { log, entryRefusal } = this.#options;
    const { restored, hardState, entries } = pending;
    const refusal = entries.length === 0 ? null : entryRefusal();
    if (refusal !== null) {
      // mark: replica: entries wait for room
      this.#onOutOfSpace(refusal);
      return;
    }
    pending.state = "out";
    // A delayed write may be older than the base, which is committed. The log's commit index must never decrease.
    const commit = Math.max(hardState.commit, this.#baseIndex, restored?.index ?? 0);
    const { term, vote } = this.#newest(hardState);
    log.append({ base: restored, hardState: { term, vote, commit }, entries }).then(
      () => this.#durable(pending),
      (error: unknown) => this.#failed(pending, error),
    );
  }

  #durable(pending: PendingWrite): void {
    if (this.#isStopped) return;
    pending.state = "durable";
    this.#commit = Math.max(this.#commit, pending.restored?.index ?? 0, pending.hardState.commit);
    this.#shortage = null;
    this.#backoff.reset();
    const durable = this.#queue.takeDurable();
    for (const { restored } of durable) if (restored !== null) this.#standsOn(restored);
    const sequence = durable.at(-1)?.sequence;
    if (sequence !== undefined) this.#options.onPersisted(sequence);
    if (this.#isBlocked) this.#wait();
  }

  #standsOn(snapshot: LogPosition): void {
    this.#baseIndex = Math.max(this.#baseIndex, snapshot.index);
    this.#commit = Math.max(this.#commit, snapshot.index);
    this.#options.onRestored(snapshot);
  }

  #failed(pending: PendingWrite, error: unknown): void {
    if (this.#isStopped) return;
    pending.state = "waiting";
    if (isOutOfSpace(error)) this.#onOutOfSpace(error.message);
    else this.#fail(error);
  }

  #fail(error: unknown): void {
    this.stop();
    this.#options.onFailed(error);
  }

  #onOutOfSpace(reason: string): void {
    this.#isBlocked = true;
    if (this.#shortage === null) {
      // mark: replica: the log has no room
      const { clock, logger } = this.#options;
      this.#shortage = { sinceMs: clock.nowMs(), reason };
      logger.log("warn", "Writes are blocked until the Raft log has space.", { reason });
    }
    this.#wait();
  }

  /** Once no write is in flight, writes the parts that need no space and schedules a retry of the rest. */
  #wait(): void {
    if (this.#isStopped || this.#queue.isAnyOut) return;
    void this.#goAhead();
    this.#retry ??= this.#options.clock.setTimer(this.#backoff.nextMs(), () => void this.#tryAgain());
  }

  async #tryAgain(): Promise<void> {
    // The log rejects a group of writes as a whole, so first finish the writes that need no space.
    const hasGone = await this.#goAhead();
    this.#retry = null;
    if (this.#isStopped) return;
    if (!hasGone) {
      this.#wait();
      return;
    }
    // mark: replica: writes that found no room are tried again
    this.#isBlocked = false;
    if (this.#queue.isEmpty) this.#shortage = null;
    for (const pending of this.#queue.all) {
      if (this.#isBlocked) return;
      invariant(pending.state === "waiting", "a write became durable before one that it follows");
      this.#submit(pending);
    }
  }

  /** Never rejects. Resolves with false if even these writes found no space, or if the log has failed. */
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
      const last = this.#queue.newest;
      if (last !== undefined && !this.#isStopped) onHardStatePersisted(last.sequence);
      return true;
    } catch (error) {
      if (!isOutOfSpace(error) && !this.#isStopped) this.#fail(error);
      return false;
    } finally {
      this.#goingAhead = null;
    }
  }

  /** Returns the next write that may skip the queue, or null if there is none. */
  #nextAhead(): ((log: ReplicaLog) => Promise<void>) | null {
    if (this.#isStopped) return null;
    const base = this.#waitingBase;
    if (base !== null) {
      return async (log) => {
        await log.compact(base);
        if (this.#waitingBase === base) this.#waitingBase = null;
      };
    }
    const last = this.#queue.newest?.hardState;
    if (last === undefined) return null;
    const restoring = this.#queue.takeRestoring();
    const snapshot = restoring?.restored ?? null;
    const ahead = this.#ahead;
    if (snapshot === null && last.term === ahead?.term && last.vote === ahead.vote) return null;
    // Do not use the queued commit index, because it may cover entries that are still waiting.
    const hardState = { ...last, commit: Math.max(this.#commit, snapshot?.index ?? 0) };
    return async (log) => {
      await log.append({ base: snapshot, hardState, entries: [] });
      // mark: replica: a term or a vote goes ahead of entries that wait for room
      this.#ahead = hardState;
      if (restoring === undefined || snapshot === null || this.#isStopped) return;
      restoring.restored = null;
      this.#standsOn(snapshot);
    };
  }

  /** Returns the newer of `hardState` and the state that was written ahead. Terms only increase, and each has one vote (Raft 5.2). */
  #newest(hardState: HardState): HardState {
    const ahead = this.#ahead;
    if (ahead === null || hardState.term > ahead.term) return hardState;
    return hardState.term === ahead.term && ahead.vote === null ? hardState : ahead;
  }
}

function isOutOfSpace(error: unknown): error is TrivetError {
  return isTrivetError(error, "log-full") || isTrivetError(error, "log-busy");
}

/** One write, or several waiting writes that were merged. */
export interface PendingWrite {
  sequence: number;
  /** Null if the write has no snapshot, or once the snapshot is the log's base. */
  restored: LogPosition | null;
  hardState: HardState;
  entries: readonly Entry[];
  state: "waiting" | "out" | "durable";
}

/** Raft writes that are not yet durable, oldest first. Durable writes are removed only from the front. */
export class WriteQueue {
  #writes: PendingWrite[] = [];

  get newest(): PendingWrite | undefined {
    return this.#writes.at(-1);
  }

  get isEmpty(): boolean {
    return this.#writes.length === 0;
  }

  get isAnyOut(): boolean {
    return this.#writes.some(({ state }) => state === "out");
  }

  /** A copy of the queue, safe to iterate while the queue changes. */
  get all(): readonly PendingWrite[] {
    return [...this.#writes];
  }

  add(write: LogWrite): PendingWrite {
    const pending: PendingWrite = { state: "waiting", ...write };
    this.#writes.push(pending);
    return pending;
  }

  /** Queues a blocked write. Merges it into the previous waiting write if possible, so that the queue stays short during a long wait. */
  addWaiting(write: LogWrite): void {
    const last = this.newest;
    if (last?.state !== "waiting" || write.restored !== null) {
      this.add(write);
      return;
    }
    // The new write replaces the entries from its first index onwards, and has the newer hard state.
    const [first] = write.entries;
    const kept = first === undefined ? last.entries : last.entries.filter(({ index }) => index < first.index);
    last.entries = [...kept, ...write.entries];
    last.hardState = write.hardState;
    last.sequence = write.sequence;
  }

  /** Removes and returns the durable writes at the front. */
  takeDurable(): readonly PendingWrite[] {
    const kept = this.#writes.findIndex(({ state }) => state !== "durable");
    return this.#writes.splice(0, kept === -1 ? this.#writes.length : kept);
  }

  /**
   * Returns the write with the newest pending snapshot, if any. Discards the writes before it, which are obsolete (see
   * `LogWrite.restored`). No write may be in flight.
   */
  takeRestoring(): PendingWrite | undefined {
    const at = this.#writes.findLastIndex(({ restored }) => restored !== null);
    if (at === -1) return undefined;
    this.#writes = this.#writes.slice(at);
    return this.#writes[0];
  }
}
