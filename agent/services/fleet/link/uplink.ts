import type { Duplex } from "node:stream";
import { BrokerClient } from "../../../core/bus/broker-client.ts";
import { FLEET_KEEPALIVE_S } from "../../../core/config/settings.ts";
import type { Context } from "../../../platform/async/context.ts";
import { Backoff } from "../../../platform/async/retry.ts";
import type { Scope, Timeout } from "../../../platform/async/scope.ts";
import type { Clock } from "../../../platform/clock.ts";
import { TokenBucket } from "../../../platform/limits/token-bucket.ts";
import { messageOf } from "../../../platform/trivet-error.ts";
import type { Enrolment } from "../../../protocol/documents/enrolment.ts";
import { DOCUMENT_BYTES_MAX } from "../../../protocol/documents/fleet-document.ts";
import {
  describeLinkFault,
  HEADER_BYTES,
  inParts,
  prepareBrokerStream,
  TOPICS_PER_PACKET,
} from "../../../protocol/link/broker-stream.ts";
import { fleetTopics, parseResent, SITE_READS } from "../../../protocol/link/topics.ts";
import type { AppMessage } from "../apps-link.ts";
import type { Documents } from "../store/admission.ts";

const CONNECT_TIMEOUT_MS = 30_000;
/** How long to collect documents after connecting, so that the fleet's and the site's document both arrive before either is applied. */
const SETTLE_MS = 5_000;
/** The initial range of the random reconnect delay. When a broker fails, thousands of sites must not reconnect at once. */
const RECONNECT_MS = 60_000;
/** The same for a degraded site. Few sites are degraded at a time. See `QuorumState`. */
const RECLAIM_MS = 4_000;
const RECONNECT_MS_MAX = 300_000;
/** A site receives few messages, and each may cost a signature check, a log line or a response. The low rate makes a flood harmless. */
const LIMITS = {
  packetBytesMax: DOCUMENT_BYTES_MAX + HEADER_BYTES,
  packetsPerSecondMax: 100,
  unackedMax: 64,
};
/** A flood of oversized messages must not fill the log. */
const WARNING_RATE = { burst: 5, intervalMs: 60_000 };
/** The longest time for which a poll may delay a report. */
const POLL_MS_MAX = 3_600_000;
/** If this many consecutive connections each last less than `SHORT_MS`, another client is probably using this site's id. */
const SHORT_MAX = 3;
const SHORT_MS = 60_000;
/** How long a site then stays away. */
export const CONTESTED_MS = 600_000;
/** How long a displaced box without a quorum waits. This exceeds `SHORT_MS`, so that the other side does not think itself contested. */
const YIELD_MS = 75_000;
const CONTESTED =
  "the connection keeps dropping: another client may be using this site's id, or a proxy may be closing connections within a minute";
const YIELDED = "this box has no quorum, and another box of the site seems to hold the uplink";
/**
 * The backoff after the broker has refused a subscription, or has not echoed the site's message. MQTT 3.1.1 does not tell a denial from
 * a passing fault, such as a node of the broker that has just died. Even half of the first wait lets the connection settle.
 */
const DENIED_MS = 2 * SETTLE_MS;
const DENIED_MS_MAX = 600_000;

/**
 * A site has one login, so if its network is split, each side's connection displaces the other's. The side with the quorum must win.
 * It misses some boxes, so it is `degraded`, and reconnects within seconds. A side with `no quorum` yields once it has been displaced.
 */
export type QuorumState = "whole" | "degraded" | "no quorum";

