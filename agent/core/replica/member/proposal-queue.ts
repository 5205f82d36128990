import { LRUCache } from "lru-cache";
import type { Clock, Timer } from "../../../platform/clock.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import type { Deadline } from "../deadline.ts";
import { FLOWS_KEPT, flowOf, type Proposal, proposalsOf, type Submission } from "../proposal.ts";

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
  clock: "The leader's clock has jumped, and the leader is asking the other nodes for the time",
  migration: "A migration is changing the schema",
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
 * Requests that wait to enter the leader's log, first in, first out. After a slow write, the queue is sorted by `rank`, so
 * that a client with many slow writes holds up no other. A request is rejected if it is still waiting at its deadline.
 */
export class ProposalQueue<
  Request extends { readonly proposal: Submission; readonly deadline: Deadline },
  Result,
> {
  readonly #options: ProposalQueueOptions;
  readonly #waiting = new Map<Request, Waiting<Result>>();
  /** The flow of the latest slow write, until the queue is empty. */
  #slowFlow: string | null = null;
  readonly #fastFlows = new LRUCache<string, true>({ max: FLOWS_KEPT });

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
  requests(): MapIterator<Request> {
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

  /** True if an SQL write of another flow waits. */
  hasOtherThan(flow: string): boolean {
    const isOther = (write: Proposal): boolean => write.kind === "sql" && flowOf(write) !== flow;
    return this.requests().some(({ proposal }) => proposalsOf(proposal).some(isOther));
  }

  /** True if the flow's last dry run was not slow. */
  isFast(flow: string): boolean {
    return this.#fastFlows.has(flow);
  }

  /** Call this with the writes of a dry run that was not slow. */
  ranFast(writes: readonly Proposal[]): void {
    for (const write of writes) this.#fastFlows.set(flowOf(write), true);
  }

  /** Sorts the queue by `rank`. Call this once a slow write of that flow (see `flowOf`) has been applied. */
  giveWay(slowFlow: string): void {
    // mark: replica: a slow write's flow gives way to the others
    this.#fastFlows.delete(slowFlow);
    this.#slowFlow = this.size > 0 ? slowFlow : null;
    const ranked = Array.from(this.#waiting, ([request, waiting]) => ({
      request,
      waiting,
      rank: this.rank(request),
    }));
    this.#waiting.clear();
    for (const { request, waiting } of ranked.sort((a, b) => a.rank - b.rank))
      this.#waiting.set(request, waiting);
  }

  /** Returns 0 if the request's flows have been fast, 2 if one of them was the last to be slow, and otherwise 1. All are 0 until a write is slow. */
  rank({ proposal }: Request): number {
    if (this.#slowFlow === null) return 0;
    const flows = proposalsOf(proposal).map(flowOf);
    if (flows.includes(this.#slowFlow)) return 2;
    return flows.every((flow) => flow === "" || this.#fastFlows.has(flow)) ? 0 : 1;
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
