import type { Socket } from "node:net";
import type { Clock } from "../../platform/clock.ts";
import { RateLimiter } from "../../platform/limits/rate-limiter.ts";
import { TokenBucket } from "../../platform/limits/token-bucket.ts";

const MIB = 1024 * 1024;
const TRAFFIC = { burst: 8 * MIB, intervalMs: 1_000 / (4 * MIB) };
/** Each level of a subscribed topic takes up to 700 bytes of the broker's memory. The collector of 10,000 sites needs 120,000. */
const LEVELS_MAX = 150_000;
/** One person gets at most two thirds of the frames that a site reads. */
const FRAMES = { burst: 300, intervalMs: 17 };
/** This equals `APPS_MAX`. The gate must stay small, so it does not import that. */
const APP_REPORTS_MAX = 100;
const UNREAD_BYTES_MAX = 32 * MIB;

/** What all connections of one site, one person or one user of head office may take from the broker. */
export class Account {
  /** Counts bytes. A connection that has overdrawn it is not read until it has refilled. */
  readonly traffic: TokenBucket;
  /** Counts the frames of tunnels, by their topic. */
  readonly frames: RateLimiter;
  /** The number of topic levels that each connection has subscribed to. */
  readonly #levels = new Map<Socket, number>();
  /** The topics on which a site has retained a report about an app. */
  readonly #reports = new Set<string>();

  constructor(clock: Clock) {
    this.traffic = new TokenBucket(clock, TRAFFIC);
    this.frames = new RateLimiter(clock, FRAMES);
  }

  /** True if the clients read too slowly for what they have subscribed to. */
  get isOverflowing(): boolean {
    return sum([...this.#levels.keys()].map(({ writableLength }) => writableLength)) > UNREAD_BYTES_MAX;
  }

  add(client: Socket): void {
    this.#levels.set(client, 0);
    client.once("close", () => this.#levels.delete(client));
  }

  /** Counts the topic of an app's report. Returns false if the account has too many. */
  mayReport(topic: string): boolean {
    if (this.#reports.size < APP_REPORTS_MAX) this.#reports.add(topic);
    return this.#reports.has(topic);
  }

  /** Counts a subscription. Returns false if the account has too many. */
  maySubscribe(client: Socket, levels: number): boolean {
    const own = this.#levels.get(client);
    if (own === undefined || sum([...this.#levels.values()]) + levels > LEVELS_MAX) return false;
    this.#levels.set(client, own + levels);
    return true;
  }
}

function sum(numbers: readonly number[]): number {
  return numbers.reduce((total, each) => total + each, 0);
}
