import { once } from "node:events";
import type { AddressInfo, Server, Socket } from "node:net";
import { Aedes, type AedesOptions } from "aedes";
import type { Context } from "../../../platform/async/context.ts";
import { systemErrorCode } from "../../../platform/files/directory.ts";
import { invariant } from "../../../platform/invariant.ts";
import { formatUrl, type ListenAddress } from "../../../platform/listen.ts";
import { messageOf, TrivetError } from "../../../platform/trivet-error.ts";
import { createMemberServer, type NodeCertificate } from "../../tls/node-certificate.ts";
import { type BusLimits, tcpKeepaliveMs } from "../bus-limits.ts";
import { OWN_BROKER_PATH, type Route } from "../datagrams/paths.ts";
import type { TlsPeer } from "../encryption/cluster-cipher.ts";
import { decodePublish } from "../mqtt-frames.ts";
import { BROKER_ID_TOPIC, parseNodeTopic } from "../topics.ts";
import { isRequesterId } from "../unauthenticated-request.ts";
import { BrokerAccess, type Message } from "./broker-access.ts";
import { addressOf, ClientLimiter, WASTED_COST } from "./client-limiter.ts";
import { TopicFanout } from "./topic-fanout.ts";

type AedesClient = ReturnType<Aedes["handle"]>;
/**
 * Receives a message in process. `payload` may be a view of a larger buffer, so the receiver must copy it before storing it. Returns false
 * if the message is useless, which adds `WASTED_COST` to the publisher's packet count.
 */
type Receiver = (topic: string, payload: Buffer, tlsPeer: TlsPeer) => boolean;

interface EmbeddedBrokerOptions extends Pick<Context, "clock" | "logger"> {
  readonly nodeId: string;
  readonly listen: ListenAddress;
  readonly certificate: NodeCertificate;
  readonly limits: BusLimits;
}

/** While a client's backlog is below this, forwarding to it skips the check on the total backlog of all clients. */
const FORWARD_FREELY_BYTES = 64 * 1024;
/** The SUBACK return code for a refused subscription (MQTT 3.1.1, 3.9.3). */
const SUBSCRIPTION_REFUSED = 0x80;
/** The CONNACK that refuses a version of the protocol [MQTT-3.1.2-2]. */
const VERSION_REFUSED = Buffer.from([0x20, 2, 0, 1]);

/** Exposes the private timer with which aedes disconnects a client that has been silent for too long [MQTT-3.1.2-24]. Null once closed. */
type TimedClient = AedesClient & { readonly _keepaliveTimer: NodeJS.Timeout | null };

/**
 * A very long heartbeat interval, which in effect disables a check in aedes. Every four heartbeats, aedes looks for brokers that have been
 * silent for three heartbeats, and publishes the last wills of their clients. The check uses the wall clock, so a clock step (such as the
 * first NTP sync on a box without an RTC) would publish the wills of this broker's live clients. The value is the largest that still fits
 * `setInterval` when multiplied by four.
 */
const AEDES_HEARTBEAT_MS = 2 ** 29 - 1;

/**
 * This node's own broker: aedes on a TLS server. The node itself uses it in process, without a socket.
 *
 * Memory use is bounded regardless of what clients do; see `BusLimits` and `BrokerAccess`. If a client stops reading, the broker drops its
 * datagrams, and eventually disconnects it.
 */
export class EmbeddedBroker implements Route {
  readonly path = OWN_BROKER_PATH;
  readonly #options: EmbeddedBrokerOptions;
  readonly #aedes: Aedes;
  readonly #server: Server;
  readonly #fanout = new TopicFanout();
  readonly #access: BrokerAccess;
  readonly #limiter: ClientLimiter;
  readonly #sockets = new Set<Socket>();
  /** The underlying TCP connections, including those that have not finished the TLS handshake. */
  readonly #connections = new Set<Socket>();
  /** The subscribers of each inbox (a node's topic for datagrams), newest last. Older subscribers are stale, or are clones of the node. */
  readonly #inboxes = new Map<string, readonly AedesClient[]>();
  /** The address of the client whose message is being forwarded. */
  #publisher: string | null = null;
  /** Bytes that aedes will write to a client's socket at the end of this turn of the event loop. */
  readonly #pendingBytes = new Map<AedesClient, number>();
  /** The in-process receivers of inbox topics. */
  readonly #ownInboxes = new Map<string, Receiver>();
  /** Tracks which member published a payload while it passes through aedes. */
  readonly #authors = new WeakMap<Buffer, string>();
  /**
   * The inbox of this node that each connection has already published to through aedes. Later datagrams from that connection to that inbox
   * bypass aedes, which is safe because the access rules never change.
   */
  readonly #shortcuts = new WeakMap<object, { readonly topic: string; readonly client: TimedClient }>();
  #droppedSlow = 0;
  #url = "";

