import type { networkInterfaces } from "node:os";
import { LRUCache } from "lru-cache";
import type { Context } from "../../platform/async/context.ts";
import type { Timeout } from "../../platform/async/scope.ts";
import { pauseAtMost } from "../../platform/clock.ts";
import { RateLimiter } from "../../platform/limits/rate-limiter.ts";
import { formatUrl } from "../../platform/listen.ts";
import { type Announcement, decodeMessage, encodeAnnouncement, QUERY } from "./announcement.ts";
import { LinkSockets } from "./link-sockets.ts";
import { type ServedNetwork, servedNetworks } from "./served-networks.ts";

/** The interval for checking whether the machine's addresses have changed. */
const HOUSEKEEPING_MS = 5_000;
/** Many nodes receive the same query, so each waits a random time before it sends (RFC 6762 5.2, 6). */
const JITTER_MS_MIN = 20;
const JITTER_MS_MAX = 120;
/** The minimum time between two answers (RFC 6762 6). */
const ANSWER_INTERVAL_MS = 1_000;
/** The interval between queries doubles each time (RFC 6762 5.2). */
const QUERY_INTERVAL_MS_MIN = 1_000;
const QUERY_INTERVAL_MS_MAX = 3_600_000;
const GOODBYE_MS_MAX = 500;
/** A discovered broker expires after this long without a new announcement. This matches the TTL of the PTR record. */
const EXPIRY_MS = 4_500_000;
const BROKERS_MAX = 16;
/** Each reported change may open a connection, and anyone can send thousands of announcements a second. */
const CHANGE_RATE = { burst: BROKERS_MAX, intervalMs: 1_000 };

interface FoundBroker {
  readonly nodeId: string;
  /** `mqtts://HOST:PORT`. Anyone can announce a broker, so an announced broker is never used without TLS. */
  readonly url: string;
  readonly heardMs: number;
}

export interface MdnsOptions extends Context {
  readonly nodeId: string;
  readonly cluster: string;
  /** The IP address that this node's broker listens on, which may be a wildcard. */
  readonly host: string;
  readonly port: number;
  readonly interfaces: typeof networkInterfaces;
  /** Called when `brokers` has changed. Calls above `CHANGE_RATE` are dropped, so the owner must also poll. */
  readonly onChange: () => void;
}

/**
 * Uses multicast DNS (RFC 6762) to announce this node's broker and to find the cluster's other brokers, on every network that the broker
 * serves. If the broker listens on loopback, discovery is limited to this machine.
 */
export class Mdns {
  readonly #options: MdnsOptions;
  readonly #brokers = newBrokerTable();
  readonly #sockets: LinkSockets;
  readonly #changes: RateLimiter;
  readonly #nextQuery: Timeout;
  readonly #nextAnswer: Timeout;
  #queryIntervalMs = QUERY_INTERVAL_MS_MIN;
  #answeredMs = Number.NEGATIVE_INFINITY;
  /** A new announcement is sent twice, because one may be lost (RFC 6762 8.3). */
  #mustRepeat = false;
  #hostName: string | null = null;
  #hasWarned = false;

