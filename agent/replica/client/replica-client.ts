import { type Clock, pause } from "../../platform/clock.ts";
import { errorTraits } from "../../platform/errors.ts";
import { isTrivetError, TrivetError } from "../../platform/trivet-error.ts";
import type { Deadline } from "../deadline.ts";
import type { RequestOptions, Send, Transport } from "../ports.ts";
import { isResponseLost, overloaded, stopping } from "../sql-errors.ts";

/** Another node that has a replica. */
export interface ReplicaHolder {
  readonly nodeId: string;
  /** The node reports a usable replica, and is the leader or follows one. Other nodes are tried only if no such node responds. */
  readonly isSound: boolean;
}

interface ReplicaClientOptions {
  /** Returns the known nodes with a replica, in order of preference. Each node uses a different order. */
  readonly holders: () => readonly ReplicaHolder[];
  readonly transport: Pick<Transport, "request">;
  readonly clock: Clock;
}

export interface ReadTimeouts {
  readonly deadline: Deadline;
  /**
   * The timeout for one attempt. If omitted, an attempt lasts as long as the other node keeps sending progress notices. The allowed silence
   * then doubles after each lost response.
   */
  readonly tryMs?: number;
}

/** Longer than a large response takes to transfer on a typical network. */
const SILENCE_MS_MIN = 3_000;
/** The delay before the next round of attempts, after all nodes have failed or none was available. */
const RETRY_MS = 100;

/**
 * Sends reads to nodes that have a replica, on behalf of a node that has none. Tries one node at a time, starting with the node that has
 * the fewest pending requests. This spreads the load, while sequential reads mostly go to the same node.
 */
export class ReplicaClient {
  readonly #options: ReplicaClientOptions;
  /** The number of pending requests, by node ID. */
  readonly #waiting = new Map<string, number>();

  constructor(options: ReplicaClientOptions) {
    this.#options = options;
  }

  /**
   * Runs `exchange` against each node in turn until one succeeds. An error that cannot be retried is passed on. Rejects with `not-serving`
   * or `timeout` if no node has responded by the deadline.
   */
  async ask<T>(options: ReadTimeouts, exchange: (send: Send) => Promise<T>): Promise<T> {
    const { clock } = this.#options;
    const { deadline, tryMs } = options;
    // The signal is never aborted, because every wait has a short timeout.
    const { signal } = new AbortController();
    const refused = new Set<string>();
    let refusal: TrivetError | null = null;
    for (let silenceMs = SILENCE_MS_MIN; ; ) {
      if (deadline.hasPassed) throw unanswered(refusal);
      const nodeId = this.#best(refused);
      if (nodeId === null) {
        // The failures may have been temporary.
        refused.clear();
        await pause(clock, Math.min(RETRY_MS, deadline.remainingMs), signal);
        continue;
      }
      const timeoutMs = deadline.remainingMs;
      const timeouts =
        tryMs === undefined ? { timeoutMs, silenceMs } : { timeoutMs: Math.min(timeoutMs, tryMs) };
      try {
        return await exchange((method, body) => this.#request(nodeId, method, body, { ...timeouts, signal }));
      } catch (error) {
        if (!isTrivetError(error)) throw error;
        if (error.code === "bus-closed") throw stopping(error);
        if (error.code === "too-many-requests") throw overloaded(error);
        const { retry } = errorTraits(error.code);
        if (retry !== "resend" && retry !== "other-node") throw error;
        if (isResponseLost(error)) silenceMs *= 2;
        refused.add(nodeId);
        refusal = error;
      }
    }
  }

  /** Returns null if no node is left to try. */
  #best(refused: ReadonlySet<string>): string | null {
    const rank = ({ nodeId, isSound }: ReplicaHolder): number =>
      isSound ? (this.#waiting.get(nodeId) ?? 0) : Number.POSITIVE_INFINITY;
    const open = this.#options.holders().filter(({ nodeId }) => !refused.has(nodeId));
    let best: ReplicaHolder | null = null;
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
  if (refusal !== null && isResponseLost(refusal)) {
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
