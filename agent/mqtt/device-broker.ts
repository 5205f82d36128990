import type { Duplex } from "node:stream";
import { isLoopbackHost } from "../config/setting-kind.ts";
import type { Settings } from "../config/settings.ts";
import type { Service } from "../membership/view/service.ts";
import type { Context } from "../platform/async/context.ts";
import type { Scope, Timeout } from "../platform/async/scope.ts";
import { pauseAtMost } from "../platform/clock.ts";
import { formatUrl, type ListenAddress } from "../platform/listen.ts";
import type { MetricsText } from "../platform/metrics-text.ts";
import { RateLimiter } from "../platform/rate-limiter.ts";
import type { StreamService } from "../replica/stream-service.ts";
import { type AccessTokens, includesRole } from "../security/access-tokens.ts";
import type { CertificatePair } from "../tls/sign-certificate.ts";
import { Batcher } from "./batcher.ts";
import { Client, type ClientOptions, type Grant } from "./client.ts";
import { Connection } from "./connection.ts";
import { FanOut, type FanOutOptions } from "./fan-out.ts";
import { listenForDevices } from "./listener.ts";
import { demand, MqttError } from "./protocol.ts";
import { REFRESH_MS, type Session } from "./session.ts";

/** How long a stopping agent waits for the sessions' last positions to be saved. */
const STOP_MS = 1_000;
/** A session outlives a delayed will by this long, because the will is published only if the session still has its owner. */
const WILL_GRACE_MS = 60_000;

export interface DeviceBrokerOptions
  extends Pick<Context, "scope" | "clock" | "logger">,
    Pick<FanOutOptions, "bus" | "clusterId">,
    Pick<ClientOptions, "sentTopics"> {
  readonly listen: ListenAddress;
  readonly settings: Pick<Settings, "httpTokens" | "httpOrigins">;
  readonly certificate: (() => Promise<CertificatePair>) | null;
  readonly stream: StreamService;
  readonly access: AccessTokens;
}

export interface DevicesReport {
  readonly url: string;
  /** The number of clients that are connected to this box. */
  readonly clients: number;
}

/** The parts that belong to one cluster. Ids and sessions mean nothing in another, so they are replaced if this node changes its cluster. */
interface Shared {
  readonly clusterId: string | null;
  readonly scope: Scope;
  readonly batcher: Batcher;
  readonly fanOut: FanOut;
}

/** The MQTT broker for devices and applications. Its messages and sessions are in the stream, so a client can continue on any box. */
export class DeviceBroker implements Service {
  readonly #options: DeviceBrokerOptions;
  readonly #clients = new Set<Client>();
  /** The owner of each session on this box, by the session's name: a connection, or a delayed will. `cancel` ends that. */
  readonly #owners = new Map<string, { readonly session: Session; readonly cancel: () => void }>();
  readonly #missed = { slow: 0, trimmed: 0 };
  readonly #warnings: RateLimiter;
  #shared: Shared;
  #url = "";

