import type { Clock } from "../../../platform/clock.ts";
import { TokenBucket } from "../../../platform/limits/token-bucket.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import {
  QUERIES_MAX,
  QUERY_EVICTION_MS,
  READ_BLOCKING_MS_MIN,
  READ_BLOCKING_SHARE,
  SLOW_CALL_MS,
  WRITE_WAIT_MS_MAX,
} from "../data/limits.ts";
import type { StoreQueryOptions } from "../store.ts";
import { isRead } from "../worker-protocol.ts";
import type { Call, WorkerSupervisor } from "./worker-supervisor.ts";

/** If a check comes this late, the process has not been running, for example because the box was paused or out of memory. */
const FREEZE_MS = 500;

/** A batch of entries or a dry run that is waiting for the worker. */
interface Write {
  readonly call: Call;
  readonly sinceMs: number;
  /** See `DryRunOptions`. */
  readonly blockedMs: () => number;
}

export interface CallOptions extends StoreQueryOptions {
  /** For a query: called if it was slow and could not be interrupted, with the time for which it has held up others. */
  readonly onHeldUp?: (ms: number) => void;
  /** For a query: while this returns true, it is evicted instead of waiting for its turn. */
  readonly mustLeave?: () => boolean;
}

/** The deadline of a read or dry run that has not ended. */
interface Limit {
  readonly options: CallOptions;
  readonly isLate: () => boolean;
  dueMs: number;
}

/**
 * Cancels reads and dry runs that time out or block writes for too long, and evicts slow queries that the worker cannot interrupt. Nearly all
 * calls end within a millisecond, so they get no timers of their own. Instead, one check of all calls runs every `SLOW_CALL_MS` while any
 * are pending.
 */
export class CallTimeouts {
  readonly #clock: Clock;
  readonly #worker: WorkerSupervisor;
  /** Reads may block writes for `WRITE_WAIT_MS_MAX` at a stretch, and for `READ_BLOCKING_SHARE` of the time overall. */
  readonly #allowance: TokenBucket;
  readonly #writes = new Set<Write>();
  readonly #limits = new Map<Call, Limit>();
  /** When the next check is due, or null if none is. */
  #checkMs: number | null = null;
  /** When this process last came out of a freeze. */
  #thawedMs = Number.NEGATIVE_INFINITY;

