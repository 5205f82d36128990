import type { Clock, Timer } from "../../platform/clock.ts";
import type { TrivetError } from "../../platform/trivet-error.ts";
import { APPLY_PATIENCE_MS, HOLD_UP_MS_MIN, HOLD_UP_SHARE, SLOW_QUESTION_MS } from "../data/limits.ts";
import type { DryRunOptions, StoreQueryOptions } from "../store.ts";
import type { Question } from "../worker-protocol.ts";
import type { JobQueue } from "./job-queue.ts";
import {
  heldUpWrites,
  type QuestionJob,
  ranTooLong,
  rejectBroken,
  settleQuestion,
  waitedTooLong,
} from "./store-jobs.ts";
import type { WorkerKeeper } from "./worker-keeper.ts";

/** `blockedMs` marks a dry run. */
export type QuestionOptions = StoreQueryOptions & Partial<Pick<DryRunOptions, "blockedMs">>;

/** Writes that wait for the worker: a batch of entries, or a dry run. */
interface Wait {
  readonly sinceMs: number;
  /** See `DryRunOptions`. */
  readonly blockedMs: (() => number) | undefined;
}

/**
 * Cuts questions short: at their deadline, when writes have waited long enough for one, or when one took its thread along.
 * The one that runs can only be ended with the thread.
 */
export class QueryDeadlines {
  readonly #clock: Clock;
  readonly #jobs: JobQueue;
  readonly #keeper: WorkerKeeper;
  readonly #stall: StallTimer;
  readonly #onResume: () => void;
  readonly #allowance: HoldUpAllowance;
  readonly #waits = new Set<Wait>();
  /** While no query may begin. */
  #pause: Timer | null = null;

  constructor(parts: {
    readonly clock: Clock;
    readonly jobs: JobQueue;
    readonly keeper: WorkerKeeper;
    readonly stall: StallTimer;
    /** Queries may begin again. */
    readonly onResume: () => void;
  }) {
    this.#clock = parts.clock;
    this.#jobs = parts.jobs;
    this.#keeper = parts.keeper;
    this.#stall = parts.stall;
    this.#onResume = parts.onResume;
    this.#allowance = new HoldUpAllowance(parts.clock.nowMs());
  }

  /** True while the worker is busy with a question that has time left. */
  get isRunning(): boolean {
    const job = this.#jobs.sent(this.#keeper.runningJob);
    return job?.kind === "question" && !job.isSettled;
  }

  /** False for a while after queries have held up writes for long: see `HoldUpAllowance`. */
  get mayQueryBegin(): boolean {
    return this.#pause === null;
  }

  /** Creates the job of a question, and starts its timeout. */
  begin(
    question: Question,
    settling: Pick<QuestionJob, "resolve" | "reject">,
    { timeoutMs, unwanted, blockedMs }: QuestionOptions,
  ): QuestionJob {
    const timer = this.#clock.setTimer(timeoutMs, () => this.#onDeadline(job, timeoutMs));
    const wait = blockedMs && this.holdUp(blockedMs);
    const cancel = (): void => {
      timer.cancel();
      wait?.cancel();
      unwanted?.removeEventListener("abort", onUnwanted);
    };
    const job: QuestionJob = {
      kind: "question",
      question,
      deadline: { cancel },
      sentAs: 0,
      isSettled: false,
      ...settling,
    };
    const onUnwanted = (): void => {
      // What is nearly done costs less than another thread.
      if (!job.isSettled) this.#clock.setTimer(SLOW_QUESTION_MS, () => this.#onDeadline(job, timeoutMs));
    };
    if (unwanted?.aborted === true) onUnwanted();
    unwanted?.addEventListener("abort", onUnwanted);
    return job;
  }