  /** Rejects as `listenOn` does. */
  static async start(options: DeviceBrokerOptions): Promise<DeviceBroker> {
    const { scope, listen, settings, logger } = options;
    const broker = new DeviceBroker(options);
    const accept = broker.#accept.bind(broker);
    const port = await listenForDevices({
      ...options,
      scope: scope.child(),
      origins: settings.httpOrigins,
      accept,
    });
    scope.defer(() => broker.#stop());
    broker.#url = formatUrl("mqtt", listen.host, port);
    logger.log("info", "Serving MQTT for devices.", { url: broker.#url });
    return broker;
  }

  private constructor(options: DeviceBrokerOptions) {
    const { scope, access, clock } = options;
    this.#options = { ...options, scope: scope.child() };
    this.#shared = this.#share();
    this.#warnings = new RateLimiter(clock, { burst: 10, intervalMs: 60_000 });
    access.onChanged(() => {
      for (const client of this.#clients) client.reauthorize();
    });
    scope.every(REFRESH_MS, () => {
      for (const { session } of this.#clients) session?.save();
    });
  }

  /** Other boxes send QoS 0 messages only to those that announce this service. */
  presence(): object {
    return {};
  }

  status(): DevicesReport {
    return { url: this.#url, clients: this.#clients.size };
  }

  metrics(text: MetricsText): void {
    text.gauge("trivet_mqtt_clients", "MQTT clients that are connected to this box.", this.#clients.size);
    const missed = Object.entries(this.#missed).map(([reason, count]) => [{ reason }, count] as const);
    text.counter(
      "trivet_mqtt_missed_messages_total",
      "Messages that a client was too slow for (QoS 0), or that were trimmed unread.",
      missed,
    );
  }

  onStatus(): void {
    if (this.#shared.clusterId === this.#options.clusterId()) return;
    this.#disconnectAll("This box has moved to another cluster.");
    void this.#shared.scope.close();
    this.#owners.clear();
    this.#shared = this.#share();
  }

  #share(): Shared {
    const { stream, clusterId } = this.#options;
    const scope = this.#options.scope.child();
    const onTaken = (name: string, owner: number): void => {
      const old = this.#owners.get(name);
      if (old !== undefined && old.session.owner < owner) old.cancel();
    };
    return {
      clusterId: clusterId(),
      scope,
      batcher: new Batcher(scope, stream),
      fanOut: new FanOut({ ...this.#options, scope, onTaken }),
    };
  }

  #accept(socket: Duplex, address: string, charge: (packets: number) => number): void {
    this.onStatus();
    const { scope, batcher, fanOut } = this.#shared;
    const connection = new Connection({ scope: scope.child(), socket, charge });
    const client: Client = new Client(
      {
        ...{ ...this.#options, batcher, fanOut },
        authorize: (password) => this.#authorize(password, address),
        onAccepted: (session) =>
          this.#own(session, () =>
            disconnect(client, new MqttError("takenOver", "A newer connection has taken the session.")),
          ),
        onMissed: (why, count, session) => {
          this.#missed[why] += count;
          if (why === "trimmed")
            this.#warn(address, "An MQTT client has lost messages, because the stream was full.", {
              session,
              count,
            });
        },
      },
      connection,
    );
    this.#clients.add(client);
    connection.signal.addEventListener("abort", () => this.#onClosed(client, address, scope.timeout()));
    scope.spawn(connection.serve((packet) => client.handle(packet)));
  }

  #authorize(password: string | null, address: string): Grant {
    const { access, settings } = this.#options;
    const isTrusted = isLoopbackHost(address) && settings.httpTokens === "off";
    if (password === null && isTrusted) return { mayPublish: true, limit: null };
    const token = password === null ? null : access.find(password);
    demand(
      token !== null,
      password === null ? "notAuthorized" : "badPassword",
      "The password must be a token from `trivet access create`.",
    );
    const { name, role, topics } = token;
    demand(includesRole(role, "reader"), "notAuthorized", "The token needs the role reader or writer.");
    return { mayPublish: includesRole(role, "writer"), limit: topics ? { token: name, topics } : null };
  }

  /** Records the session's new owner, and closes its older connection on whichever box [MQTT-3.1.4-2]. */
  #own(session: Session, cancel: () => void): void {
    const { name, owner } = session;
    this.#shared.fanOut.broadcast({ kind: "taken", name, owner });
    if ((this.#owners.get(name)?.session.owner ?? 0) > owner) cancel();
    else this.#owners.set(name, { session, cancel });
  }

  #onClosed(client: Client, address: string, delay: Timeout): void {
    const { session, will, connection } = client;
    const { error } = connection;
    this.#clients.delete(client);
    if (error !== null && error.reason !== "shuttingDown")
      this.#warn(address, "Disconnected an MQTT client.", { session: session?.name, reason: error });
    if (session === null) return;
    const { name, expiryMs } = session;
    const isOwner = (): boolean => this.#owners.get(name)?.session === session;
    const release = (): void => {
      delay.cancel();
      if (isOwner()) this.#owners.delete(name);
    };
    // The will is due after its delay, or when the session ends [MQTT5-3.1.2-8].
    const delayMs = isOwner() ? Math.min(will?.delayMs ?? 0, expiryMs) : 0;
    const end = (): void => {
      release();
      session.end({ will: will?.message, lifeMs: expiryMs - delayMs });
    };
    if (delayMs === 0) end();
    else {
      session.end({ lifeMs: expiryMs + WILL_GRACE_MS });
      this.#owners.set(name, { session, cancel: release });
      delay.set(delayMs, end);
    }
  }

  #disconnectAll(why: string): void {
    for (const client of this.#clients) disconnect(client, new MqttError("shuttingDown", why));
  }

  async #stop(): Promise<void> {
    const { clock, scope } = this.#options;
    this.#disconnectAll("This box is stopping. Connect to another.");
    await Promise.race([this.#shared.batcher.drain(), pauseAtMost(clock, STOP_MS, scope.signal)]);
  }

  /** Logs at most ten warnings about an address at once, and then one a minute. */
  #warn(address: string, message: string, fields: object): void {
    if (this.#warnings.allows(address)) this.#options.logger.log("warn", message, { address, ...fields });
  }
}

/** Closes the connection of a client that is probably alive. Its will could overwrite what it has since published elsewhere, so it is dropped. */
function disconnect(client: Client, error: MqttError): void {
  client.will = null;
  client.connection.close(error);
}