  constructor(clock: Clock, worker: WorkerSupervisor) {
    this.#clock = clock;
    this.#worker = worker;
    this.#allowance = new TokenBucket(clock, {
      burst: WRITE_WAIT_MS_MAX,
      intervalMs: 1 / READ_BLOCKING_SHARE,
    });
  }

  /** The number of reads and dry runs that have not ended. */
  get pending(): number {
    return this.#limits.size;
  }

  /** Awaits a cancellable call. Cancels it shortly after `timeoutMs` has passed or `signal` is aborted, or once it is slow and `isLate`. */
  async limit<Result>(call: Call<Result>, options: CallOptions, isLate = () => false): Promise<Result> {
    this.#limits.set(call, { options, isLate, dueMs: this.#clock.nowMs() + options.timeoutMs });
    this.#checkSoon();
    try {
      return await call.result;
    } finally {
      this.#limits.delete(call);
      if (call.ranMs >= SLOW_CALL_MS && isRead(call.method)) {
        const blockedMs = this.#blockedMs(call, call.ranMs);
        this.#charge(blockedMs);
        options.onHeldUp?.(blockedMs);
      }
    }
  }

  /**
   * Protects a write, or its dry run, from slow calls: a read or another dry run that delays `call` for too long is cancelled.
   * If `call` is a dry run, `blockedMs` returns how long other writes have been waiting behind it.
   */
  prioritize(call: Call, blockedMs: () => number = () => 0): void {
    const write = { call, sinceMs: this.#clock.nowMs(), blockedMs };
    const end = (): unknown => this.#writes.delete(write);
    this.#writes.add(write);
    call.result.then(end, end);
    this.#checkSoon();
  }

  #checkSoon(): void {
    if (this.#checkMs !== null) return;
    this.#checkMs = this.#clock.nowMs() + SLOW_CALL_MS;
    this.#clock.setTimer(SLOW_CALL_MS, () => this.#check());
  }

  #check(): void {
    const nowMs = this.#clock.nowMs();
    if (nowMs - (this.#checkMs ?? nowMs) >= FREEZE_MS) this.#thawedMs = nowMs;
    for (const [call, limit] of this.#limits) this.#enforce(call, limit, nowMs);
    this.#makeWay();
    this.#checkMs = null;
    if (this.#limits.size + this.#writes.size > 0) this.#checkSoon();
  }

  #enforce(call: Call, limit: Limit, nowMs: number): void {
    const { timeoutMs, signal, mustLeave } = limit.options;
    const running = this.#running;
    const ranMs = running?.call === call ? running.ms : 0;
    const cancel = (afterMs: number): void => {
      const wasFrozen = nowMs - this.#thawedMs < afterMs;
      this.#worker.cancel(call, (wasRunning) =>
        wasRunning && wasFrozen ? frozen(call) : timedOut(call, afterMs, wasRunning),
      );
    };
    if (nowMs >= limit.dueMs) cancel(timeoutMs);
    else if (ranMs > SLOW_CALL_MS && limit.isLate()) cancel(running?.wallMs ?? ranMs);
    else if (running?.call !== call && mustLeave?.()) this.#worker.evict(call);
    // Give an aborted call until the next check to finish, because cancelling a running call restarts the worker.
    else if (signal?.aborted === true) limit.dueMs = nowMs;
  }

  /** The running call. `ms` counts only since the last freeze, so that the call is not blamed for that. */
  get #running(): { readonly call: Call; readonly ms: number; readonly wallMs: number } | null {
    const { running } = this.#worker;
    const thawedForMs = this.#clock.nowMs() - this.#thawedMs;
    return running && { call: running.call, ms: Math.min(running.ms, thawedForMs), wallMs: running.ms };
  }

  /** Lets a waiting write overtake queued reads, and ends the running call if it has had its time. */
  #makeWay(): void {
    const running = this.#running;
    if (running === null) return;
    const { call, ms } = running;
    if (isRead(call.method) && this.#blockedMs(call, SLOW_CALL_MS) === SLOW_CALL_MS)
      this.#worker.recallReads();
    const blockedMs = this.#blockedMs(call, ms);
    const allowedMs = isRead(call.method) ? this.#allowance.tokens : WRITE_WAIT_MS_MAX;
    const isQuery = call.method === "query";
    const isOverdue = isQuery && (blockedMs >= QUERY_EVICTION_MS.contended || ms >= QUERY_EVICTION_MS.alone);
    if (ms < SLOW_CALL_MS || (!isOverdue && (blockedMs < allowedMs || this.#writes.size === 0))) return;
    if (isRead(call.method)) this.#charge(blockedMs);
    this.#limits.get(call)?.options.onHeldUp?.(ms);
    if (isQuery) this.#worker.evict(call);
    else this.#worker.cancel(call, () => blockedWrites(call, blockedMs));
  }

  /** Returns how long `call` has kept writes waiting. The result is at most `ranMs`, the time for which the call has run. */
  #blockedMs(call: Call, ranMs: number): number {
    const waitedMs = (write: Write): number =>
      write.call === call ? write.blockedMs() : this.#clock.nowMs() - write.sinceMs;
    return Math.min(ranMs, Math.max(0, ...[...this.#writes].map(waitedMs)));
  }

  /** Deducts `blockedMs` from the time for which reads may block writes, and pauses reads if too little is left. */
  #charge(blockedMs: number): void {
    // Take no more than is left, so that the pause is short however long a read has blocked.
    this.#allowance.take(Math.min(blockedMs, this.#allowance.tokens));
    const pauseMs = this.#allowance.waitMs(READ_BLOCKING_MS_MIN);
    if (pauseMs === 0 || this.#worker.areReadsPaused) return;
    this.#worker.pauseReads(true);
    this.#clock.setTimer(pauseMs, () => this.#worker.pauseReads(false));
  }
}

const SPLIT_IT = "Simplify it, or split it into smaller writes.";

export function tooManyQueries(): TrivetError {
  return new TrivetError("store-busy", `Too many pending queries (limit: ${QUERIES_MAX}). Try again later.`);
}

export function queryTimedOut(timeoutMs: number, wasRunning: boolean): TrivetError {
  const rest = wasRunning ? ". Simplify it" : " in the queue. Try again";
  const message = `The query timed out after ${Math.round(timeoutMs)} ms${rest}, or increase the timeout.`;
  return new TrivetError("query-timeout", message);
}

function frozen({ method }: Call): TrivetError {
  const what = isRead(method) ? "The query timed out" : "The write timed out and was not applied";
  return new TrivetError("store-busy", `${what}, because this node was not running for a while. Try again.`);
}

function timedOut({ method }: Call, timeoutMs: number, wasRunning: boolean): TrivetError {
  if (isRead(method)) return queryTimedOut(timeoutMs, wasRunning);
  const after = `timed out after ${Math.round(timeoutMs)} ms`;
  return wasRunning
    ? new TrivetError("too-expensive", `The write ${after} and was not applied. ${SPLIT_IT}`)
    : new TrivetError(
        "store-busy",
        `The write ${after} waiting to start and was not applied. Try again later.`,
      );
}

function blockedWrites({ method }: Call, blockedMs: number): TrivetError {
  const reason = `was cancelled after blocking other writes for ${Math.round(blockedMs)} ms`;
  return isRead(method)
    ? new TrivetError(
        "query-timeout",
        `The query ${reason}. Simplify it, or retry when there are fewer writes.`,
      )
    : new TrivetError("too-expensive", `The write was not applied: it ${reason}. ${SPLIT_IT}`);
}
