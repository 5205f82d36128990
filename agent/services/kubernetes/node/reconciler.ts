import type { Context } from "../../../platform/async/context.ts";
import { messageOf } from "../../../platform/trivet-error.ts";

/** A completed task is repeated after this long, since its effect may have been undone. */
const REPEAT_MS = 3_600_000;
const RETRY_MS_MIN = 1_000;
const RETRY_MS_MAX = 60_000;
/** Brief failures are common while a box starts, so a failure is reported only after this long. */
export const REPORT_DELAY_MS = 30_000;

interface Job {
  /** The input of the last attempt, as JSON. */
  input: string | null;
  /** True if the last attempt with this input succeeded. */
  isDone: boolean;
  isRunning: boolean;
  endedMs: number;
  failure: { readonly sinceMs: number; readonly message: string; readonly isReported: boolean } | null;
}

/** The reconcile loop of a box passes this to each of its parts. */
export interface LoopContext extends Context {
  readonly nodeId: string;
  readonly reconciler: Reconciler;
  /** Schedules a round of the reconcile loop. */
  readonly onChange: () => void;
}

/** `running` also covers a task whose input has changed while an attempt with the old input is still in progress. */
type JobState = "running" | "done" | "failed";

/**
 * Lets a loop repeatedly declare the desired state without blocking. Each task has a name, and an input that describes its goal. A task
 * runs when its input changes, and is retried with backoff if it fails. Tasks run independently of each other.
 */
export class Reconciler {
  readonly #context: Pick<Context, "clock" | "logger">;
  readonly #onEnded: () => void;
  readonly #retryMsMax: number;
  readonly #jobs = new Map<string, Job>();
  readonly #wanted = new Set<string>();

  /** `onEnded` is called after each attempt. */
  constructor(context: Pick<Context, "clock" | "logger">, onEnded: () => void, retryMsMax = RETRY_MS_MAX) {
    this.#retryMsMax = retryMsMax;
    this.#context = context;
    this.#onEnded = onEnded;
  }

  /** One message for each task that has been failing for a while. */
  get problems(): readonly string[] {
    return [...this.#jobs].flatMap(([name, { failure }]) =>
      failure?.isReported ? [`Cannot ${name}: ${failure.message}`] : [],
    );
  }

  /** True while any task is waiting for a retry. */
  get hasFailures(): boolean {
    return this.#jobs.values().some(({ failure }) => failure !== null);
  }

  /**
   * Starts `work` if it is due. `name` is a verb phrase, since a failure is reported as "Cannot <name>". A failing task is retried every
   * second for `urgentMs`, and only then backs off.
   */
  ensure(
    name: string,
    input: unknown,
    work: () => Promise<unknown>,
    repeatMs = REPEAT_MS,
    urgentMs = 0,
  ): JobState {
    const job = this.#jobs.getOrInsert(name, {
      input: null,
      isDone: false,
      isRunning: false,
      endedMs: 0,
      failure: null,
    });
    this.#wanted.add(name);
    const text = JSON.stringify(input);
    const { failure, endedMs } = job;
    // The retry delay equals the time that the task has been failing, which gives exponential backoff.
    const waitMs = failure
      ? Math.min(Math.max(endedMs - failure.sinceMs - urgentMs, RETRY_MS_MIN), this.#retryMsMax)
      : repeatMs;
    if (!job.isRunning && (job.input !== text || this.#context.clock.nowMs() >= endedMs + waitMs))
      void this.#run(name, job, text, work);
    if (job.isDone && job.input === text) return "done";
    return job.failure !== null && !job.isRunning ? "failed" : "running";
  }

  /** Keeps `sweep` from forgetting a task and its failure history, without starting the task in this round. */
  keep(name: string): void {
    this.#wanted.add(name);
  }

  /** Call this after each round. It forgets the tasks that the round did not request, so they run again if they are requested later. */
  sweep(): void {
    for (const [name, { isRunning }] of this.#jobs)
      if (!this.#wanted.has(name) && !isRunning) this.#jobs.delete(name);
    this.#wanted.clear();
  }

  async #run(name: string, job: Job, input: string, work: () => Promise<unknown>): Promise<void> {
    Object.assign(job, { input, isRunning: true, isDone: job.isDone && job.input === input });
    try {
      await work();
      Object.assign(job, { isDone: true, failure: null });
    } catch (error) {
      const nowMs = this.#context.clock.nowMs();
      const sinceMs = job.failure?.sinceMs ?? nowMs;
      const failure = { sinceMs, message: messageOf(error), isReported: nowMs - sinceMs >= REPORT_DELAY_MS };
      const isNew =
        failure.isReported && !(job.failure?.isReported && job.failure.message === failure.message);
      this.#context.logger.log(isNew ? "warn" : "debug", `Cannot ${name}.`, { reason: error });
      Object.assign(job, { isDone: false, failure });
    }
    Object.assign(job, { isRunning: false, endedMs: this.#context.clock.nowMs() });
    this.#onEnded();
  }
}
