import type { Duplex } from "node:stream";
import { isDeepStrictEqual } from "node:util";
import { isLoopbackHost } from "../../core/config/setting-kind.ts";
import type { Settings } from "../../core/config/settings.ts";
import type { Service } from "../../core/membership/view/service.ts";
import type { StreamService } from "../../core/replica/stream-service.ts";
import { type AccessTokens, includesRole } from "../../core/security/access-tokens.ts";
import type { StreamStep } from "../../core/store/data/stream.ts";
import type { CertificatePair } from "../../core/tls/sign-certificate.ts";
import type { Context } from "../../platform/async/context.ts";
import type { Scope } from "../../platform/async/scope.ts";
import { pauseAtMost } from "../../platform/clock.ts";
import { formatUrl, type ListenAddress } from "../../platform/listen.ts";
import { REJECTED_LOGIN } from "../../platform/logger.ts";
import type { MetricsText } from "../../platform/metrics-text.ts";
import { RateLimiter } from "../../platform/rate-limiter.ts";
import { Batcher } from "./batcher.ts";
import { Client, type ClientOptions, type Grant } from "./client.ts";
import { Connection } from "./connection.ts";
import { FanOut, type FanOutOptions } from "./fan-out.ts";
import { listenForDevices } from "./listener.ts";
import { demand, MqttError, takenOver } from "./protocol.ts";
import { REFRESH_MS, type Session } from "./session.ts";

/** How long a stopping agent waits for the sessions' last positions to be saved. */
const STOP_MS = 1_000;
/** Extra lifetime for a session with a delayed will, because the will cannot be published once the session has expired. */
const WILL_GRACE_MS = 60_000;
/** The most connections and delayed wills together. Beyond this, a will is published without its delay. */
const OWNERS_MAX = 4_000;

export interface DeviceBrokerOptions
  extends Pick<Context, "scope" | "clock" | "logger">,
    Pick<FanOutOptions, "bus" | "clusterId">,
    Pick<ClientOptions, "sentTopics"> {
  readonly listen: ListenAddress;
  readonly settings: Pick<Settings, "httpTokens" | "httpOrigins">;
  readonly certificate: () => Promise<CertificatePair>;
  readonly stream: StreamService;
  readonly access: AccessTokens;
}

export interface DevicesReport {
  readonly url: string;
  /** The number of clients that are connected to this box. */
  readonly clients: number;
}

/** A will whose delay has not passed yet. The delay may be days long, so this object holds no reference to the connection. */
interface DelayedWill extends Pick<Session, "name" | "owner">, Pick<Client, "password" | "grant"> {
  readonly delayMs: number;
  readonly address: string;
  readonly step: StreamStep;
}

/** The components tied to one cluster. They are replaced if this node changes clusters, since ids and sessions do not carry over. */
interface Shared {
  readonly clusterId: string | null;
  readonly scope: Scope;
  readonly batcher: Batcher;
  readonly fanOut: FanOut;
}

/** The MQTT broker for devices and applications. Its messages and sessions are in the stream, so a client can continue on any box. */
export class DeviceBroker implements Service {
  readonly #options: DeviceBrokerOptions;
  /** The connected clients, each with its address. */
  readonly #clients = new Map<Client, string>();
  /** The owner of each session on this box, by session name. An owner is a connection or a delayed will, and `cancel` ends it. */
  readonly #owners = new Map<string, { readonly owner: number; readonly cancel: () => void }>();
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
      for (const [client, address] of this.#clients)
        if (client.grant && this.#isRevoked(client, address))
          disconnect(
            client,
            new MqttError("notAuthorized", "The access token has been revoked or changed, or has expired."),
          );
    });
    scope.every(REFRESH_MS, () => {
      for (const { subscriber } of this.#clients.keys()) subscriber?.save();
    });
  }

