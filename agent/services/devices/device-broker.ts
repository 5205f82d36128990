import { randomBytes } from "node:crypto";
import { isLoopbackHost } from "../../core/config/setting-kind.ts";
import type { Settings } from "../../core/config/settings.ts";
import type { AccessTokens } from "../../core/security/access-tokens.ts";
import { createProblem, type Problem } from "../../core/status/problems.ts";
import type { Service } from "../../core/status/service.ts";
import type { CertificatePair } from "../../core/tls/sign-certificate.ts";
import type { Context } from "../../platform/async/context.ts";
import type { Scope } from "../../platform/async/scope.ts";
import { pauseAtMost } from "../../platform/clock.ts";
import { RateLimiter } from "../../platform/limits/rate-limiter.ts";
import { formatUrl, type ListenAddress } from "../../platform/listen.ts";
import { REJECTED_LOGIN } from "../../platform/logger.ts";
import type { MetricsText } from "../../platform/text/metrics-text.ts";
import { Boxes, type BoxesOptions, type News } from "./boxes.ts";
import type { BrokerPresence } from "./brokers.ts";
import { Client, type ClientContext } from "./client.ts";
import { Connection } from "./connection.ts";
import { FanOut } from "./fan-out.ts";
import { FIGURES_MS, listFigures, Traffic } from "./figures.ts";
import { ForbiddenTopics } from "./forbidden-topics.ts";
import { type Arrival, listenForDevices } from "./listener.ts";
import { type Grant, Logins } from "./logins.ts";
import { type Message, MqttError, noticeOf, takenOver } from "./protocol.ts";
import { Quotas } from "./quotas.ts";
import { REFRESH_MS, type Session } from "./session.ts";
import { SharedSubscriptions } from "./shared-subscriptions.ts";
import { WriteQueue } from "./write-queue.ts";

/** How long a stopping agent waits for the sessions' last positions to be saved. */
const STOP_MS = 1_000;
/** For the rate limit, a wrong password counts as this many packets. By default, one address can then guess four times a second. */
const GUESS_COST = 450;
/** The names are part of this box's presence, which must stay small. */
const GUESSED_SHOWN = 3;

export interface DeviceBrokerOptions
  extends Pick<Context, "scope" | "clock" | "logger">,
    Pick<BoxesOptions, "bus" | "nodeId" | "clusterId">,
    Pick<ClientContext, "stream" | "sentTopics"> {
  readonly listen: ListenAddress;
  readonly settings: Settings;
  readonly certificates: () => Promise<readonly CertificatePair[]>;
  readonly access: AccessTokens;
}

export interface DevicesReport {
  readonly url: string;
  /** The number of clients that are connected to this box. */
  readonly clients: number;
}

/** The components tied to one cluster. They are replaced if this node changes clusters, since ids and sessions do not carry over. */
interface Parts extends ClientContext {
  readonly clusterId: string | null;
  readonly own: BoxesOptions["own"];
  readonly scope: Scope;
}

/** The MQTT broker for devices and applications. Its messages and sessions are in the stream, so a client can continue on any box. */
export class DeviceBroker implements Service {
  readonly #options: DeviceBrokerOptions;
  readonly #clients = new Set<Client>();
  /** The client that owns each session on this box, by the session's name. */
  readonly #owners = new Map<string, Client>();
  readonly #traffic = new Traffic();
  readonly #quotas: Quotas;
  readonly #forbidden: ForbiddenTopics;
  readonly #logins: Logins;
  readonly #warnings: RateLimiter;
  readonly #startedMs: number;
  #parts: Parts;
  #connections = 0;
  /** Empty while the broker does not take clients. */
  #url = "";

