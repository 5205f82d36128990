import { LRUCache } from "lru-cache";
import type { Context } from "../../../platform/async/context.ts";
import type { Timeout } from "../../../platform/async/scope.ts";
import { invariant } from "../../../platform/invariant.ts";
import type { TrivetError } from "../../../platform/trivet-error.ts";
import { batchLength } from "../../replica/batch-weight.ts";
import type { Deadline } from "../../replica/deadline.ts";
import type { Applied, Progress } from "../../replica/member/proposals.ts";
import { type Batch, type BatchedWrite, FLOWS_KEPT, flowOf } from "../../replica/proposal.ts";
import { overloaded, writeTimeout } from "../../replica/sql-errors.ts";
import type { CommandResult, Write } from "../../store/data/types.ts";

const WAITING_MAX = 4096;
/**
 * How long a batch waits for the previous one. The wait is limited because that batch's messages may have been lost, and because the leader
 * cancels an expensive write only if it sees other writes waiting.
 */
const OVERTAKE_MS = 50;
/** After a round with this many writers, the next batch waits up to `lingerMs` for as many, because busy clients write again at once. */
const LINGER_WRITERS_MIN = 4;
/**
 * More than one batch is in flight only while a batch is slow. Each needs one of the node's sessions, so `inFlightMax` leaves some for the
 * other kinds. The stream has only one batch: a sale then waits for at most one batch of messages from each box, and a box's steps are applied
 * in order. The stream does not linger, because devices send at their own pace.
 */
const PACE = {
  sql: { inFlightMax: 16, lingerMs: 2 },
  kv: { inFlightMax: 16, lingerMs: 2 },
  stream: { inFlightMax: 1, lingerMs: 0 },
};
const IN_FLIGHT_PER_FLOW_MAX = 4;
/** A flow counts as fast once one of its writes has taken less than this. Half of the batches in flight are reserved for fast flows. */
const FAST_MS = 250;

interface WriteBatcherOptions extends Pick<Context, "scope" | "clock"> {
  readonly of: Write["kind"];
  /** See `LeaderClient.propose`. */
  readonly propose: (batch: Batch, deadline: Deadline, progress: Progress) => Promise<Applied>;
  /** Returns the error for a write whose deadline has passed before it could enter a log. */
  readonly notStarted: () => TrivetError;
}

interface Waiting {
  readonly write: BatchedWrite;
  readonly flow: string;
  readonly deadline: Deadline;
  readonly resolve: (result: CommandResult) => void;
  readonly reject: (error: unknown) => void;
}

/**
 * Joins this node's writes of one kind into batches, because a Raft round has a high fixed cost. A write that finds no batch in flight is
 * sent at once, as a batch of one. Writes that arrive meanwhile form the next batch (like Nagle's algorithm, RFC 896).
 *
 * No write fails because of another in its batch:
 *
 * - The leader may take only the first few writes. It says which of the others it refuses, and the rest are sent again.
 * - A batch lasts until the latest deadline of its writes. Each other write fails at its own, and the leader refuses it from then on.
 *
 * Once a batch is slow or has been cut short, each flow (see `flowOf`) gets batches of its own, so that the leader can let them take turns.
 */
export class WriteBatcher {
  readonly #options: WriteBatcherOptions;
  readonly #timer: Timeout;
  #waiting: Waiting[] = [];
  /** The earliest deadline in `#waiting`. */
  #expiresMs = Number.POSITIVE_INFINITY;
  readonly #inFlight = new Set<readonly Waiting[]>();
  /** The newest round, while it is in flight. A round is the batches that are sent together. */
  #newest: { readonly sentMs: number } | null = null;
  #linger = { writers: 0, endMs: 0 };
  #isFlushDue = false;
  /** True if the leader has left writes of a batch. They are sent again at once. */
  #wasCutShort = false;
  readonly #fastFlows = new LRUCache<string, true>({ max: FLOWS_KEPT });