  /** Announces this service with an empty object. Other boxes forward QoS 0 messages only to boxes that announce it. */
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
      if (old !== undefined && old.owner < owner) old.cancel();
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
    const { stream, clock, sentTopics } = this.#options;
    const connection = new Connection({ scope: scope.child(), socket, charge });
    const client: Client = new Client(
      {
        stream,
        clock,
        sentTopics,
        batcher,
        fanOut,
        authorize: (password) => this.#authorize(password, address),
        onAccepted: (session) => this.#own(session, () => disconnect(client, takenOver())),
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
    this.#clients.set(client, address);
    connection.signal.addEventListener("abort", () => this.#onClosed(client, address));
    scope.spawn(connection.serve((packet) => client.handle(packet)));
  }

  #authorize(password: string | null, address: string): Grant {
    const { access, settings } = this.#options;
    const isTrusted = isLoopbackHost(address) && settings.httpTokens === "off";
    if (password === null && isTrusted) return { mayPublish: true, topics: null, token: null };
    const token = password === null ? null : access.find(password);
    demand(
      token !== null,
      password === null ? "notAuthorized" : "badPassword",
      "The password must be a token from `trivet access create` or `trivet fleet token`.",
    );
    const { name, role, topics = null } = token;
    demand(includesRole(role, "reader"), "notAuthorized", "The token needs the role reader or writer.");
    const mayPublish = includesRole(role, "writer");
    return { mayPublish, topics, token: mayPublish && topics === null ? null : name };
  }

  /** True if the password no longer grants what it did when the client connected. Returns false if this node has not loaded the tokens yet. */
  #isRevoked({ password, grant }: Pick<Client, "password" | "grant">, address: string): boolean {
    try {
      return !isDeepStrictEqual(this.#authorize(password, address), grant);
    } catch (error) {
      return error instanceof MqttError;
    }
  }

  /** Records the session's new owner, and closes any older connection to that session, on this box or another [MQTT-3.1.4-2]. */
  #own({ name, owner }: Session, cancel: () => void): void {
    this.#shared.fanOut.broadcast({ kind: "taken", name, owner });
    if ((this.#owners.get(name)?.owner ?? 0) > owner) cancel();
    else this.#owners.set(name, { owner, cancel });
  }

  #onClosed(client: Client, address: string): void {
    const { session, subscriber, will, password } = client;
    const { error } = client.connection;
    this.#clients.delete(client);
    subscriber?.close();
    if (session === null && (error?.reason === "badPassword" || error?.reason === "notAuthorized"))
      this.#options.logger.log("audit", REJECTED_LOGIN, { service: "mqtt", from: address });
    if (error !== null && error.reason !== "shuttingDown")
      this.#warn(address, "Disconnected an MQTT client.", { session: session?.name, reason: error });
    if (session === null) return;
    const { name, owner, expiryMs } = session;
    const isOwner = this.#owners.get(name)?.owner === owner;
    if (isOwner) this.#owners.delete(name);
    // The will is due after its delay, or when the session ends [MQTT5-3.1.2-8].
    const delayMs = this.#owners.size < OWNERS_MAX ? Math.min(will?.delayMs ?? 0, expiryMs) : 0;
    if (will === null || delayMs === 0 || !isOwner) session.end(expiryMs, will?.message);
    else {
      session.end(expiryMs + WILL_GRACE_MS);
      this.#publishLater({
        name,
        owner,
        delayMs,
        password,
        grant: client.grant,
        address,
        step: session.willStep(expiryMs - delayMs, will.message),
      });
    }
  }

  #publishLater({ name, owner, delayMs, address, step, ...login }: DelayedWill): void {
    const { scope, batcher } = this.#shared;
    const timeout = scope.timeout();
    const cancel = (): void => {
      timeout.cancel();
      this.#owners.delete(name);
    };
    this.#owners.set(name, { owner, cancel });
    timeout.set(delayMs, () => {
      cancel();
      if (!this.#isRevoked(login, address)) batcher.add({ take: () => ({ step, settle: () => undefined }) });
    });
  }

  #disconnectAll(why: string): void {
    for (const client of this.#clients.keys()) disconnect(client, new MqttError("shuttingDown", why));
  }

  async #stop(): Promise<void> {
    const { clock, scope } = this.#options;
    this.#disconnectAll("This box is stopping. Connect to another.");
    await Promise.race([this.#shared.batcher.drain(), pauseAtMost(clock, STOP_MS, scope.signal)]);
  }

  /** Logs a warning, with a rate limit for each address: a burst of ten, then one a minute. */
  #warn(address: string, message: string, fields: object): void {
    if (this.#warnings.allows(address)) this.#options.logger.log("warn", message, { address, ...fields });
  }
}

/** Closes a connection and drops its will. The client is probably alive, and the will could overwrite what it publishes on another box. */
function disconnect(client: Client, error: MqttError): void {
  client.will = null;
  client.connection.close(error);
}