  /** Rejects as `listenOn` does. */
  static async start(options: DeviceBrokerOptions): Promise<DeviceBroker> {
    const { scope, listen, logger } = options;
    const broker = new DeviceBroker(options);
    const port = await listenForDevices({
      ...options,
      scope: scope.child(),
      accept: broker.#accept.bind(broker),
    });
    scope.defer(() => broker.#stop());
    broker.#url = formatUrl("mqtt", listen.host, port);
    logger.log("info", "Serving MQTT for devices.", { url: broker.#url });
    return broker;
  }

  private constructor(options: DeviceBrokerOptions) {
    const { scope, access, clock } = options;
    this.#options = { ...options, scope: scope.child() };
    this.#quotas = new Quotas(options);
    this.#forbidden = new ForbiddenTopics(options);
    this.#logins = new Logins(access, clock);
    this.#warnings = new RateLimiter(clock, { burst: 10, intervalMs: 60_000 });
    this.#startedMs = clock.nowMs();
    this.#parts = this.#assemble();
    access.onChanged(() => {
      for (const client of this.#clients) this.#checkToken(client);
    });
    scope.every(REFRESH_MS, () => {
      for (const each of [...this.#clients, this.#parts.shared]) each.save();
    });
    scope.every(FIGURES_MS, () => {
      if (this.#clients.size > 0) for (const figure of this.#listFigures()) this.#parts.fanOut.offer(figure);
    });
  }

  /** Null once the agent is stopping, so that the other boxes need not wait for its end. */
  presence(): BrokerPresence | null {
    return this.#url === "" ? null : this.#announced;
  }

  get #announced(): BrokerPresence {
    const guessed = this.#logins.guesses.attacked
      .slice(0, GUESSED_SHOWN)
      .map((name) => `The limit for wrong passwords was reached for ${name}. Someone may be guessing it.`);
    return {
      ...this.#parts.own,
      problems: [...this.#quotas.problems, ...guessed],
      forbidden: this.#forbidden.problems,
    };
  }

  status(): DevicesReport {
    return { url: this.#url, clients: this.#quotas.total("connections") };
  }

  /** Reports the limits that were reached lately and the forbidden topics that were tried, on any box. */
  problems(): readonly Problem[] {
    const brokers = [this.#announced, ...this.#parts.boxes.others.values()];
    const all = (field: "problems" | "forbidden") =>
      [...new Set(brokers.flatMap((each) => each[field]))].sort();
    return [
      ...all("problems").map((text) => createProblem("devices-reach-a-limit", "devices", text)),
      ...all("forbidden").map((text) => createProblem("a-device-uses-a-forbidden-topic", "devices", text)),
    ];
  }

  metrics(text: MetricsText): void {
    text.gauge("trivet_mqtt_clients", "MQTT clients that are connected to this box.", this.status().clients);
    // Labels: reason
    text.counter(
      "trivet_mqtt_missed_messages_total",
      "Messages that a client missed because it read too slowly (QoS 0), or because they were deleted from the stream first.",
      Object.entries(this.#traffic.missed).map(([reason, count]) => [{ reason }, count] as const),
    );
  }

  onStatus(): void {
    if (this.#parts.clusterId === this.#options.clusterId()) return;
    this.#disconnectAll("This box has moved to another cluster.");
    void this.#parts.scope.close();
    this.#parts = this.#assemble();
  }

  #assemble(): Parts {
    const { stream, clock, nodeId, sentTopics, clusterId } = this.#options;
    const scope = this.#options.scope.child();
    const own = { id: randomBytes(8).toString("base64url"), startedMs: Math.floor(clock.wallMs()) };
    const onChanged = (hasCome: boolean): void => {
      shared.onBoxesChanged();
      // If this box was cut off, the leader may have published its clients' wills. Saving such a session fails, and its client reconnects.
      if (hasCome) for (const client of this.#clients) if (client.willDelayMs !== null) client.save();
    };
    const context = {
      scope,
      stream,
      clock,
      nodeId,
      sentTopics,
      quotas: this.#quotas,
      forbidden: this.#forbidden,
      writes: new WriteQueue(scope, stream),
      fanOut: new FanOut({ ...this.#options, scope }),
      boxes: new Boxes({ ...this.#options, scope, own, onChanged, onNews: this.#onNews.bind(this) }),
      figures: () => this.#listFigures(),
      onMissed: this.#onMissed.bind(this),
    };
    const shared = new SharedSubscriptions(context);
    return { ...context, shared, own, clusterId: clusterId() };
  }

  #accept(arrival: Arrival): Connection {
    const { address, charge } = arrival;
    this.onStatus();
    const { scope, own } = this.#parts;
    const { devicePacketBytes: packetBytesMax, httpTokens } = this.#options.settings;
    const connection = new Connection({
      ...arrival,
      scope: scope.child(),
      packetBytesMax,
      traffic: this.#traffic,
    });
    const origin = {
      address,
      isTrusted: isLoopbackHost(address) && httpTokens === "off",
      signal: connection.signal,
    };
    const client: Client = new Client(this.#parts, {
      connection,
      holder: { broker: own.id, connection: ++this.#connections },
      authorize: (login) => this.#logins.check({ ...login, ...origin }),
      admit: (grant, session) => this.#admit(grant, session),
      onOpened: (session) => this.#own(client, session),
    });
    this.#clients.add(client);
    connection.signal.addEventListener("abort", () => {
      if (connection.error?.reason === "badPassword") charge(GUESS_COST);
      this.#onClosed(client, address);
    });
    scope.spawn(connection.serve((packet) => client.handle(packet)));
    return connection;
  }

  #admit({ account }: Grant, session: string): void {
    // A device that has lost its connection must be able to come back before that connection has timed out.
    if (this.#quotas.check("connections", account, 1))
      this.#owners.get(session)?.connection.close(takenOver());
    const error = this.#quotas.take("connections", account, 1);
    if (error !== null) throw error;
  }

  #own(client: Client, { name, owner }: Session): void {
    if (Number(this.#owners.get(name)?.session?.owner) > owner) client.connection.close(takenOver());
    else this.#owners.set(name, client);
    // The token may have been revoked while the client was logging in.
    this.#checkToken(client);
  }

  #checkToken(client: Client): void {
    if (client.grant === null || !this.#logins.isRevoked(client.grant)) return;
    client.willDelayMs = null;
    client.connection.close(
      new MqttError("notAuthorized", "The access token has been revoked or changed, or has expired."),
    );
  }

  #onNews(from: string, news: News): void {
    if (news.kind === "message")
      this.#parts.fanOut.offer({ ...news, id: 0, atMs: this.#options.clock.wallMs() });
    else if (news.kind !== "taken") this.#parts.shared.onNews(from, news);
    else {
      const client = this.#owners.get(news.name);
      if (Number(client?.session?.owner) < news.owner) client?.connection.close(takenOver());
    }
  }

  #onMissed(why: keyof Traffic["missed"], count: number, session: string): void {
    this.#traffic.missed[why] += count;
    if (why === "trimmed")
      this.#warn("", "An MQTT client has lost messages, because the stream was full.", { session, count });
  }

  #onClosed(client: Client, address: string): void {
    const { session, grant } = client;
    const { error } = client.connection;
    this.#clients.delete(client);
    if (session !== null && this.#owners.get(session.name) === client) this.#owners.delete(session.name);
    if (grant !== null) this.#quotas.giveBack("connections", grant.account, 1);
    else if (error?.reason === "badPassword" || error?.reason === "notAuthorized")
      this.#options.logger.log("audit", REJECTED_LOGIN, { service: "mqtt", from: address });
    if (error !== null && error.reason !== "shuttingDown")
      this.#warn(address, "Disconnected an MQTT client.", { address, session: session?.name, reason: error });
    client.end();
  }

  #listFigures(): readonly Message[] {
    const { clock } = this.#options;
    const figures = listFigures(this.#traffic, {
      clients: this.#quotas.total("connections"),
      subscriptions: this.#parts.fanOut.count,
      uptimeMs: clock.nowMs() - this.#startedMs,
    });
    return figures.map(([topic, payload]) => noticeOf(topic, payload, Math.floor(clock.wallMs())));
  }

  #disconnectAll(why: string): void {
    for (const { connection } of this.#clients) connection.close(new MqttError("shuttingDown", why));
    this.#parts.shared.close();
  }

  async #stop(): Promise<void> {
    const { clock, scope } = this.#options;
    const { writes, boxes } = this.#parts;
    this.#url = "";
    // Give up the wills first, so that a client that connects to another box does not wait for this one.
    if ([...this.#clients].some(({ willDelayMs }) => willDelayMs !== null))
      void writes.write({ kind: "sweep", brokers: boxes.ids.slice(1), revoked: [] });
    this.#disconnectAll("This box is stopping. Connect to another.");
    await Promise.race([writes.drain(), pauseAtMost(clock, STOP_MS, scope.signal)]);
  }

  /** Logs a warning, with a rate limit for each subject: a burst of ten, then one a minute. */
  #warn(subject: string, message: string, fields: Readonly<Record<string, unknown>>): void {
    if (this.#warnings.allows(subject)) this.#options.logger.log("warn", message, fields);
  }
}
