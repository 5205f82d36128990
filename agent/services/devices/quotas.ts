import { LRUCache } from "lru-cache";
import type { Settings } from "../../core/config/settings.ts";
import { type Account, type Exceeded, findExceeded, type Quota } from "../../core/store/data/stream.ts";
import type { Context } from "../../platform/async/context.ts";
import { Semaphore } from "../../platform/async/semaphore.ts";
import type { Clock } from "../../platform/clock.ts";
import { TokenBucket } from "../../platform/limits/token-bucket.ts";
import { MqttError } from "./protocol.ts";

/** The limits of one box. The store enforces those of the site. */
type BoxQuota = "connections" | "subscriptions";
type Paced = keyof typeof PACES;
type Limit = Quota | BoxQuota | Paced;

const DESCRIPTIONS: Readonly<Record<Limit, readonly [what: string, remedy: string]>> = {
  outbox: [
    "messages that wait for head office",
    "the oldest are dropped, and reach only the site's own subscribers; check the uplink and the collector, or raise stream-limit",
  ],
  retained: ["retained messages", "remove some, or raise device-retained"],
  readers: ["sessions", "old ones are being evicted; raise device-sessions"],
  states: ["filters in stored sessions", "remove some sessions"],
  connections: ["connections to a box", "raise device-connections"],
  subscriptions: ["subscriptions on a box", "raise device-subscriptions"],
  deliveries: ["messages that a box delivers each second", "raise device-rate"],
  packets: ["packets that a box reads each second", "raise device-rate"],
};

/** A limit counts as a problem until it has not been reached for this long. */
export const SHOWN_MS = 300_000;
/** The problems are part of this node's presence, which must stay small. */
const PROBLEMS_MAX = 8;
/** An account with a share of 100 % may have this many large packets in each `Stage`. */
const LARGE_PACKETS_MAX = 64;

/**
 * The rates of an account with a share of 100 %, as multiples of `device-rate`, and how many seconds' worth it may use at once. With the
 * default share, a token may send as much as one address. Its burst lets all its devices reconnect after a failover.
 */
const PACES = {
  deliveries: { factor: 20, burstS: 1 },
  packets: { factor: 4, burstS: 5 },
} as const;

/** Where a large packet takes memory: in a WebSocket, on its way in, on its way out, or with a member of a shared subscription. */
export type Stage = "framing" | "sending" | "receiving" | "dealing";

/** Limits the rate at which a box reads one account's packets, or delivers messages to it. */
export class Pace {
  readonly #bucket: TokenBucket;
  readonly #reports: TokenBucket;
  readonly #onExceeded: () => void;

  constructor(clock: Clock, perSecond: number, burstS: number, onExceeded: () => void) {
    this.#bucket = new TokenBucket(clock, { burst: burstS * perSecond, intervalMs: 1_000 / perSecond });
    this.#reports = new TokenBucket(clock, { burst: 1, intervalMs: 1_000 });
    this.#onExceeded = onExceeded;
  }

  /** How long further work must wait. */
  get waitMs(): number {
    return this.#bucket.waitMs();
  }

  charge(cost: number): void {
    if (this.#bucket.take(cost) > 0 && this.#reports.tryTake()) this.#onExceeded();
  }
}

interface QuotasOptions extends Pick<Context, "clock" | "logger"> {
  readonly settings: Pick<Settings, "deviceConnections" | "deviceSubscriptions" | "devicePacketsPerS">;
}

/** Gives each access token its share of this box, and remembers which limits were reached. */
export class Quotas {
  readonly #options: QuotasOptions;
  /** The amounts in use, by quota and account. The key of a quota's total is the quota's name. */
  readonly #used = new Map<string, number>();
  readonly #turns = new Map<string, Semaphore>();
  readonly #paces = new Map<string, Pace>();
  /** Each problem, with the time at which it last occurred. */
  readonly #reached = new LRUCache<string, number>({ max: PROBLEMS_MAX });

  constructor(options: QuotasOptions) {
    this.#options = options;
  }

  /** One sentence for each limit that was reached lately. None has a number, because a site reports whenever a text changes. */
  get problems(): readonly string[] {
    const sinceMs = this.#options.clock.nowMs() - SHOWN_MS;
    return [...this.#reached].flatMap(([problem, atMs]) => (atMs > sinceMs ? problem : [])).sort();
  }

  total(quota: BoxQuota): number {
    return this.#used.get(quota) ?? 0;
  }

  /** Returns the limit that `amount` more would exceed, or null. */
  check(quota: BoxQuota, account: Account, amount: number): Exceeded<BoxQuota> | null {
    const { deviceConnections, deviceSubscriptions } = this.#options.settings;
    const limit = quota === "connections" ? deviceConnections : deviceSubscriptions;
    const own = this.#used.get(`${quota} ${account.name}`) ?? 0;
    return findExceeded(quota, account, { own, total: this.total(quota), added: amount, limit });
  }

  /** Charges `amount` and returns null, or charges nothing and returns the error for the client. */
  take(quota: BoxQuota, account: Account, amount: number): MqttError | null {
    const exceeded = this.check(quota, account, amount);
    if (exceeded !== null) return this.report(account, exceeded);
    this.giveBack(quota, account, -amount);
    return null;
  }

  giveBack(quota: BoxQuota, { name }: Account, amount: number): void {
    for (const key of [quota, `${quota} ${name}`]) this.#used.set(key, (this.#used.get(key) ?? 0) - amount);
  }

  /** Makes a limit that was reached a problem of the site, and returns the error for the client. */
  report({ name }: Account, { quota, isShare }: Exceeded<Limit>): MqttError {
    const { clock, logger } = this.#options;
    const [what, remedy] = DESCRIPTIONS[quota];
    const problem = isShare
      ? `The MQTT clients of the token ${name} have used up its share of ${what}: ${remedy}.`
      : `The MQTT clients have reached the limit on ${what}: ${remedy}.`;
    const lastMs = this.#reached.get(problem) ?? -Infinity;
    if (lastMs <= clock.nowMs() - SHOWN_MS)
      logger.log("warn", "MQTT clients have reached a limit.", { problem });
    this.#reached.set(problem, clock.nowMs());
    return new MqttError("quotaExceeded", problem);
  }

  paceOf(account: Account, quota: Paced): Pace {
    const { clock, settings } = this.#options;
    const { name, share } = account;
    const key = `${quota} ${share} ${name}`;
    const { factor, burstS } = PACES[quota];
    const onExceeded = () => this.report(account, { quota, isShare: share < 100 });
    const perSecond = (factor * settings.devicePacketsPerS * share) / 100;
    const pace = this.#paces.get(key) ?? new Pace(clock, perSecond, burstS, onExceeded);
    this.#paces.set(key, pace);
    return pace;
  }

  /** Returns the semaphore that limits the account's large packets. */
  turns({ name, share }: Account, stage: Stage): Semaphore {
    const key = `${stage} ${share} ${name}`;
    const turns = this.#turns.get(key) ?? new Semaphore(Math.ceil((LARGE_PACKETS_MAX * share) / 100));
    this.#turns.set(key, turns);
    return turns;
  }
}
