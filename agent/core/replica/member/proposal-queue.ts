import type { Clock, Timer } from "../../../platform/clock.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import type { Deadline } from "../deadline.ts";
import { flowOf, proposalsOf, type Submission } from "../proposal.ts";

/** Requests are rejected this long before their deadline, so that the caller gets a definite error before its own timeout fires. */
const MARGIN_MS = 3;

/** How long a request with this deadline may still wait in the queue. */
export function msToEnter(deadline: Deadline): number {
  return Math.max(0, deadline.remainingMs - MARGIN_MS);
}

/** The reasons why the log cannot take more writes. */
const BRAKES = {
  snapshot: "The Raft log is full until another node has received a snapshot",
  database: "The leader's database is still applying earlier writes",
  majority: "A quorum has not yet stored earlier writes",
};
export type Brake = keyof typeof BRAKES;

interface ProposalQueueOptions {
  readonly clock: Clock;
  /** Returns why the log cannot take more writes, or null. Used for the error message when a request times out. */
  readonly brake: () => Brake | null;
}

interface Waiting<Result> {
  readonly sinceMs: number;
  readonly timer: Timer;
  readonly resolve: (result: Result) => void;
  readonly reject: (error: unknown) => void;
}

/**
 * Requests that wait to enter the leader's log, first in, first out. The exception is a flow (see `flowOf`) that has just had a slow write: it
 * goes to the back. A request is rejected if it is still waiting at its deadline.
 */
export class ProposalQueue<
  Request extends { readonly proposal: Submission; readonly deadline: Deadline },
  Result,
> {
  readonly #options: ProposalQueueOptions;
  readonly #waiting = new Map<Request, Waiting<Result>>();
  /** The flow of the latest slow write, until the queue is empty. */
  #slowFlow: string | null = null;

  constructor(options: ProposalQueueOptions) {
    this.#options = options;
  }

  get size(): number {
    return this.#waiting.size;
  }

  has(request: Request): boolean {
    return this.#waiting.has(request);
  }

  /** Iterates over the waiting requests in order. The iterator also yields requests that are added or moved during the iteration. */
  requests(): IterableIterator<Request> {
    return this.#waiting.keys();
  }

  /** How long the oldest request other than `except` has waited, in milliseconds. 0 if there is none. */
  waitedMs(except: Request | null): number {
    const nowMs = this.#options.clock.nowMs();
    let oldestMs = nowMs;
    for (const [request, { sinceMs }] of this.#waiting)
      if (request !== except) oldestMs = Math.min(oldestMs, sinceMs);
    return nowMs - oldestMs;
  }

  /** Queues a request. The promise settles when `settle` or `reject` is called for it, or rejects with `store-busy` at its deadline. */
  add(request: Request): Promise<Result> {
    const { clock, brake } = this.#options;
    return new Promise((resolve, reject) => {
      const timer = clock.setTimer(msToEnter(request.deadline), () =>
        this.reject(request, timedOut(brake())),
      );
      this.#waiting.set(request, { sinceMs: clock.nowMs(), timer, resolve, reject });
    });
  }

  /** Dequeues the request and settles it with the outcome of `enter`. Returns that result, or null if `enter` throws or does not run. */
  settle(request: Request, enter: () => Result): Result | null {
    const waiting = this.#take(request);
    if (waiting === undefined) return null;
    try {
      const result = enter();
      waiting.resolve(result);
      return result;
    } catch (error) {
      waiting.reject(error);
      return null;
    }
  }

  reject(request: Request, error: unknown): void {
    this.#take(request)?.reject(error);
  }

  /** Moves the requests of a flow behind all others, and keeps their order. Call this once a slow write of that flow has been applied. */
  giveWay(slowFlow: string): void {
    // mark: replica: a slow write's flow gives way to the others
    this.#slowFlow = this.size > 0 ? slowFlow : null;
    for (const [request, waiting] of [...this.#waiting].filter(([request]) => this.isSlow(request))) {
      this.#waiting.delete(request);
      this.#waiting.set(request, waiting);
    }
  }

  /** True if the request has a write of the flow that has last given way. */
  isSlow({ proposal }: Request): boolean {
    return this.#slowFlow !== null && proposalsOf(proposal).some((each) => flowOf(each) === this.#slowFlow);
  }

  #take(request: Request): Waiting<Result> | undefined {
    const waiting = this.#waiting.get(request);
    waiting?.timer.cancel();
    this.#waiting.delete(request);
    if (this.size === 0) this.#slowFlow = null;
    return waiting;
  }
}

export function timedOut(brake: Brake | null): TrivetError {
  const advice =
    brake === null ? "Increase the timeout, or try again later" : `${BRAKES[brake]}. Try again later`;
  return new TrivetError("store-busy", `The write timed out and was not applied. ${advice}.`);
}