  constructor(options: MdnsOptions) {
    this.#options = options;
    this.#sockets = new LinkSockets(options.logger, (bytes, link) => this.#receive(bytes, link));
    this.#changes = new RateLimiter(options.clock, CHANGE_RATE);
    this.#nextQuery = options.scope.timeout();
    this.#nextAnswer = options.scope.timeout();
    options.scope.defer(() => this.#sayGoodbye());
  }

  /** Starts discovery. Resolves once every network's socket has either opened or failed. */
  async start(): Promise<void> {
    await this.#followLinks();
    this.#options.scope.every(HOUSEKEEPING_MS, () => this.#followLinks());
  }

  /** The brokers of other nodes of this cluster, the newest first. */
  get brokers(): readonly FoundBroker[] {
    return listBrokers(this.#brokers, this.#options.clock.nowMs());
  }

  /** Forgets the brokers of these nodes until they announce themselves again. A box that has lost its power sends no goodbye. */
  forget(nodeIds: readonly string[]): void {
    for (const [key, { nodeId }] of [...this.#brokers])
      if (nodeIds.includes(nodeId)) this.#brokers.delete(key);
  }

  /** Restarts the queries at the shortest interval. */
  restartQueries(): void {
    this.#queryIntervalMs = QUERY_INTERVAL_MS_MIN;
    this.#nextQuery.set(this.#jitterMs(), () => this.#query());
  }

  /** Starts answering queries for `NAME.local` as well. The name must be lower case, and unique in the cluster. */
  announceName(name: string): void {
    this.#hostName = `${name}.local`;
    this.#mustRepeat = true;
    this.#answerSoon();
  }

  async #followLinks(): Promise<void> {
    const hasNewLinks = await this.#sockets.use(this.#links());
    if (!hasNewLinks) return;
    this.#mustRepeat = true;
    this.#answerSoon();
    this.restartQueries();
  }

  async #sayGoodbye(): Promise<void> {
    const sent = new AbortController();
    await Promise.race([this.#announce(true), pauseAtMost(this.#options.clock, GOODBYE_MS_MAX, sent.signal)]);
    sent.abort();
    this.#sockets.close();
  }

  #links(): readonly ServedNetwork[] {
    const { host, interfaces, logger } = this.#options;
    try {
      return servedNetworks(host, interfaces());
    } catch (error) {
      // Listing interfaces fails if the agent may not use AF_NETLINK sockets. That restriction is permanent, so warn only once.
      if (!this.#hasWarned)
        logger.log("warn", "Failed to list this machine's network addresses.", { reason: error });
      this.#hasWarned = true;
      return [];
    }
  }

  #query(): void {
    void this.#sockets.send(() => QUERY);
    this.#nextQuery.set(this.#queryIntervalMs, () => this.#query());
    this.#queryIntervalMs = Math.min(2 * this.#queryIntervalMs, QUERY_INTERVAL_MS_MAX);
  }

  #receive(bytes: Buffer, link: ServedNetwork): void {
    const { nodeId, cluster, scope, clock, onChange } = this.#options;
    if (scope.isClosed) return;
    const message = decodeMessage(bytes, this.#hostName);
    if (message?.kind === "query") this.#answerSoon();
    if (message?.kind !== "answer" || message.cluster !== cluster || message.nodeId === nodeId) return;
    if (recordBroker(this.#brokers, message, link, clock.nowMs()) && this.#changes.allows("")) onChange();
  }

  /** Schedules one answer for all pending queries. */
  #answerSoon(): void {
    if (this.#nextAnswer.isSet) return;
    const { clock } = this.#options;
    const restMs = this.#answeredMs + ANSWER_INTERVAL_MS - clock.nowMs();
    this.#nextAnswer.set(Math.max(restMs, this.#jitterMs()), () => {
      this.#answeredMs = clock.nowMs();
      void this.#announce(false);
      if (this.#mustRepeat) this.#answerSoon();
      this.#mustRepeat = false;
    });
  }

  #announce(isGoodbye: boolean): Promise<void> {
    const { nodeId, cluster, port } = this.#options;
    return this.#sockets.send((link) =>
      encodeAnnouncement({ nodeId, cluster, address: link.broker, port, isGoodbye }, this.#hostName),
    );
  }

  #jitterMs(): number {
    return JITTER_MS_MIN + this.#options.random.float() * (JITTER_MS_MAX - JITTER_MS_MIN);
  }
}

/** The brokers that were heard most recently, with one entry per node and network. */
type BrokerTable = LRUCache<string, FoundBroker>;

export function newBrokerTable(): BrokerTable {
  return new LRUCache({ max: BROKERS_MAX });
}

/** Adds an announcement heard on `link` to `brokers`. Returns true if the node's URL changed. */
export function recordBroker(
  brokers: BrokerTable,
  { nodeId, address, port, isGoodbye }: Announcement,
  link: ServedNetwork,
  heardMs: number,
): boolean {
  // Ignore addresses outside this network. In particular, an announcement on loopback must not point off this machine.
  if (!link.has(address)) return false;
  const key = `${nodeId} ${link.name}`;
  if (isGoodbye) return brokers.delete(key);
  const known = brokers.get(key);
  const url = formatUrl("mqtts", address, port);
  brokers.set(key, { nodeId, url, heardMs });
  return known?.url !== url;
}

/** Returns the brokers that have not expired, the newest first. */
export function listBrokers(brokers: BrokerTable, nowMs: number): readonly FoundBroker[] {
  return [...brokers.values()].filter(({ heardMs }) => heardMs > nowMs - EXPIRY_MS);
}