interface UplinkOptions extends Context {
  readonly enrolment: Enrolment;
  /** The `fleet-keepalive` setting. If omitted, the default is used. */
  readonly keepaliveS?: number | undefined;
  /** Called when the broker has accepted the login. */
  readonly onConnected?: () => void;
  /** Called with the latest documents from the broker. */
  readonly onDocuments: (documents: Documents) => void;
  /** Called when a document's retained message is deleted from the broker. */
  readonly onDeleted?: (name: keyof Documents) => void;
  /** Called when a document was dropped for its size. */
  readonly onTooLarge: (name: keyof Documents) => void;
  /** Called when the operator requests a report within `withinMs`. */
  readonly onReportRequested: (withinMs: number) => void;
  /** Called when the site's subscriptions are in place, after each connect. */
  readonly onSubscribed?: () => void;
  readonly onReceipt?: (receipt: Buffer) => void;
  readonly onFrame?: (frame: Buffer) => void;
  readonly onRevocations?: (list: Buffer) => void;
  readonly onAppMessage?: (message: AppMessage) => void;
  /** Called after each connect with the report that the broker has retained. `hadReported` says that it had accepted one from this uplink. */
  readonly onRetainedReport?: (report: Buffer, hadReported: boolean) => void;
  /** Returns the state of this box's side of the site. By default, that is `whole`. */
  readonly quorumState?: () => QuorumState;
}

/** A site's connection to its fleet's broker. It reconnects automatically until `close` is called. */
export class Uplink {
  readonly #options: UplinkOptions;
  readonly #topics: ReturnType<typeof fleetTopics>;
  readonly #scope: Scope;
  /** The timer for the next attempt to connect or to subscribe. */
  readonly #retry: Timeout;
  readonly #settling: Timeout;
  readonly #denials: Backoff;
  readonly #warnings: TokenBucket;
  readonly keepalive: Keepalive;
  #client: BrokerClient | null = null;
  #losses = 0;
  #connectedMs: number | null = null;
  #shortCount = 0;
  #fault: string | null = null;
  /** True once the broker has echoed the site's `online` message, which proves that the site is allowed to publish. */
  #hasEcho = false;
  #isReaching = false;
  #documents: Documents = {};
  #report: Uint8Array | null = null;
  /** The site's latest report about each app. The uplink subscribes to the documents of these apps. */
  readonly #appReports = new Map<string, Buffer>();
  /** True once the broker has acknowledged a report. */
  #hasReported = false;
  /** Takes the first message on `status` after subscribing. Null once that has arrived. */
  #onStatus: ((report: Buffer) => void) | null = null;

  constructor(options: UplinkOptions) {
    this.#options = options;
    this.#scope = options.scope.child();
    this.#retry = this.#scope.timeout();
    this.#settling = this.#scope.timeout();
    this.#denials = new Backoff(DENIED_MS, DENIED_MS_MAX, options.random);
    this.#warnings = new TokenBucket(options.clock, WARNING_RATE);
    this.#topics = fleetTopics(options.enrolment);
    this.keepalive = new Keepalive(options.clock, options.keepaliveS);
    this.#connect();
  }

  get enrolment(): Enrolment {
    return this.#options.enrolment;
  }

  get isConnected(): boolean {
    return this.#client?.connected === true;
  }

  /** True if the site is connected and the broker allows it to publish and subscribe. */
  get isServed(): boolean {
    return this.isConnected && this.#hasEcho && this.#fault === null;
  }

  /** The time at which the present connection was made, or null if there is none. */
  get connectedMs(): number | null {
    return this.#connectedMs;
  }

  /** True while this box leaves the uplink to another side of the site. See `QuorumState`. */
  get isYielding(): boolean {
    return this.#fault === YIELDED;
  }

  /** The reason why the uplink does not work, or null. */
  get fault(): string | null {
    return this.#fault;
  }

  /** True if the broker responded to the last attempt, even with a refusal. Trying another node would then not help. */
  get isReaching(): boolean {
    return this.#isReaching;
  }

  /** Publishes the report, now or after connecting. */
  publishReport(report: Uint8Array): void {
    this.#report = report;
    if (this.isConnected) this.#publishRetained("status", report);
  }

  /** Replaces the retained report once, and not again after a reconnect. */
  amendReport(report: Uint8Array): void {
    this.#client?.publish(this.#topics.status, Buffer.from(report), { retain: true }, () => undefined);
  }

