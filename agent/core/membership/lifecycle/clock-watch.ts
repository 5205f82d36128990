import type { Context } from "../../../platform/async/context.ts";
import { uint } from "../../../platform/encoding/codec.ts";
import { isTrivetError } from "../../../platform/trivet-error.ts";
import type { Transport } from "../../replica/ports.ts";

/** The request for another node's wall clock time. It also carries the sender's time. */
const METHOD = "clock";
const TIMEOUT_MS = 2_000;
const TICK_MS = 5_000;
/** The interval between polls of another node's clock. It can be long, because a node whose clock jumps notifies the others. */
const POLL_MS = 300_000;
const JUMP_MS_MIN = 1_000;
/** Clocks disagree if they are at least this far apart. Synchronized clocks are much closer. */
const OFF_MS_MIN = 60_000;

interface ClockWatchOptions extends Omit<Context, "random"> {
  readonly bus: Pick<Transport, "request" | "handle">;
  readonly nodeId: string;
  /** Returns the other reachable nodes of the cluster. */
  readonly others: () => readonly string[];
}

interface Poll {
  readonly atMs: number;
  /** The peer's wall clock minus this node's monotonic clock; null until the peer has responded. */
  aheadMs: number | null;
}

const NEVER_POLLED: Poll = { atMs: Number.NEGATIVE_INFINITY, aheadMs: null };

interface KnownClock {
  readonly id: string;
  readonly aheadMs: number;
}

/** Compares the wall clocks of the nodes. The time of the majority is considered correct. */
export class ClockWatch {
  readonly #options: ClockWatchOptions;
  readonly #others = new Map<string, Poll>();
  /** This node's wall clock minus its monotonic clock. */
  #ownMs: number;
  #isOff = false;

  constructor(options: ClockWatchOptions) {
    const { bus, scope, clock } = options;
    this.#options = options;
    this.#ownMs = clock.wallMs() - clock.nowMs();
    scope.defer(
      bus.handle(METHOD, async (from, body) => {
        const known = this.#others.get(from);
        if (known !== undefined) known.aheadMs = uint.decode(body) - clock.nowMs();
        return uint.encode(clock.wallMs());
      }),
    );
    scope.every(TICK_MS, () => this.#tick(), 0);
  }

  /** Returns how far the node's clock is ahead of the majority, or behind if negative. Returns 0 if it agrees or there is no majority. */
  offMs(nodeId = this.#options.nodeId): number {
    const { clocks, agreedMs } = this.#compare();
    if (agreedMs === null) return 0;
    const offMs = (clocks.find(({ id }) => id === nodeId)?.aheadMs ?? agreedMs) - agreedMs;
    return Math.abs(offMs) < OFF_MS_MIN ? 0 : Math.round(offMs);
  }

  /** The spread between the clocks if no majority agrees on the time; otherwise 0. */
  get apartMs(): number {
    const { clocks, agreedMs } = this.#compare();
    const times = clocks.map(({ aheadMs }) => aheadMs);
    return agreedMs === null ? Math.round(Math.max(...times) - Math.min(...times)) : 0;
  }

  /** Returns the known clocks, and `agreedMs`: the majority's wall clock minus this node's monotonic clock, or null without a majority. */
  #compare(): { readonly clocks: readonly KnownClock[]; readonly agreedMs: number | null } {
    this.#followOwn();
    const clocks = [...this.#known, { id: this.#options.nodeId, aheadMs: this.#ownMs }];
    const sorted = clocks.map(({ aheadMs }) => aheadMs).sort((a, b) => a - b);
    // If a majority of the clocks agree, the median is one of them.
    const middle = sorted[sorted.length >> 1] ?? 0;
    const agreeing = sorted.filter((aheadMs) => Math.abs(aheadMs - middle) < OFF_MS_MIN);
    return { clocks, agreedMs: agreeing.length > sorted.length / 2 ? middle : null };
  }

  get #known(): readonly KnownClock[] {
    return [...this.#others].flatMap(([id, { aheadMs }]) => (aheadMs === null ? [] : [{ id, aheadMs }]));
  }

  #tick(): void {
    const { logger } = this.#options;
    const offMs = this.offMs();
    // Poll often while this node's clock seems wrong. The other clocks may have changed too, which would make their recorded times stale.
    this.#pollOthers(offMs === 0 ? POLL_MS : TICK_MS);
    if (this.#isOff === (offMs !== 0) || this.#known.length === 0) return;
    this.#isOff = offMs !== 0;
    if (this.#isOff)
      logger.log("warn", "Clock skew: this node's clock disagrees with most other nodes.", { offMs });
    else logger.log("info", "This node's clock is back in sync with the other nodes.");
  }

  /** Discards the peers' times when this node's clock jumps, because the same cause may have changed their clocks too. */
  #followOwn(): void {
    const { clock } = this.#options;
    const ownMs = clock.wallMs() - clock.nowMs();
    const hasJumped = Math.abs(ownMs - this.#ownMs) >= JUMP_MS_MIN;
    this.#ownMs = ownMs;
    if (!hasJumped) return;
    this.#others.clear();
    this.#pollOthers(0);
  }

  /** Polls the nodes that were last polled at least `ms` ago. Nodes that have not responded yet are retried sooner. */
  #pollOthers(ms: number): void {
    const { clock, others } = this.#options;
    const present = others();
    for (const nodeId of this.#others.keys()) if (!present.includes(nodeId)) this.#others.delete(nodeId);
    for (const nodeId of present) {
      const { atMs, aheadMs } = this.#others.get(nodeId) ?? NEVER_POLLED;
      if (clock.nowMs() - atMs >= (aheadMs === null ? Math.min(ms, TICK_MS) : ms)) void this.#poll(nodeId);
    }
  }

  async #poll(nodeId: string): Promise<void> {
    const { bus, scope, clock } = this.#options;
    const poll: Poll = { atMs: clock.nowMs(), aheadMs: this.#others.get(nodeId)?.aheadMs ?? null };
    this.#others.set(nodeId, poll);
    const options = { timeoutMs: TIMEOUT_MS, signal: scope.signal };
    try {
      const response = await bus.request(nodeId, METHOD, uint.encode(clock.wallMs()), options);
      poll.aheadMs = uint.decode(response) - clock.nowMs();
    } catch (error) {
      // Ignore a failed request, since the node may have gone down.
      if (!isTrivetError(error)) throw error;
    }
  }
}
