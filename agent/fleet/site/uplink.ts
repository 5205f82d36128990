import type { Duplex } from "node:stream";
import { MqttClient } from "mqtt";
import type { Scope, Timeout } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import type { Logger } from "../../platform/logger.ts";
import type { Random } from "../../platform/random.ts";
import { describeLinkFault, prepareBrokerStream } from "../broker-stream.ts";
import type { Documents } from "./admission.ts";
import type { Enrolment } from "./enrolment.ts";
import { Keepalive } from "./keepalive.ts";

const CONNECT_TIMEOUT_MS = 30_000;
/** After a connection is made, so that both documents are there before one of them is applied. */
const SETTLE_MS = 5_000;
/** Ten thousand sites lose a broker at once, and must not come back at once. */
const RETURN_MS = 60_000;
const RETURN_MS_MAX = 300_000;
const GOODBYE_MS = 1_000;
/** A broker that ends so many connections in a row, each within `SHORT_MS`, has somebody else who comes as this site. */
const SHORT_MAX = 3;
const SHORT_MS = 60_000;
const CONTESTED_MS = 600_000;
const CONTESTED =
  "the connection keeps dropping: another client may be using this site's id, or a proxy may be closing connections within a minute";
/** Until a broker whose access list is wrong is asked again. */
const UNSERVED_MS = 600_000;

/** Topics have 6 slashes at most, and a site subscribes to exact names only: brokers of clouds allow no more. */
export function topicsOf({ fleet, site }: Pick<Enrolment, "fleet" | "site">) {
  const root = `trivet/1/fleet/${fleet}`;
  return {
    fleet: `${root}/desired`,
    site: `${root}/site/${site}/desired`,
    online: `${root}/site/${site}/online`,
    status: `${root}/site/${site}/status`,
    ask: `${root}/ask`,
    /** Like `ask`, for one site: the others may be on metered links. */
    askSite: `${root}/site/${site}/ask`,
    /** From an operator to himself. */
    echo: `${root}/echo`,
  } as const;
}

interface UplinkOptions {
  readonly enrolment: Enrolment;
  /** The setting `fleet-keepalive`; left out: its default. */
  readonly keepaliveS?: number | undefined;
  /** The broker has accepted the login. */
  readonly onConnected?: () => void;
  /** Gets what the broker has, the newest of each. */
  readonly onDocuments: (documents: Documents) => void;
  /** One was left out, as it is larger than any may be. */
  readonly onTooLarge: () => void;
  /** The operator wants to hear from all sites within so many milliseconds. */
  readonly onAsked: (withinMs: number) => void;
  readonly scope: Scope;
  readonly clock: Clock;
  readonly random: Random;
  readonly logger: Logger;
}

/** The one connection of a site to the broker of its fleet. It is made again whenever it ends, until `close`. */
export class Uplink {
  readonly #options: UplinkOptions;
  readonly #topics: ReturnType<typeof topicsOf>;
  readonly #scope: Scope;
  /** The next attempt to connect, or to subscribe. */
  readonly #retry: Timeout;
  readonly #settling: Timeout;
  readonly keepalive: Keepalive;
  #client: MqttClient | null = null;
  #losses = 0;
  #connectedMs: number | null = null;
  #shortCount = 0;
  #fault: string | null = null;
  /** Its own words came back from the broker: that takes them. */
  #isHeard = false;
  #isReaching = false;
  #documents: Documents = {};
  #report: Uint8Array | null = null;

  constructor(options: UplinkOptions) {
    this.#options = options;
    this.#scope = options.scope.child();
    this.#retry = this.#scope.timeout();
    this.#settling = this.#scope.timeout();
    this.#topics = topicsOf(options.enrolment);
    this.keepalive = new Keepalive(options.clock, options.keepaliveS);
    this.#connect();
  }

  /** By which it connects. */
  get enrolment(): Enrolment {
    return this.#options.enrolment;
  }

  get isConnected(): boolean {
    return this.#client?.connected === true;
  }

  /** The broker has accepted the login, and has delivered a message of this site. */
  get isServed(): boolean {
    return this.isConnected && this.#isHeard && this.#fault === null;
  }

  /** Why the broker does not serve this site; null while it does. */
  get fault(): string | null {
    return this.#fault;
  }

  /** The broker has answered when it was tried last, if only to refuse this site: another box would fare no better. */
  get isReaching(): boolean {
    return this.#isReaching;
  }

  /** Leaves it at the broker, now or when there is a connection. */
  tell(report: Uint8Array): void {
    this.#report = report;
    if (this.isConnected) this.#leave("status", report);
  }