  /** Follows these apps, and publishes each report that is not the same object as before, now or after connecting. */
  followApps(reports: ReadonlyMap<string, Buffer>): void {
    const client = this.isConnected && !this.#scope.isClosed ? this.#client : null;
    const added = [...reports.keys()].filter((app) => !this.#appReports.has(app));
    if (client)
      this.#subscribeTo(
        client,
        added.map((app) => this.#topics.app + app),
      ).catch((error: unknown) => this.#onDenied(client, describeRefusal(error)));
    for (const [app, report] of reports) {
      if (client && this.#appReports.get(app) !== report) this.#publishRetained("appReport", report, app);
      this.#appReports.set(app, report);
    }
  }

  /** Publishes with QoS 0, so that the broker needs no queue. The packet is dropped if there is no connection. */
  send(where: "data" | "tunnelOut", packet: Uint8Array): void {
    if (this.isConnected && !this.#scope.isClosed)
      this.#client?.publish(this.#topics[where], Buffer.from(packet), () => undefined);
  }

  /** Closes the connection. `markOffline` first publishes `offline` for the site. Set it if no other node will take over the uplink. */
  async close(markOffline: boolean): Promise<void> {
    void this.#scope.close();
    const client = this.#client;
    if (client === null) return;
    if (markOffline && client.connected) this.#publishRetained("online", "offline");
    await client.close(true);
  }

  #connect(): void {
    this.#isReaching = false;
    prepareBrokerStream(this.enrolment, this.#scope.signal).then(
      (open) => {
        if (this.#scope.isClosed)
          open()
            .on("error", () => undefined)
            .destroy();
        else this.#startClient(open);
      },
      (reason: unknown) => this.#reconnectLater(reason),
    );
  }

  #startClient(open: () => Duplex): void {
    const { enrolment, clock, logger } = this.#options;
    const { site, broker, password } = enrolment;
    const client = new BrokerClient(
      open(),
      {
        // All nodes share this client id, so the broker disconnects the previous holder of the uplink.
        clientId: site,
        username: site,
        ...(password !== null && { password }),
        keepalive: this.keepalive.seconds,
        connectTimeout: CONNECT_TIMEOUT_MS,
        will: { topic: this.#topics.online, payload: Buffer.from("offline"), qos: 1, retain: true },
      },
      { ...LIMITS, clock, onTooLarge: (topic) => this.#onTooLarge(topic) },
    );
    this.#client = client;
    let fault: Error | null = null;
    client.on("error", (error) => {
      fault ??= error;
      // A numeric code means that the broker refused the login. Other errors have string codes.
      if ("code" in error && typeof error.code === "number") this.#isReaching = true;
    });
    client.on("connect", () => {
      // A client that has ended throws when it is used.
      if (this.#scope.isClosed) return;
      this.#isReaching = true;
      this.#connectedMs = clock.nowMs();
      this.#fault = null;
      logger.log("info", "Connected to the fleet broker.", { broker });
      this.#denials.reset();
      this.#subscribe(client);
      this.#options.onConnected?.();
    });
    client.on("packetreceive", ({ cmd }) => this.keepalive.received(cmd === "pingresp"));
    client.on("message", (topic, payload) => this.#onMessage(topic, payload));
    client.on("close", () => {
      if (this.#client !== client) return;
      this.#client = null;
      this.#reconnectLater(fault ?? "the broker closed the connection");
    });
  }

  #reconnectLater(reason: unknown): void {
    if (this.#scope.isClosed) return;
    const { enrolment, clock, random, logger } = this.#options;
    this.#settling.cancel();
    const lastedMs = this.#connectedMs === null ? null : clock.nowMs() - this.#connectedMs;
    this.#connectedMs = null;
    const idleCut = this.keepalive.ended(lastedMs);
    // Count short connections, which suggest that another client uses this site's id. Drops caused by an idle timeout do not count.
    if (lastedMs !== null && idleCut === null)
      this.#shortCount = lastedMs < SHORT_MS ? this.#shortCount + 1 : 0;
    const isContested = this.#shortCount >= SHORT_MAX;
    if (isContested) this.keepalive.reset();
    const quorumState = this.#options.quorumState?.();
    const isDisplaced = quorumState === "no quorum" && lastedMs !== null && lastedMs < SHORT_MS;
    const firstMs = quorumState === "degraded" ? RECLAIM_MS : RECONNECT_MS;
    const backoffMs = random.float() * Math.min(RECONNECT_MS_MAX, firstMs * 2 ** this.#losses);
    const waitMs = isContested ? CONTESTED_MS : isDisplaced ? YIELD_MS : backoffMs;
    this.#losses += 1;
    this.#fault = isDisplaced ? YIELDED : isContested ? CONTESTED : (idleCut ?? describeLinkFault(reason));
    const fields = { broker: enrolment.broker, reason: this.#fault, retryS: Math.ceil(waitMs / 1_000) };
    logger.log("warn", "No connection to the fleet broker.", fields);
    if (isContested) this.#shortCount = 0;
    this.#retry.set(waitMs, () => this.#connect());
  }

  #subscribe(client: BrokerClient): void {
    let isRefused = false;
    const hadReported = this.#hasReported;
    this.#onStatus = (report) => {
      this.#onStatus = null;
      if (this.#scope.isClosed) return;
      client.unsubscribe(this.#topics.status, () => undefined);
      this.#options.onRetainedReport?.(report, hadReported);
    };
    const apps = [...this.#appReports.keys()].map((app) => this.#topics.app + app);
    this.#subscribeTo(client, [...SITE_READS.map((name) => this.#topics[name]), ...apps]).then(
      () => this.#options.onSubscribed?.(),
      (error: unknown) => {
        isRefused = true;
        this.#onDenied(client, describeRefusal(error));
      },
    );
    this.#publishRetained("online", "online");
    if (this.#report !== null) this.#publishRetained("status", this.#report);
    for (const [app, report] of this.#appReports) this.#publishRetained("appReport", report, app);
    this.#hasEcho = false;
    this.#settling.set(SETTLE_MS, () => {
      if (!this.#hasEcho) this.#onDenied(client, "the broker's ACL does not allow this site to publish");
      else if (!isRefused) this.#fault = null;
      this.#losses = 0;
      this.#deliverDocuments();
    });
  }

  #subscribeTo(client: BrokerClient, topics: readonly string[]): Promise<unknown> {
    // QoS 1 would add nothing in a clean session, and on NATS it needs a replicated consumer per topic, which fails while a node is down.
    return Promise.all(
      inParts(topics, TOPICS_PER_PACKET).map((some) => client.subscribeAsync([...some], { qos: 0 })),
    );
  }

  /** Records a denial and schedules a retry, since the broker does not notify the site when the ACL is fixed. */
  #onDenied(client: BrokerClient, reason: string): void {
    if (this.#client !== client || this.#scope.isClosed || this.#retry.isSet) return;
    this.#fault = reason;
    this.#retry.set(this.#denials.nextMs(), () => this.#subscribe(client));
    this.#options.logger.log("warn", "The fleet broker denied this site access to its topics.", { reason });
  }

  #onMessage(topic: string, payload: Buffer): void {
    const { fleet, site, online, status, poll, pollSite, receipt, tunnelIn, revoked, resent } = this.#topics;
    if (topic === resent) {
      const found = parseResent(payload);
      if (found === null) return;
      // The site's other document may follow, and neither must be applied without the other.
      if (!this.#settling.isSet) this.#settling.set(SETTLE_MS, () => this.#deliverDocuments());
      this.#onMessage(this.#topics[found.name], found.bytes);
    } else if (topic === fleet || topic === site) {
      const name = topic === fleet ? "fleet" : "site";
      // An empty message must not erase the configuration, because the broker may simply have lost its data.
      if (payload.length === 0) this.#options.onDeleted?.(name);
      else this.#documents = { ...this.#documents, [name]: payload };
      if (!this.#settling.isSet) this.#deliverDocuments();
    } else if (topic === online) {
      this.#hasEcho = true;
      // The last will of the previous connection arrived late, so overwrite it.
      if (payload.toString() === "offline") this.#publishRetained("online", "online");
    } else if (topic === poll || topic === pollSite)
      this.#options.onReportRequested(
        Math.min(POLL_MS_MAX, 1_000 * Math.max(0, Number(payload.toString()) || 0)),
      );
    else if (topic === status) this.#onStatus?.(payload);
    else if (topic === receipt) this.#options.onReceipt?.(payload);
    else if (topic === tunnelIn) this.#options.onFrame?.(payload);
    else if (topic === revoked) this.#options.onRevocations?.(payload);
    else if (payload.length > 0) this.#onAppMessage(topic, Buffer.from(payload));
  }

  /** Other topics have other senders. Any person with a grant may publish on `tunnelIn`, and must not make the site look ill. */
  #onTooLarge(topic: string): void {
    const name = (["fleet", "site"] as const).find((each) => topic === this.#topics[each]);
    if (name !== undefined) this.#options.onTooLarge(name);
    else if (!this.#onAppMessage(topic, "too large") && this.#warnings.tryTake())
      this.#options.logger.log("warn", "Dropped an oversized message from the fleet broker.", { topic });
  }

  /** Returns false if the topic is not one of the apps'. */
  #onAppMessage(topic: string, bytes: AppMessage["bytes"]): boolean {
    const kind = (["catalog", "sealingKeys"] as const).find((each) => topic === this.#topics[each]);
    const app = this.#appReports.keys().find((each) => topic === this.#topics.app + each) ?? "";
    if (!kind && !app) return false;
    this.#options.onAppMessage?.({ kind: kind ?? "document", app, bytes });
    return true;
  }

  #deliverDocuments(): void {
    const documents = this.#documents;
    this.#documents = {};
    if (Object.keys(documents).length > 0) this.#options.onDocuments(documents);
  }

  /** Publishes a retained message. Errors are ignored, since the message is sent again after reconnecting. */
  #publishRetained(where: "online" | "status" | "appReport", payload: string | Uint8Array, app = ""): void {
    const options = { qos: 1, retain: true } as const;
    this.#client?.publish(this.#topics[where] + app, Buffer.from(payload), options, (error) => {
      this.#hasReported ||= where === "status" && !error;
    });
  }
}

function describeRefusal(error: unknown): string {
  return `the broker has refused a subscription: check its ACL (${messageOf(error)})`;
}

const DAY_MS = 86_400_000;

/**
 * The MQTT keepalive of an uplink. Load balancers and NAT routers drop connections that are idle for too long. If an idle connection drops
 * before it has received any ping response, the next connection uses half of that idle time as its keepalive.
 */
class Keepalive {
  readonly configuredS: number;
  readonly #clock: Clock;
  #seconds: number;
  #receivedMs = 0;
  #hasPinged = false;

  constructor(clock: Clock, configuredS: number = FLEET_KEEPALIVE_S.default) {
    this.#clock = clock;
    this.configuredS = configuredS;
    this.#seconds = configuredS;
  }

  /** The keepalive to use for the next connection. */
  get seconds(): number {
    return this.#seconds;
  }

  /** Call this for each packet from the broker. */
  received(isPingResponse: boolean): void {
    this.#receivedMs = this.#clock.nowMs();
    this.#hasPinged ||= isPingResponse;
  }

  /**
   * Call this when a connection has ended after `lastedMs`, or with null if an attempt to connect failed. Returns an explanation if the
   * keepalive was shortened as a result, and null otherwise.
   */
  ended(lastedMs: number | null): string | null {
    const isProven = this.#hasPinged;
    this.#hasPinged = false;
    // Extra pings cost money on a metered link, so go back to the configured value when the shorter one is in doubt: after a failed attempt
    // (the last drop may have been an outage, not an idle timeout), and after a day (the network may have changed).
    if (lastedMs === null || lastedMs > DAY_MS) this.reset();
    if (lastedMs === null || isProven) return null;
    // Cap the idle time at the keepalive, because a connection that a router drops silently is not detected until the next ping.
    const idleS = Math.min(this.#seconds, Math.round((this.#clock.nowMs() - this.#receivedMs) / 1_000));
    if (idleS <= FLEET_KEEPALIVE_S.min) return null;
    this.#seconds = Math.max(FLEET_KEEPALIVE_S.min, Math.floor(idleS / 2));
    return `the connection dropped after ${idleS} s without traffic, so the keepalive is now ${this.#seconds} s`;
  }

  reset(): void {
    this.#seconds = this.configuredS;
  }
}
