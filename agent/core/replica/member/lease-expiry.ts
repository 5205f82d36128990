import type { Context } from "../../../platform/async/context.ts";
import type { Timeout } from "../../../platform/async/scope.ts";
import type { Clock } from "../../../platform/clock.ts";
import type { KvLease } from "../../store/data/kv.ts";
import { LEASE_REQUEST } from "../../store/data/kv-messages.ts";
import type { Spaces } from "../../store/store.ts";
import { SLOWED_MS_MAX } from "../consensus/log-time.ts";
import { Deadline } from "../deadline.ts";
import type { KvProposal } from "../proposal.ts";
import { writeTimeout } from "../sql-errors.ts";
import type { Leadership } from "./leadership.ts";
import type { Proposer } from "./proposer.ts";

/** A new leader expires no leases for this long, so that clients have time to find it. */
const GRACE_MS = 5_000;
/** The delay between two `lease-expire` entries while work remains. */
const AGAIN_MS = 250;
/** The delay after a rejected entry. */
const RETRY_MS = 5_000;
/** The longest sleep. It is capped because the wall clock can be adjusted, and because Node fires a timer of over 24 days immediately. */
const SLEEP_MS_MAX = 60_000;
/** A shift this large between the wall clock and the monotonic clock counts as a clock adjustment. */
const STEP_MS_MIN = 1_000;
const RENEWALS_AT_ONCE = 64;
const TIMEOUT_MS = 5_000;

const EXPIRE: KvProposal = { kind: "kv", method: "lease-expire", request: new Uint8Array(0), scans: "" };

interface LeaseExpiryOptions extends Omit<Context, "random"> {
  readonly store: Spaces;
  readonly leadership: Pick<Leadership, "isElected" | "onChange">;
  readonly proposer: Pick<Proposer, "propose">;
}

/** A period starts with each change of leader or clock adjustment. The leader renews leases once at the start of each period. */
interface Period {
  readonly sinceMs: number;
  /** The wall clock minus the monotonic clock. */
  readonly offsetMs: number;
  /** The leases that still need renewal. Null until they have been listed. */
  toRenew: Set<KvLease["id"]> | null;
}

/**
 * Expires etcd leases on the leader. Its `lease-expire` entries also delete compacted history, so that cleanup finishes even if no client
 * writes. No timer runs while there is no such work.
 *
 * Leases expire by the leader's wall clock. Clients cannot renew them during an election, and a new leader's clock may be ahead. So after
 * an election or a clock adjustment, the leader first renews every lease that has ever had a keep-alive. It does not renew leases without a
 * keep-alive. Kubernetes events use such leases, and would never expire in a cluster that changes leaders often.
 */
export class LeaseExpiry {
  readonly #options: LeaseExpiryOptions;
  readonly #nextWork: Timeout;
  #period: Period;
  /** The due time (`#workMs`) for which the timer was last set, or null if there was no work. */
  #plannedMs: number | null = null;
  #isWorking = false;

  constructor(options: LeaseExpiryOptions) {
    const { store, leadership, scope } = options;
    this.#options = options;
    this.#nextWork = scope.timeout();
    this.#period = beginPeriod(options.clock);
    scope.defer(
      store.onApplied(() => {
        if (this.#workMs !== this.#plannedMs) this.#plan(0);
      }),
    );
    scope.defer(
      leadership.onChange(() => {
        this.#period = beginPeriod(options.clock);
        this.#plan(0);
      }),
    );
  }

  get #isRenewed(): boolean {
    return this.#period.toRenew?.size === 0;
  }

  /** The wall-clock time at which work is due, or null if there is no work. */
  get #workMs(): number | null {
    const { store, leadership } = this.#options;
    if (!leadership.isElected) return null;
    return store.kv.hasGarbage ? 0 : store.kv.leaseEndMs;
  }

  /** The time until the next `lease-expire`. */
  get #leftMs(): number {
    const { clock } = this.#options;
    const graceMs = this.#period.sinceMs + GRACE_MS - clock.nowMs();
    return Math.max(graceMs, (this.#workMs ?? Number.POSITIVE_INFINITY) - clock.wallMs());
  }

  #plan(leastMs: number): void {
    if (this.#isWorking) return;
    this.#nextWork.cancel();
    this.#plannedMs = this.#workMs;
    if (this.#plannedMs === null) return;
    const ms = this.#isRenewed ? Math.min(this.#leftMs, SLEEP_MS_MAX) : 0;
    this.#nextWork.set(Math.max(leastMs, ms), () => void this.#work());
  }

  async #work(): Promise<void> {
    const { clock, logger } = this.#options;
    let pauseMs = AGAIN_MS;
    this.#isWorking = true;
    try {
      if (Math.abs(clock.wallMs() - clock.nowMs() - this.#period.offsetMs) >= STEP_MS_MIN)
        this.#period = beginPeriod(clock);
      if (!this.#isRenewed) await this.#renew();
      else if (this.#leftMs <= 0) await this.#propose([EXPIRE]);
    } catch (reason) {
      pauseMs = RETRY_MS;
      logger.log("debug", "Failed to renew or expire leases. Will retry.", { reason });
    }
    this.#isWorking = false;
    this.#plan(pauseMs);
  }

  /** Renews the leases. A retry skips those already renewed: otherwise a busy leader might never finish, and no lease would expire. */
  async #renew(): Promise<void> {
    const period = this.#period;
    period.toRenew ??= new Set(await this.#findRenewable());
    const { toRenew } = period;
    while (toRenew.size > 0) {
      const ids = [...toRenew].slice(0, RENEWALS_AT_ONCE);
      const renewals = ids.map(
        (id): KvProposal => ({
          ...EXPIRE,
          method: "lease-keep-alive",
          request: LEASE_REQUEST.encode({ id }),
        }),
      );
      for (const id of ids.slice(0, await this.#propose(renewals))) toRenew.delete(id);
    }
  }

  async #findRenewable(): Promise<readonly KvLease["id"][]> {
    // After the barrier, the store has every keep-alive that an earlier leader acknowledged.
    await this.#propose([]);
    const { leases } = await this.#options.store.readState(
      { kind: "kv-leases", id: 0 },
      { timeoutMs: TIMEOUT_MS },
    );
    // Also renew a lease that has more time left than its TTL, because its expiry was set by a leader whose clock was ahead.
    const latestMs = this.#options.clock.wallMs() + SLOWED_MS_MAX;
    return leases
      .filter(({ isKept, expiresMs, ttl }) => isKept || expiresMs > latestMs + 1_000 * ttl)
      .map(({ id }) => id);
  }

  /** Proposes a batch, and resolves with the number of writes that were applied. A batch without writes is a barrier. */
  async #propose(writes: readonly KvProposal[]): Promise<number> {
    const { proposer, clock } = this.#options;
    const deadline = new Deadline(clock, TIMEOUT_MS);
    const batch = { kind: "batch", session: null, of: "kv", writes } as const;
    const [result] = (await deadline.race(proposer.propose(batch, deadline), writeTimeout)).result;
    return result?.kind === "batch" ? result.results.length : 0;
  }
}

function beginPeriod(clock: Clock): Period {
  return { sinceMs: clock.nowMs(), offsetMs: clock.wallMs() - clock.nowMs(), toRenew: null };
}
