import type { Context } from "../../../platform/async/context.ts";
import type { Timeout } from "../../../platform/async/scope.ts";
import { EARLIEST_MS } from "../../../platform/clock.ts";
import { struct, uint } from "../../../platform/encoding/codec.ts";
import { isTrivetError } from "../../../platform/trivet-error.ts";
import { SLOWED_MS_MAX } from "../../replica/consensus/log-time.ts";
import type { Transport } from "../../replica/ports.ts";

/** The request for another node's `READING`. It also carries the sender's. */
const METHOD = "clock";
const READING = struct({ wallMs: uint, trust: uint });
const TIMEOUT_MS = 2_000;
const TICK_MS = 5_000;
/** The interval between polls of another node's clock. It can be long, because a node whose clock jumps notifies the others. */
const POLL_MS = 300_000;
const JUMP_MS_MIN = 1_000;
/** Clocks disagree if they are at least this far apart. Synchronized clocks are much closer. */
const OFF_MS_MIN = 60_000;
/** For this long after the start, a jump may only be the system restoring the time of its last shutdown. */
const BOOTING_MS = 60_000;

/** How far a clock is trusted, least first. */
const TRUST = {
  /** The clock is behind the last write, and nothing speaks for it. A box without a battery boots like this. */
  behind: 0,
  /** The clock is before `EARLIEST_MS`, but so is the last write. */
  unset: 1,
  plausible: 2,
  /** Since the agent started, the clock has agreed with the cluster's time, or has been set. So it may take that time back. */
  confirmed: 3,
  synchronized: 4,
} as const;

export interface ClockWatchOptions extends Omit<Context, "random"> {
  readonly bus: Pick<Transport, "request" | "handle">;
  /** Returns the other reachable nodes of the cluster. */
  readonly others: () => readonly string[];
  /** Returns the timestamp of the last write that this node knows of. */
  readonly lastWriteMs: () => number;
  /** Only a leader knows that no write is later than its `lastWriteMs`. */
  readonly isLeader: () => boolean;
  /** Resolves with true if the system's clock has been set from the network. Never rejects. */
  readonly isClockSynchronized: () => Promise<boolean>;
  /** Called when `ClockWatch.isInDoubt` has become false. */
  readonly onDoubtEnded: () => void;
}

interface KnownClock {
  /** The wall clock minus this node's monotonic clock. */
  readonly aheadMs: number;
  readonly trust: number;
}

interface Poll {
  readonly atMs: number;
  /** Null until the peer has responded. */
  clock: KnownClock | null;
  hasFailed?: true;
}

const NEVER_POLLED: Poll = { atMs: Number.NEGATIVE_INFINITY, clock: null };

interface Comparison {
  /** The cluster's time minus this node's monotonic clock. */
  readonly clusterMs: number;
  /** The spread between the most trusted clocks if no majority of them agrees; otherwise 0. */
  readonly apartMs: number;
}

/**
 * Compares the wall clocks of the nodes, and derives the cluster's time from them. Only the most trusted clocks count (see `TRUST`), and
 * among them the majority. If all clocks are behind the last write, time goes on from that write.
 *
 * A jump of this node's wall clock against its monotonic clock has two explanations. Either the wall clock was set, perhaps wrongly, or the
 * monotonic clock stood still in a suspended box or a frozen VM. The peers' times are recorded against the monotonic clock, so in the second
 * case they are the wrong ones. Only the peers can tell which it was, and the time is in doubt until they have (see `isInDoubt`).
 */
export class ClockWatch {
  readonly #options: ClockWatchOptions;
  readonly #others = new Map<string, Poll>();
  readonly #startedMs: number;
  /** Is set while the time is in doubt. */
  readonly #doubt: Timeout;
  #own: KnownClock;
  /** The last `Comparison.clusterMs`. */
  #clusterMs = Number.NEGATIVE_INFINITY;
  #syncCheckedMs = Number.NEGATIVE_INFINITY;
  #isOff = false;

