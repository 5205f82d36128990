import { type Clock, pause } from "../../platform/clock.ts";
import { errorTraits } from "../../platform/errors.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import type { Deadline } from "../deadline.ts";
import type { RequestOptions, Send, Transport } from "../ports.ts";
import { isAnswerLost, overloaded, stopping } from "../sql-errors.ts";

/** Another node with a copy of the data. */
export interface CopyHolder {
  readonly nodeId: string;
  /** It says so, and follows a leader, or is one. Any other is asked where none of these answers. */
  readonly isSound: boolean;
}

interface CopyClientOptions {
  /** Who has the data, as far as this node knows; in the order in which it asks them, all else being equal: each node has another. */
  readonly holders: () => readonly CopyHolder[];
  readonly transport: Pick<Transport, "request">;
  readonly clock: Clock;
}

export interface CopyPatience {
  readonly deadline: Deadline;
  /**
   * How long one node is waited for that says nothing. Left out: for a while, since it says now and then that it is at work, and twice as
   * long each time that it did not, or its answer took longer on its way.
   */
  readonly tryMs?: number;
}

/** More than a large answer takes on its way in a usual network. */
const SILENCE_MS_MIN = 3_000;
/** How long to wait before everyone is asked again after all have refused, or nobody was there. */
const RETRY_MS = 100;

/**
 * Reads on nodes that have the data, for one that has not. One is asked after the other, until one answers: the one of which this node
 * waits for the fewest answers first. So the load is spread, and whoever asks for one thing after the other mostly asks the same node.
 */
export class CopyClient {
  readonly #options: CopyClientOptions;
  /** How many answers this node waits for, by node. */
  readonly #waiting = new Map<string, number>();

  constructor(options: CopyClientOptions) {
    this.#options = options;
  }

  /**
   * Runs `exchange` with one node after the other. Rejects with what the node that was asked says of the request. Where none can answer, at the deadline: with `not-serving`, or
   * `timeout`.
   */
  async ask<T>(options: CopyPatience, exchange: (send: Send) => Promise<T>): Promise<T> {
    const { clock } = this.#options;
    const { deadline, tryMs } = options;
    // Every wait ends soon by itself.
    const { signal } = new AbortController();
    const refused = new Set<string>();
    let refusal: TrivetError | null = null;
    for (let silenceMs = SILENCE_MS_MIN; ; ) {
      if (deadline.hasPassed) throw unanswered(refusal);
      const nodeId = this.#best(refused);
      if (nodeId === null) {
        // They may have had passing reasons.
        refused.clear();
        await pause(clock, Math.min(RETRY_MS, deadline.remainingMs), signal);
        continue;
      }
      const timeoutMs = deadline.remainingMs;
      const patience =
        tryMs === undefined ? { timeoutMs, silenceMs } : { timeoutMs: Math.min(timeoutMs, tryMs) };
      try {
        return await exchange((method, body) => this.#request(nodeId, method, body, { ...patience, signal }));
      } catch (error) {
        if (!isTrivetError(error)) throw error;
        if (error.code === "bus-closed") throw stopping(error);
        if (error.code === "too-many-requests") throw overloaded(error);
        const { retry } = errorTraits(error.code);
        if (retry !== "resend" && retry !== "other-node") throw error;
        if (isAnswerLost(error)) silenceMs *= 2;
        refused.add(nodeId);
        refusal = error;
      }
    }
  }

  /** Null if there is nobody else. */
  #best(refused: ReadonlySet<string>): string | null {
    const rank = ({ nodeId, isSound }: CopyHolder): number =>
      isSound ? (this.#waiting.get(nodeId) ?? 0) : Number.POSITIVE_INFINITY;
    const open = this.#options.holders().filter(({ nodeId }) => !refused.has(nodeId));
    let best: CopyHolder | null = null;
    for (const holder of open) if (best === null || rank(holder) < rank(best)) best = holder;
    return best?.nodeId ?? null;
  }

  async #request(
    nodeId: string,
    method: string,
    body: Uint8Array,
    options: RequestOptions,
  ): Promise<Uint8Array> {
    this.#waiting.set(nodeId, (this.#waiting.get(nodeId) ?? 0) + 1);
    try {
      return await this.#options.transport.request(nodeId, method, body, options);
    } finally {
      const left = (this.#waiting.get(nodeId) ?? 1) - 1;
      if (left > 0) this.#waiting.set(nodeId, left);
      else this.#waiting.delete(nodeId);
    }
  }
}

function unanswered(refusal: TrivetError | null): TrivetError {
  if (refusal !== null && isAnswerLost(refusal)) {
    return new TrivetError(
      "timeout",
      "This node has no replica, and the request to other nodes timed out. Try again.",
      { cause: refusal },
    );
  }
  const why = refusal === null ? "no node with a replica is reachable" : refusal.message;
  return new TrivetError(
    "not-serving",
    `This node has no replica, and no other node could serve the read (${why}). Check \`trivet status\`, then try again.`,
    { cause: refusal },
  );
}