  constructor(options: WriteBatcherOptions) {
    this.#options = options;
    this.#timer = options.scope.timeout();
    options.scope.defer(this.#flush);
  }

  /** Resolves with the write's own result. Rejects like `SqlService.execute`. */
  write(write: BatchedWrite, deadline: Deadline): Promise<CommandResult> {
    if (this.#waiting.length >= WAITING_MAX) return Promise.reject(overloaded());
    return new Promise((resolve, reject) => {
      this.#waiting.push({ write, flow: flowOf(write), deadline, resolve, reject });
      this.#expiresMs = Math.min(this.#expiresMs, deadline.atMs);
      this.#schedule();
    });
  }

  /** The time at which the next batch may be sent. */
  get #sendMs(): number {
    // A closed scope has no timers, so no write may wait. `propose` knows which error they get.
    if (this.#options.scope.isClosed) return Number.NEGATIVE_INFINITY;
    if (!this.#waiting.some(({ flow }) => this.#hasRoom(flow))) return Number.POSITIVE_INFINITY;
    if (this.#wasCutShort) return Number.NEGATIVE_INFINITY;
    if (this.#newest !== null) return this.#newest.sentMs + OVERTAKE_MS;
    return this.#waiting.length < this.#linger.writers ? this.#linger.endMs : Number.NEGATIVE_INFINITY;
  }

  #schedule(): void {
    if (this.#isFlushDue || this.#waiting.length === 0) return;
    const { clock } = this.#options;
    const leftMs = Math.min(this.#sendMs, this.#expiresMs) - clock.nowMs();
    if (leftMs > 0) this.#timer.setIfSooner(leftMs, this.#flush);
    else {
      // Wait until the end of the turn, so that requests that have arrived together share a batch.
      this.#isFlushDue = true;
      clock.defer(this.#flush);
    }
  }

  readonly #flush = (): void => {
    const { clock, notStarted } = this.#options;
    const nowMs = clock.nowMs();
    this.#isFlushDue = false;
    this.#timer.cancel();
    if (nowMs >= this.#expiresMs) this.#waiting = withoutExpired(this.#waiting, notStarted);
    if (nowMs >= this.#sendMs && this.#waiting.length > 0) void this.#sendRound(this.#takeBatches(), nowMs);
    this.#expiresMs = earliestMs(this.#waiting);
    this.#schedule();
  };

  /** True if the flow may send a batch, beside those in flight and `planned` more. */
  #hasRoom(flow: string, planned = 0): boolean {
    const { of, scope } = this.#options;
    if (scope.isClosed) return true;
    const share = flow === "" || this.#fastFlows.has(flow) ? 1 : 1 / 2;
    if (this.#inFlight.size + planned >= share * PACE[of].inFlightMax) return false;
    return [...this.#inFlight].filter(([first]) => first?.flow === flow).length < IN_FLIGHT_PER_FLOW_MAX;
  }

  #takeBatches(): readonly (readonly Waiting[])[] {
    const groups =
      this.#inFlight.size > 0 || this.#wasCutShort ? groupByFlow(this.#waiting) : [this.#waiting];
    this.#wasCutShort = false;
    const batches: Waiting[][] = [];
    for (const group of groups)
      if (this.#hasRoom(group[0]?.flow ?? "", batches.length))
        batches.push(
          group.slice(
            0,
            batchLength(group, ({ write }) => write),
          ),
        );
    const taken = new Set(batches.flat());
    this.#waiting = this.#waiting.filter((waiting) => !taken.has(waiting));
    return batches;
  }

  async #sendRound(batches: readonly (readonly Waiting[])[], sentMs: number): Promise<void> {
    const sent = { sentMs };
    this.#newest = sent;
    await Promise.all(batches.map((batch) => this.#send(batch)));
    if (this.#newest === sent) this.#newest = null;
    const writers = batches.flat().length + this.#waiting.length;
    if (writers >= LINGER_WRITERS_MIN)
      this.#linger = { writers, endMs: this.#options.clock.nowMs() + PACE[this.#options.of].lingerMs };
    this.#schedule();
  }

  async #send(batch: readonly Waiting[]): Promise<void> {
    if (batch.length > 1) {
      // mark: write-batcher: writes share a batch
    }
    this.#inFlight.add(batch);
    const { clock } = this.#options;
    const sentMs = clock.nowMs();
    const left = await this.#attempt(batch);
    this.#inFlight.delete(batch);
    if (left.length === 0 && clock.nowMs() - sentMs < FAST_MS)
      for (const { flow } of batch) this.#fastFlows.set(flow, true);
    if (left.length > 0) {
      this.#waiting.unshift(...left);
      this.#expiresMs = earliestMs(this.#waiting);
      this.#wasCutShort = true;
    }
    // There is room for another batch, although this round may go on.
    if (this.#inFlight.size > 0) this.#schedule();
  }

  /** Proposes the writes as one batch, and settles those that it can. Returns the others, which are certain not to have been applied. */
  async #attempt(batch: readonly Waiting[]): Promise<readonly Waiting[]> {
    const { of, propose, scope, notStarted } = this.#options;
    const writes = batch.map(({ write }) => write);
    const deadlines = batch.map(({ deadline }) => deadline);
    const latest = deadlines.reduce((a, b) => (b.atMs > a.atMs ? b : a));
    const progress = { mayBeApplied: false };
    const timer = scope.timeout();
    const expire = (all: readonly Waiting[]): void => {
      const open = withoutExpired(all, progress.mayBeApplied ? writeTimeout : notStarted);
      if (open.length > 0) timer.set(earliestMs(open) - scope.clock.nowMs(), () => expire(open));
    };
    expire(batch.filter(({ deadline }) => deadline.atMs < latest.atMs));
    try {
      return settle(
        batch,
        await propose({ kind: "batch", session: null, of, writes, deadlines }, latest, progress),
      );
    } catch (error) {
      for (const { reject } of batch) reject(error);
      return [];
    } finally {
      timer.cancel();
    }
  }
}

/** Gives each write its result or its refusal, and returns the writes that have neither. */
function settle(batch: readonly Waiting[], { result: [result], refusals = [] }: Applied): readonly Waiting[] {
  invariant(result?.kind === "batch", "a batch has a result of another kind");
  const { results } = result;
  for (const [nth, each] of results.entries()) batch[nth]?.resolve(each);
  return batch.slice(results.length).filter(({ reject }, nth) => {
    const refusal = refusals[results.length + nth] ?? null;
    if (refusal !== null) reject(refusal);
    else {
      // mark: write-batcher: the leader has left a write for the next batch
    }
    return refusal === null;
  });
}

function groupByFlow(writes: readonly Waiting[]): readonly (readonly Waiting[])[] {
  return [...Map.groupBy(writes, ({ flow }) => flow).values()];
}

/** Rejects the writes whose deadline has passed, and returns the others. */
function withoutExpired(writes: readonly Waiting[], error: () => TrivetError): Waiting[] {
  return writes.filter(({ deadline, reject }) => !deadline.hasPassed || void reject(error()));
}

function earliestMs(writes: readonly Waiting[]): number {
  return Math.min(...writes.map(({ deadline }) => deadline.atMs));
}