  /** Writes wait for the worker until the timer is cancelled. A question that blocks them for too long is ended. */
  holdUp(blockedMs?: () => number): Timer {
    const wait = { sinceMs: this.#clock.nowMs(), blockedMs };
    this.#waits.add(wait);
    const look = (): void => {
      timer = this.#clock.setTimer(Math.max(SLOW_QUESTION_MS, this.#endHolder()), look);
    };
    const leftMs = this.#allowance.leftMs(wait.sinceMs);
    let timer = this.#clock.setTimer(Math.max(SLOW_QUESTION_MS, leftMs), look);
    return {
      cancel: () => {
        timer.cancel();
        this.#waits.delete(wait);
      },
    };
  }

  /** A question has come to its end by itself, after `ranMs`. */
  ended({ question }: QuestionJob, ranMs: number): void {
    if (question.kind !== "dryRun" && ranMs >= SLOW_QUESTION_MS) this.#charge(this.#heldMs(question, ranMs));
  }

  /** The thread ended by itself, busy with job `id`. True if that is the fault of a question. */
  blame(id: number, reason: string): boolean {
    const job = this.#jobs.sent(id);
    if (job?.kind !== "question") return false;
    rejectBroken(job, reason);
    return true;
  }

  /** Ends the question that runs if entries have waited for it long enough. Else tells for how long they still may. */
  #endHolder(): number {
    const job = this.#jobs.sent(this.#keeper.runningJob);
    if (job?.kind !== "question") return APPLY_PATIENCE_MS;
    const { runningMs } = this.#keeper;
    const heldMs = this.#heldMs(job.question, runningMs);
    const isQuery = job.question.kind !== "dryRun";
    const leftMs = (isQuery ? this.#allowance.leftMs(this.#clock.nowMs()) : APPLY_PATIENCE_MS) - heldMs;
    if (leftMs > 0 || runningMs < SLOW_QUESTION_MS) return leftMs;
    if (isQuery) this.#charge(heldMs);
    const [ifRunning, otherwise] = [heldUpWrites(job.question, heldMs), waitedTooLong(job.question, heldMs)];
    this.#giveUp(job, { ifRunning, else: otherwise });
    return APPLY_PATIENCE_MS;
  }

  /** For how much of the last `ranMs` writes have waited for the running question. A dry run does not wait for itself. */
  #heldMs({ kind }: Question, ranMs: number): number {
    const waitedMs = ({ sinceMs, blockedMs }: Wait): number =>
      kind === "dryRun" && blockedMs !== undefined ? blockedMs() : this.#clock.nowMs() - sinceMs;
    return Math.min(ranMs, Math.max(0, ...[...this.#waits].map(waitedMs)));
  }

  #charge(heldMs: number): void {
    const nowMs = this.#clock.nowMs();
    this.#allowance.take(heldMs, nowMs);
    const pauseMs = this.#allowance.pauseMs(nowMs);
    if (pauseMs === 0 || this.#pause !== null) return;
    this.#pause = this.#clock.setTimer(pauseMs, () => {
      this.#pause = null;
      this.#onResume();
    });
  }

  #onDeadline(job: QuestionJob, timeoutMs: number): void {
    const { question } = job;
    this.#giveUp(job, {
      ifRunning: ranTooLong(question, timeoutMs),
      else: waitedTooLong(question, timeoutMs),
    });
  }

  #giveUp(job: QuestionJob, errors: { readonly ifRunning: TrivetError; readonly else: TrivetError }): void {
    if (job.isSettled) return;
    if (job.sentAs > 0) this.#keeper.cancel(job.sentAs);
    const isRunning = job.sentAs > 0 && this.#keeper.runningJob === job.sentAs;
    settleQuestion(job, () => job.reject(isRunning ? errors.ifRunning : errors.else));
    this.#jobs.drop(job);
    if (isRunning) this.#end();
  }

  /** The one that runs: from now on the worker owes another one's start. */
  #end(): void {
    this.#stall.excused();
    this.#keeper.restart();
  }
}

/** For how long queries may hold up writes: `APPLY_PATIENCE_MS` at once, and `HOLD_UP_SHARE` of the time if they do it again and again. */
export class HoldUpAllowance {
  #leftMs = APPLY_PATIENCE_MS;
  #asOfMs: number;

  constructor(nowMs: number) {
    this.#asOfMs = nowMs;
  }

  leftMs(nowMs: number): number {
    const gainedMs = (nowMs - this.#asOfMs) * HOLD_UP_SHARE;
    this.#leftMs = Math.min(APPLY_PATIENCE_MS, this.#leftMs + gainedMs);
    this.#asOfMs = nowMs;
    return this.#leftMs;
  }

  /** They have held them up for `ms`. */
  take(ms: number, nowMs: number): void {
    this.#leftMs = Math.max(0, this.leftMs(nowMs) - ms);
  }

  /** How long it takes until a query may begin; 0 if one may now. */
  pauseMs(nowMs: number): number {
    return Math.max(0, HOLD_UP_MS_MIN - this.leftMs(nowMs)) / HOLD_UP_SHARE;
  }
}

/**
 * For how long the worker has done nothing of what it has to do. That a caller gives up does not end it: a thread that hangs in the disk
 * cannot be ended, so only a word of it, or of the next one, shows that the work goes on.
 */
export class StallTimer {
  readonly #clock: Pick<Clock, "nowMs">;
  /** Null while nothing is to be done. */
  #sinceMs: number | null = null;
  #activity = { seen: "", sinceMs: Number.NEGATIVE_INFINITY };

  constructor(clock: Pick<Clock, "nowMs">) {
    this.#clock = clock;
  }

  get ms(): number {
    return this.#sinceMs === null ? 0 : this.#clock.nowMs() - this.#sinceMs;
  }

  /** For how much of `ms` the result of `activity` has not changed. Exact to the interval between two calls. */
  hungMs(activity: () => string): number {
    const { ms } = this;
    // Most jobs are answered sooner, and are not worth the system calls.
    if (ms < APPLY_PATIENCE_MS) return 0;
    const [seen, nowMs] = [activity(), this.#clock.nowMs()];
    if (seen !== this.#activity.seen) this.#activity = { seen, sinceMs: nowMs };
    return Math.min(ms, nowMs - this.#activity.sinceMs);
  }

  /** There is something to be done. */
  asked(): void {
    this.#sinceMs ??= this.#clock.nowMs();
  }

  /** Some of it is done; `isIdle`: all of it. */
  answered(isIdle: boolean): void {
    this.#sinceMs = isIdle ? null : this.#clock.nowMs();
  }

  /** So far the worker was busy with what may take its time. */
  excused(): void {
    this.#sinceMs = this.#clock.nowMs();
  }
}