  constructor(options: ClockWatchOptions) {
    const { bus, scope, clock, others } = options;
    this.#options = options;
    this.#startedMs = clock.nowMs();
    this.#doubt = scope.timeout();
    this.#own = { aheadMs: clock.wallMs() - clock.nowMs(), trust: TRUST.plausible };
    scope.defer(
      bus.handle(METHOD, async (from, body) => {
        if (others().includes(from))
          this.#others.set(from, { atMs: clock.nowMs(), clock: this.#decode(body) });
        this.#heard();
        return this.#encodeOwn();
      }),
    );
    scope.every(TICK_MS, () => this.#tick(), 0);
  }

  /** Returns the cluster's time, in milliseconds since 1970. That is this node's own wall clock, unless another is more trusted. */
  wallMs(): number {
    const { clock } = this.#options;
    // Read the clock first. A later reading could include a jump that the comparison has not seen.
    const ownMs = clock.wallMs();
    const { clusterMs } = this.#compare();
    return clusterMs === this.#own.aheadMs ? ownMs : Math.floor(clock.nowMs() + clusterMs);
  }

  /**
   * True from a jump of this node's clock until the other nodes have responded, for at most `TIMEOUT_MS`. Meanwhile `wallMs` goes on from the
   * time before the jump. That is late after a suspend, so writes should wait.
   */
  get isInDoubt(): boolean {
    this.#followOwn();
    return this.#doubt.isSet;
  }

  /** Returns how far this node's clock is ahead of the cluster's time, or behind if negative. Returns 0 if it agrees or that is unclear. */
  offMs(): number {
    const { clusterMs, apartMs } = this.#compare();
    const offMs = this.#own.aheadMs - clusterMs;
    const isUnclear = apartMs !== 0 || this.#doubt.isSet;
    return isUnclear || Math.abs(offMs) < OFF_MS_MIN ? 0 : Math.round(offMs);
  }

  /** See `Comparison`. */
  get apartMs(): number {
    return this.#compare().apartMs;
  }

  /** Call this when a node may have come up, so that its clock is known before the first write. */
  nodesChanged(): void {
    this.#pollOthers(POLL_MS);
    this.#maybeEndDoubt();
  }

  #compare(): Comparison {
    if (this.isInDoubt) return { clusterMs: this.#clusterMs, apartMs: 0 };
    const { clock, lastWriteMs } = this.#options;
    const lastMs = lastWriteMs() - clock.nowMs();
    const trustOf = ({ trust, aheadMs }: KnownClock): number => {
      if (trust !== TRUST.plausible) return trust;
      if (aheadMs < lastMs - SLOWED_MS_MAX) return TRUST.behind;
      return clock.nowMs() + aheadMs < EARLIEST_MS ? TRUST.unset : trust;
    };
    const clocks = [this.#own, ...[...this.#others.values()].flatMap(({ clock }) => clock ?? [])];
    const trust = Math.max(...clocks.map(trustOf));
    const best = clocks.filter((each) => trustOf(each) === trust);
    const comparison =
      trust === TRUST.behind
        ? { clusterMs: Math.max(lastMs, this.#clusterMs), apartMs: 0 }
        : chooseAmong(best, this.#own);
    this.#clusterMs = comparison.clusterMs;
    const aheadMs = this.#own.aheadMs - comparison.clusterMs;
    const isUndisputed = trust === TRUST.plausible && comparison.apartMs === 0 && this.#leadsAndHasHeardAll;
    const isSettled = trust >= TRUST.confirmed || isUndisputed;
    if (isSettled && aheadMs > -SLOWED_MS_MAX && aheadMs < OFF_MS_MIN) this.#raiseTrust(TRUST.confirmed);
    return comparison;
  }

  get #leadsAndHasHeardAll(): boolean {
    const { isLeader, others } = this.#options;
    return isLeader() && others().every((nodeId) => this.#others.get(nodeId)?.clock);
  }

  #raiseTrust(trust: number): void {
    if (trust <= this.#own.trust) return;
    this.#own = { ...this.#own, trust };
    this.#pollOthers(0);
  }

  #tick(): void {
    const { logger, scope } = this.#options;
    const offMs = this.offMs();
    // Poll often while this node's clock seems wrong. The other clocks may have changed too, which would make their recorded times stale.
    this.#pollOthers(offMs === 0 ? POLL_MS : TICK_MS);
    scope.spawn(this.#checkSynchronized());
    if (this.#isOff === (offMs !== 0) || this.#others.size === 0) return;
    this.#isOff = offMs !== 0;
    if (this.#isOff)
      logger.log("warn", "Clock skew: this node's clock disagrees with the cluster's time.", { offMs });
    else logger.log("info", "This node's clock is back in sync with the other nodes.");
  }

  /** The check may start a program, so it is repeated only rarely. */
  async #checkSynchronized(): Promise<void> {
    const { clock, isClockSynchronized } = this.#options;
    if (this.#own.trust === TRUST.synchronized || clock.nowMs() - this.#syncCheckedMs < POLL_MS) return;
    this.#syncCheckedMs = clock.nowMs();
    if (await isClockSynchronized()) this.#raiseTrust(TRUST.synchronized);
  }

  /** Discards the peers' times when this node's clock jumps, because their clocks may have been set too, or this node was suspended. */
  #followOwn(): void {
    const { clock, onDoubtEnded } = this.#options;
    const aheadMs = clock.wallMs() - clock.nowMs();
    const hasJumped = Math.abs(aheadMs - this.#own.aheadMs) >= JUMP_MS_MIN;
    const { trust } = this.#own;
    this.#own = { aheadMs, trust: hasJumped ? this.#trustAfterJump() : trust };
    if (!hasJumped) return;
    // The system goes on calling a clock synchronized after somebody has set it by hand, so do not ask again in that case.
    this.#syncCheckedMs = trust === TRUST.synchronized ? Number.POSITIVE_INFINITY : Number.NEGATIVE_INFINITY;
    this.#others.clear();
    this.#pollOthers(0);
    // Before the first comparison, there is no earlier time to go on from.
    if (this.#others.size === 0 || !Number.isFinite(this.#clusterMs)) return;
    // A further jump does not extend the doubt, or a clock that keeps jumping could stop all writes.
    this.#doubt.setIfSooner(TIMEOUT_MS, onDoubtEnded);
  }

  /** Compares at once, since that may confirm this node's clock. Until it is confirmed, it cannot outvote a leader whose clock jumps. */
  #heard(): void {
    this.#maybeEndDoubt();
    this.#compare();
  }

  /** Waits for every peer, because the last one to respond may break a tie, or have the only synchronized clock. */
  #maybeEndDoubt(): void {
    if (!this.#doubt.isSet) return;
    if (this.#others.values().some(({ clock, hasFailed }) => clock === null && !hasFailed)) return;
    this.#doubt.cancel();
    this.#options.onDoubtEnded();
  }

  #trustAfterJump(): number {
    const { clock } = this.#options;
    const wasSet = this.#own.trust >= TRUST.confirmed || clock.nowMs() - this.#startedMs >= BOOTING_MS;
    return wasSet && clock.wallMs() >= EARLIEST_MS ? TRUST.confirmed : TRUST.plausible;
  }

  /** Polls the nodes that were last polled at least `ms` ago. Nodes that have not responded yet are retried sooner. */
  #pollOthers(ms: number): void {
    const { clock, others } = this.#options;
    const present = others();
    for (const nodeId of this.#others.keys()) if (!present.includes(nodeId)) this.#others.delete(nodeId);
    for (const nodeId of present) {
      const { atMs, clock: known } = this.#others.get(nodeId) ?? NEVER_POLLED;
      if (clock.nowMs() - atMs >= (known === null ? Math.min(ms, TICK_MS) : ms)) void this.#poll(nodeId);
    }
  }

  async #poll(nodeId: string): Promise<void> {
    const { bus, scope, clock } = this.#options;
    const poll: Poll = { atMs: clock.nowMs(), clock: this.#others.get(nodeId)?.clock ?? null };
    this.#others.set(nodeId, poll);
    const options = { timeoutMs: TIMEOUT_MS, signal: scope.signal };
    try {
      poll.clock = this.#decode(await bus.request(nodeId, METHOD, this.#encodeOwn(), options));
      this.#heard();
    } catch (error) {
      // Ignore a failed request, since the node may have gone down.
      if (!isTrivetError(error)) throw error;
      poll.hasFailed = true;
      this.#maybeEndDoubt();
    }
  }

  #encodeOwn(): Uint8Array {
    return READING.encode({ wallMs: Math.max(0, this.#options.clock.wallMs()), trust: this.#own.trust });
  }

  #decode(body: Uint8Array): KnownClock {
    const { wallMs, trust } = READING.decode(body);
    return { aheadMs: wallMs - this.#options.clock.nowMs(), trust };
  }
}

/** Chooses among equally trusted clocks, which may or may not include `own`. */
function chooseAmong(clocks: readonly KnownClock[], own: KnownClock): Comparison {
  const sorted = clocks.map(({ aheadMs }) => aheadMs).sort((a, b) => a - b);
  // If a majority of the clocks agree, the median is one of them. Of two, take the earlier one, because time is hard to take back.
  const middleMs = sorted[(sorted.length - 1) >> 1] ?? 0;
  const agrees = (aheadMs: number): boolean => Math.abs(aheadMs - middleMs) < OFF_MS_MIN;
  const hasMajority = sorted.filter(agrees).length > sorted.length / 2;
  const keepsOwn =
    clocks.includes(own) && (agrees(own.aheadMs) || (!hasMajority && own.trust >= TRUST.confirmed));
  return {
    clusterMs: keepsOwn ? own.aheadMs : middleMs,
    apartMs: hasMajority ? 0 : Math.round(Math.max(...sorted) - Math.min(...sorted)),
  };
}