  /** Starts listening. Rejects with `cannot-start` or `failed`, naming host and port. */
  static async open(options: EmbeddedBrokerOptions): Promise<EmbeddedBroker> {
    const broker = new EmbeddedBroker(options);
    await broker.#aedes.listen();
    try {
      await broker.#listen();
    } catch (error) {
      await broker.close();
      throw error;
    }
    await broker.publishRetained(BROKER_ID_TOPIC, Buffer.from(options.nodeId));
    return broker;
  }

  private constructor(options: EmbeddedBrokerOptions) {
    const { nodeId, certificate, limits, clock, logger } = options;
    this.#options = options;
    this.#access = new BrokerAccess(options);
    this.#limiter = new ClientLimiter(limits, clock, true);
    this.#aedes = new Aedes({
      id: nodeId,
      mq: this.#fanout,
      heartbeatInterval: AEDES_HEARTBEAT_MS,
      connectTimeout: limits.brokerConnectTimeoutMs,
      drainTimeout: limits.brokerDrainTimeoutMs,
      keepaliveLimit: limits.brokerKeepaliveMaxS,
      maxTopicLevels: 8,
      ...this.#accessHooks(),
    });
    const sockets = { noDelay: true, keepAlive: true, keepAliveInitialDelay: tcpKeepaliveMs(limits) };
    const handshake = { handshakeTimeout: limits.brokerConnectTimeoutMs, logger };
    this.#server = createMemberServer(certificate, { ...sockets, ...handshake }, (socket, shown) => {
      this.#access.identify(socket, shown);
      if (shown !== null) this.#limiter.promote(socket);
      this.#accept(socket);
    });
    // Admit connections before reading from them, and before the expensive certificate check.
    this.#server.prependListener("connection", (socket: Socket) => this.#admit(socket));
    this.#listenToClients();
  }

  /** The URL with the actual port, even if port 0 was requested. */
  get url(): string {
    return this.#url;
  }

  /** The URL at which this machine can reach the broker. */
  get localUrl(): string {
    return this.#url.replace(/\/\/(0\.0\.0\.0|\[::\])(?=:)/, "//127.0.0.1");
  }

  get connections(): number {
    return this.#sockets.size;
  }

  /** The number of messages dropped because a client was not reading. */
  get droppedSlow(): number {
    return this.#droppedSlow;
  }

  /** Calls `receive` in process for each future message that matches `filter`. */
  subscribe(filter: string, receive: Receiver): void {
    this.#fanout.on(filter, ({ topic, payload }, done) => {
      const bytes = typeof payload === "string" ? Buffer.from(payload) : payload;
      const isUseful = receive(topic, bytes, this.#authors.get(bytes) ?? null);
      if (!isUseful && this.#publisher !== null) this.#limiter.spend(this.#publisher, WASTED_COST);
      done();
    });
    if (parseNodeTopic(filter)?.kind === "inbox") this.#ownInboxes.set(filter, receive);
  }

  /** True if the owner of this inbox is connected here. */
  serves(inbox: string): boolean {
    return this.#inboxes.has(inbox);
  }

  /** Returns the number of bytes queued for the owner of this inbox. */
  backlogBytes(inbox: string): number {
    const client = this.#inboxes.get(inbox)?.at(-1);
    return client === undefined ? 0 : this.#waitingFor(client);
  }

  /** Sends a datagram to the owner of this inbox. Returns false if the owner is not connected here or is not reading. */
  send(inbox: string, payload: Buffer): boolean {
    const client = this.#inboxes.get(inbox)?.at(-1);
    if (client === undefined || !this.#hasCapacity(client)) return false;
    client.publish(publishPacket(inbox, payload), this.#ignoreLost);
    return true;
  }

  /** Publishes to all current and future subscribers. */
  publishRetained(topic: string, payload: Buffer): Promise<void> {
    return new Promise((resolve, reject) => {
      this.#aedes.publish({ ...publishPacket(topic, payload), qos: 1, retain: true }, (error) => {
        if (error === undefined || error === null) resolve();
        else reject(error);
      });
    });
  }

  /** Publishes to the current subscribers, at most once. */
  publish(topic: string, payload: Buffer): void {
    this.#aedes.publish(publishPacket(topic, payload), this.#ignoreLost);
  }

  /**
   * Disconnects nodes whose certificate comes from a retired cluster key, except for the nodes in `members`. Each of those has proved its
   * identity with its own key, and disconnecting all of them at once would partition the cluster.
   */
  disconnectOutdated(members: readonly string[]): void {
    for (const socket of this.#sockets) {
      const shown = this.#access.member(socket);
      if (shown === null || members.includes(shown.nodeId)) continue;
      if (this.#options.certificate.authenticate(shown.certificate) === null) socket.destroy();
    }
  }

  /** Closes all connections and stops listening. */
  async close(): Promise<void> {
    const stopped = new Promise<void>((resolve) => {
      if (this.#server.listening) this.#server.close(() => resolve());
      else resolve();
    });
    await new Promise<void>((resolve) => this.#aedes.close(() => resolve()));
    for (const socket of this.#connections) socket.destroy();
    await stopped;
  }

  readonly #ignoreLost = (error?: Error | null): void => {
    if (error)
      this.#options.logger.log("debug", "An MQTT client disconnected before a message was delivered.", {
        error,
      });
  };

  async #listen(): Promise<void> {
    const { listen, logger } = this.#options;
    await once(this.#server.listen(listen.port, listen.host), "listening").catch((error: Error) => {
      throw listenError(error, listen);
    });
    this.#server.on("error", (error) =>
      logger.log("error", "The MQTT broker cannot accept connections.", { error }),
    );
    const { port } = this.#server.address() as AddressInfo;
    this.#url = formatUrl("mqtts", listen.host, port);
  }

  #admit(socket: Socket): void {
    if (!this.#limiter.admit(socket)) return;
    this.#connections.add(socket);
    socket.on("close", () => this.#connections.delete(socket));
  }

  #accept(socket: Socket): void {
    // `#admit` may already have closed the socket for exceeding a limit.
    if (socket.destroyed) return;
    const { packetBytesMax, brokerGuestPacketBytesMax } = this.#options.limits;
    if (this.#access.isGuest(socket)) this.#limiter.watch(socket, brokerGuestPacketBytesMax);
    else this.#limiter.watch(socket, packetBytesMax, (bytes) => this.#takeDatagram(socket, bytes));
    this.#sockets.add(socket);
    socket.on("close", () => this.#sockets.delete(socket));
    this.#aedes.handle(socket);
  }

  /** Delivers the first packet in `bytes` if it is a datagram that may bypass aedes. Returns the packet's length, or 0 if not delivered. */
  #takeDatagram(socket: Socket, bytes: Buffer): number {
    const shortcut = this.#shortcuts.get(socket);
    if (shortcut === undefined || socket.destroyed) return 0;
    const packet = decodePublish(bytes, this.#options.limits.packetBytesMax);
    // If the topic has other subscribers, the packet must go through aedes to reach them.
    if (packet?.topic !== shortcut.topic || this.#fanout.subscriberCount(shortcut.topic) > 1) return 0;
    shortcut.client._keepaliveTimer?.refresh();
    const tlsPeer = this.#access.member(socket)?.nodeId ?? null;
    const isUseful = this.#ownInboxes.get(packet.topic)?.(packet.topic, packet.payload, tlsPeer);
    if (!isUseful) this.#limiter.spend(addressOf(socket), WASTED_COST);
    return packet.packetBytes;
  }

  /** Called when aedes is about to accept a datagram for this node. */
  #noteDatagram(client: AedesClient, { topic, payload }: Message): void {
    invariant(isTimed(client), "aedes no longer has _keepaliveTimer, so it would disconnect every busy node");
    this.#shortcuts.set(client.conn, { topic, client });
    const member = this.#access.member(client.conn);
    if (member !== null && typeof payload !== "string") this.#authors.set(payload, member.nodeId);
  }

  #accessHooks(): AedesOptions {
    return {
      preConnect: (client, connect, done) => {
        // MQTT 5 would evade the limits: a clean session may outlive its connection, and a message's properties do not count as payload.
        if (connect.protocolVersion === 5) {
          client.conn.end(VERSION_REFUSED, () => done(new Error("MQTT 5 is not supported"), false));
          return;
        }
        const refusal = this.#access.refuseConnect(client.conn, connect);
        done(refusal, refusal === null);
      },
      authorizePublish: (client, packet, done) => {
        // aedes passes no client for the will of a client that is gone.
        const { conn, id } = client ?? { conn: {}, id: "" };
        const address = addressOf(conn);
        const refusal = this.#access.refusePublish(conn, id, packet);
        if (refusal === null) {
          const { topic, retain, payload } = packet;
          if (retain) this.#access.noteRetained(topic, address, payload.length);
          if (client && this.#ownInboxes.has(topic)) this.#noteDatagram(client, packet);
          // A presence may be forwarded to every client, so count one packet per client against the publisher's rate limit.
          if (topic.includes("/presence/")) this.#limiter.spend(address, this.#sockets.size);
        }
        this.#publisher = address;
        done(refusal);
        this.#publisher = null;
      },
      authorizeSubscribe: (client, subscription, done) => {
        const allowed = this.#access.maySubscribe(client.conn, client.id, subscription.topic);
        done(null, allowed ? subscription : null);
      },
      authorizeForward: (client, packet) => (this.#mayForward(client, packet) ? packet : null),
    };
  }

  /**
   * Decides whether aedes may forward `packet` to `client`. If the client is too slow, a datagram is simply dropped. But a presence must
   * not be lost, so the client is disconnected, and it gets the retained presence when it reconnects.
   */
  #mayForward(client: AedesClient, packet: Message): boolean {
    if (!this.#access.mayReceive(client.conn, packet)) return false;
    if (!this.#hasCapacity(client)) {
      this.#droppedSlow += 1;
      if (packet.qos !== 0) client.conn.destroy(new Error("the client is not reading its messages"));
      return false;
    }
    // Count the payload as backlog now, because aedes writes it only after this event loop turn, and up to 2 MiB can pile up by then.
    if (this.#pendingBytes.size === 0) this.#options.clock.defer(() => this.#pendingBytes.clear());
    this.#pendingBytes.set(client, (this.#pendingBytes.get(client) ?? 0) + packet.payload.length);
    return true;
  }

  #hasCapacity(client: AedesClient): boolean {
    const waiting = this.#waitingFor(client);
    if (waiting < FORWARD_FREELY_BYTES) return true;
    if (waiting >= this.#options.limits.brokerClientQueueBytesMax) return false;
    let sum = 0;
    for (const socket of this.#sockets) sum += socket.writableLength;
    return sum < this.#options.limits.brokerQueueBytesMax;
  }

  #waitingFor(client: AedesClient): number {
    return client.conn.writableLength + (this.#pendingBytes.get(client) ?? 0);
  }

  #listenToClients(): void {
    this.#aedes.on("subscribe", (subscriptions, client) => {
      // Do not register the inbox of a `requestUnauthenticated` client, because that client receives only responses, not datagrams.
      if (isRequesterId(client.id)) return;
      for (const { topic, qos } of subscriptions) {
        if (qos >= SUBSCRIPTION_REFUSED || parseNodeTopic(topic)?.kind !== "inbox") continue;
        this.#leaveInboxes(client, [topic]);
        this.#inboxes.set(topic, [...(this.#inboxes.get(topic) ?? []), client]);
      }
    });
    this.#aedes.on("unsubscribe", (topics, client) => this.#leaveInboxes(client, topics));
    this.#aedes.on("clientDisconnect", (client) => this.#leaveInboxes(client, [...this.#inboxes.keys()]));
    this.#aedes.on("clientError", (client, error) => this.#logLost(client, error));
    this.#aedes.on("connectionError", (client, error) => this.#logLost(client, error));
  }

  #leaveInboxes(client: AedesClient, topics: readonly string[]): void {
    for (const topic of topics) {
      const others = this.#inboxes.get(topic)?.filter((other) => other !== client) ?? [];
      if (others.length > 0) this.#inboxes.set(topic, others);
      else this.#inboxes.delete(topic);
    }
  }

  #logLost(client: AedesClient, error: Error): void {
    const fields = { client: client.id ?? "", reason: messageOf(error) };
    this.#options.logger.log("debug", "Disconnected an MQTT client.", fields);
  }
}

function isTimed(client: AedesClient): client is TimedClient {
  return "_keepaliveTimer" in client;
}

function publishPacket(topic: string, payload: Buffer) {
  return { cmd: "publish", topic, payload, qos: 0, retain: false, dup: false } as const;
}

function listenError(cause: Error, { host, port }: ListenAddress): TrivetError {
  const isInUse = systemErrorCode(cause) === "EADDRINUSE";
  const advice = isInUse
    ? "the port is in use. Stop the other program (see ss -ltnp), or choose another"
    : `${cause.message}. Choose a local`;
  const message = `The MQTT broker cannot listen on ${host}:${port}: ${advice} address with --mqtt HOST:PORT.`;
  return new TrivetError(isInUse ? "cannot-start" : "failed", message, { cause });
}