  /** `isOver`: no other node of the site goes on with it. */
  async close(isOver: boolean): Promise<void> {
    void this.#scope.close();
    const client = this.#client;
    if (client === null) return;
    if (isOver && client.connected) this.#leave("online", "offline");
    await new Promise<void>((resolve) => {
      // A second `end` would do nothing.
      const timer = this.#options.clock.setTimer(GOODBYE_MS, () => {
        client.stream.destroy();
        resolve();
      });
      // A graceful end would leave a login open that has no answer yet.
      client.end(!client.connected, () => {
        timer.cancel();
        resolve();
      });
    });
  }

  #connect(): void {
    this.#isReaching = false;
    const { enrolment, onTooLarge } = this.#options;
    prepareBrokerStream(enrolment, onTooLarge, this.#scope.signal).then(
      (open) => {
        if (this.#scope.isClosed)
          open()
            .on("error", () => undefined)
            .destroy();
        else this.#speak(open);
      },
      (reason: unknown) => this.#comeBack(reason),
    );
  }

  #speak(open: () => Duplex): void {
    const { enrolment, clock, logger } = this.#options;
    const { site, broker, password } = enrolment;
    const client = new MqttClient(open, {
      protocolVersion: 4,
      clean: true,
      // The broker itself ends the connection of another node that led before.
      clientId: site,
      username: site,
      ...(password !== null && { password }),
      keepalive: this.keepalive.seconds,
      reconnectPeriod: 0,
      connectTimeout: CONNECT_TIMEOUT_MS,
      resubscribe: false,
      timerVariant: "native",
      will: { topic: this.#topics.online, payload: Buffer.from("offline"), qos: 1, retain: true },
    });
    this.#client = client;
    let fault: Error | null = null;
    // The client tells only of errors with a code, which a web server's answer has none of.
    client.stream.on("error", (error) => {
      fault = error;
    });
    client.on("error", (error) => {
      fault ??= error;
      // The reason code of a refusal; what else goes wrong has a name.
      if ("code" in error && typeof error.code === "number") this.#isReaching = true;
    });
    client.on("connect", () => {
      // A client that has ended throws when it is used.
      if (this.#scope.isClosed) return;
      this.#isReaching = true;
      this.#connectedMs = clock.nowMs();
      this.#fault = null;
      logger.log("info", "Connected to the fleet broker.", { broker });
      this.#subscribe(client);
      this.#options.onConnected?.();
    });
    client.on("packetreceive", ({ cmd }) => this.keepalive.received(cmd === "pingresp"));
    client.on("message", (topic, payload) => this.#take(topic, payload));
    client.on("close", () => {
      if (this.#client !== client) return;
      this.#client = null;
      this.#comeBack(fault ?? "the broker closed the connection");
    });
  }

  #comeBack(reason: unknown): void {
    if (this.#scope.isClosed) return;
    const { enrolment, clock, random, logger } = this.#options;
    this.#settling.cancel();
    const lastedMs = this.#connectedMs === null ? null : clock.nowMs() - this.#connectedMs;
    this.#connectedMs = null;
    const idleCut = this.keepalive.ended(lastedMs);
    // A cut that shorter pings may prevent says nothing about another client.
    if (lastedMs !== null && idleCut === null)
      this.#shortCount = lastedMs < SHORT_MS ? this.#shortCount + 1 : 0;
    const isContested = this.#shortCount >= SHORT_MAX;
    if (isContested) this.keepalive.reset();
    const waitMs = isContested
      ? CONTESTED_MS
      : random.float() * Math.min(RETURN_MS_MAX, RETURN_MS * 2 ** this.#losses);
    this.#losses += 1;
    this.#fault = isContested ? CONTESTED : (idleCut ?? describeLinkFault(reason));
    logger.log("warn", "No connection to the fleet broker.", {
      ...{ broker: enrolment.broker, reason: this.#fault, retryS: Math.ceil(waitMs / 1_000) },
    });
    if (isContested) this.#shortCount = 0;
    this.#retry.set(waitMs, () => this.#connect());
  }

  #subscribe(client: MqttClient): void {
    const { fleet, site, online, ask, askSite } = this.#topics;
    let isRefused = false;
    client.subscribe([fleet, site, online, ask, askSite], { qos: 1 }, (error, granted) => {
      if (error === null && granted?.every(({ qos }) => qos !== 128) === true) return;
      isRefused = true;
      this.#isNotServed(client, error?.message ?? "the broker's ACL does not allow this site to subscribe");
    });
    this.#leave("online", "online");
    if (this.#report !== null) this.#leave("status", this.#report);
    this.#isHeard = false;
    this.#settling.set(SETTLE_MS, () => {
      if (!this.#isHeard) this.#isNotServed(client, "the broker's ACL does not allow this site to publish");
      else if (!isRefused) this.#fault = null;
      this.#losses = 0;
      this.#hand();
    });
  }

  /** The connection stays, and nothing tells the site when the list is put right. */
  #isNotServed(client: MqttClient, reason: string): void {
    if (this.#client !== client || this.#scope.isClosed) return;
    this.#fault = reason;
    this.#retry.set(UNSERVED_MS, () => this.#subscribe(client));
    this.#options.logger.log("warn", "The fleet broker denied this site access to its topics.", { reason });
  }

  #take(topic: string, payload: Buffer): void {
    const { fleet, site, online, ask, askSite } = this.#topics;
    if (topic === fleet || topic === site) {
      // Brokers lose things: an empty topic asks for nothing.
      if (payload.length === 0) return;
      this.#documents = { ...this.#documents, [topic === fleet ? "fleet" : "site"]: payload };
      if (!this.#settling.isSet) this.#hand();
    } else if (topic === online) {
      this.#isHeard = true;
      // The will of the connection before this one came late.
      if (payload.toString() === "offline") this.#leave("online", "online");
    } else if (topic === ask || topic === askSite)
      this.#options.onAsked(1_000 * (Number(payload.toString()) || 0));
  }

  #hand(): void {
    const documents = this.#documents;
    this.#documents = {};
    if (Object.keys(documents).length > 0) this.#options.onDocuments(documents);
  }

  /** Retained: whoever comes later reads it, too. A connection that ends before it arrives is noticed, and the next one brings it. */
  #leave(where: "online" | "status", payload: string | Uint8Array): void {
    const options = { qos: 1, retain: true } as const;
    this.#client?.publish(this.#topics[where], Buffer.from(payload), options, () => undefined);
  }
}
