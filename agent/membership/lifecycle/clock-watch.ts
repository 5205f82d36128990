import type { Scope } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import { uint } from "../../platform/codec.ts";
import type { Logger } from "../../platform/logger.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import type { Transport } from "../../replica/ports.ts";

/** Asks another node what its wall clock shows. The request carries the sender's own time. */
const METHOD = "clock";
const TIMEOUT_MS = 2_000;
const TICK_MS = 5_000;
/** Nobody has to be asked often: a node whose clock leaps notices that by itself, and its questions tell the others. */
const ASK_MS = 300_000;
const LEAP_MS_MIN = 1_000;
/** Clocks that hear the time are much closer to one another. */
const OFF_MS_MIN = 60_000;

interface ClockWatchOptions {
  readonly bus: Pick<Transport, "request" | "handle">;
  readonly nodeId: string;
  /** Those of the cluster that can be asked, without this one. */
  readonly others: () => readonly string[];
  readonly scope: Scope;
  readonly clock: Clock;
  readonly logger: Logger;
}

interface Asked {
  readonly atMs: number;
  /** What its wall clock shows when the monotonic one here shows 0; null until it has told. */
  aheadMs: number | null;
}

const NEVER_ASKED: Asked = { atMs: Number.NEGATIVE_INFINITY, aheadMs: null };

interface KnownClock {
  readonly id: string;
  readonly aheadMs: number;
}

/** Compares the wall clocks of the nodes. What most of them agree on is right. */
export class ClockWatch {
  readonly #options: ClockWatchOptions;
  readonly #others = new Map<string, Asked>();
  /** What the wall clock here shows when the monotonic one shows 0. */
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

  /** How far the node's clock is ahead of most others, or behind if it is negative. 0 if it is right, or nobody can tell. */
  offMs(nodeId = this.#options.nodeId): number {
    const { clocks, agreedMs } = this.#compare();
    if (agreedMs === null) return 0;
    const offMs = (clocks.find(({ id }) => id === nodeId)?.aheadMs ?? agreedMs) - agreedMs;
    return Math.abs(offMs) < OFF_MS_MIN ? 0 : Math.round(offMs);
  }

  /** How far the clocks are apart, where no majority agrees on a time. Else 0. */
  get apartMs(): number {
    const { clocks, agreedMs } = this.#compare();
    const times = clocks.map(({ aheadMs }) => aheadMs);
    return agreedMs === null ? Math.round(Math.max(...times) - Math.min(...times)) : 0;
  }

  /** `agreedMs`: what the wall clocks of most show when the monotonic one here shows 0; null if they do not agree. */
  #compare(): { readonly clocks: readonly KnownClock[]; readonly agreedMs: number | null } {
    this.#followOwn();
    const clocks = [...this.#known, { id: this.#options.nodeId, aheadMs: this.#ownMs }];
    const sorted = clocks.map(({ aheadMs }) => aheadMs).sort((a, b) => a - b);
    // If most agree, it is one of them.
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
    // The others may have been set, too.
    this.#askOthers(offMs === 0 ? ASK_MS : TICK_MS);
    if (this.#isOff === (offMs !== 0) || this.#known.length === 0) return;
    this.#isOff = offMs !== 0;
    if (this.#isOff)
      logger.log("warn", "Clock skew: this node's clock disagrees with most other nodes.", { offMs });
    else logger.log("info", "This node's clock is back in sync with the other nodes.");
  }

  /** What the others told before this node's clock leapt says nothing: what set it may have set theirs. */
  #followOwn(): void {
    const { clock } = this.#options;
    const ownMs = clock.wallMs() - clock.nowMs();
    const hasLeapt = Math.abs(ownMs - this.#ownMs) >= LEAP_MS_MIN;
    this.#ownMs = ownMs;
    if (!hasLeapt) return;
    this.#others.clear();
    this.#askOthers(0);
  }

  /** Those that were not asked for so long. Of whom nothing is known yet, an answer may have got lost. */
  #askOthers(ms: number): void {
    const { clock, others } = this.#options;
    const present = others();
    for (const nodeId of this.#others.keys()) if (!present.includes(nodeId)) this.#others.delete(nodeId);
    for (const nodeId of present) {
      const { atMs, aheadMs } = this.#others.get(nodeId) ?? NEVER_ASKED;
      if (clock.nowMs() - atMs >= (aheadMs === null ? Math.min(ms, TICK_MS) : ms)) void this.#ask(nodeId);
    }
  }

  async #ask(nodeId: string): Promise<void> {
    const { bus, scope, clock } = this.#options;
    const asked: Asked = { atMs: clock.nowMs(), aheadMs: this.#others.get(nodeId)?.aheadMs ?? null };
    this.#others.set(nodeId, asked);
    const options = { timeoutMs: TIMEOUT_MS, signal: scope.signal };
    try {
      const answer = await bus.request(nodeId, METHOD, uint.encode(clock.wallMs()), options);
      asked.aheadMs = uint.decode(answer) - clock.nowMs();
    } catch (error) {
      // The node may be gone.
      if (!isTrivetError(error)) throw error;
    }
  }
}
