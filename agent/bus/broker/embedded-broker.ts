import { createServer, type Server, type Socket } from "node:net";
import { Aedes, type AedesOptions } from "aedes";
import type { Clock } from "../../platform/clock.ts";
import type { Logger } from "../../platform/logger.ts";
import { messageOf, TrivetError } from "../../platform/trivet-error.ts";
import {
  createMemberServer,
  type NodeCertificate,
  type ShownCertificate,
} from "../../tls/node-certificate.ts";
import { type BusLimits, tcpKeepaliveMs } from "../bus-limits.ts";
import { OWN_BROKER_PATH, type Route } from "../datagrams/paths.ts";
import { DIRECT_DATAGRAM, type TlsPeer } from "../encryption/cluster-cipher.ts";
import { decodePublish } from "../mqtt-frames.ts";
import { endOf } from "../open-broker-client.ts";
import { BROKER_ID_TOPIC, parseNodeTopic } from "../topics.ts";
import { isRequesterId } from "../unauthenticated-request.ts";
import {
  BrokerGuests,
  maySubscribe,
  RetainedPresence,
  refuseConnect,
  refusePublish,
} from "./broker-access.ts";
import { addressOf, ClientLimiter } from "./client-limiter.ts";
import { InboxClients, TopicFanout } from "./topic-fanout.ts";

type AedesClient = ReturnType<Aedes["handle"]>;
type ForwardedPacket = Parameters<NonNullable<AedesOptions["authorizeForward"]>>[1];
type ConnectPacket = Parameters<NonNullable<AedesOptions["preConnect"]>>[1];
type Message = Pick<ForwardedPacket, "topic" | "payload"> & Partial<Pick<ForwardedPacket, "qos" | "retain">>;
/** `payload` may be a view, so copy it to keep it. Returns false if the message wasted work, which is charged to its publisher. */
type Receiver = (topic: string, payload: Buffer, tlsPeer: TlsPeer) => boolean;

/** A client with a smaller backlog than this gets messages without a check of the total backlog. */
const FORWARD_FREELY_BYTES = 64 * 1024;

/**
 * After aedes has accepted a datagram for this node, further ones on that connection bypass aedes for this long. The next one then goes
 * through aedes again, which rechecks the access rules and sees that the client is alive [MQTT-3.1.2-24].
 */
const SHORTCUT_MS = 250;

/**
 * aedes supports clusters of brokers. Every four intervals it publishes the wills of brokers that have been silent for three, judged by the
 * wall clock. A clock step, such as the first NTP sync on a box without an RTC, would make it publish the wills of our live clients. The
 * longest interval that fits `setInterval` prevents that.
 */
const AEDES_HEARTBEAT_MS = 2 ** 29 - 1;

/**
 * This node's own broker: aedes on a TCP server. The node itself uses it in process, without a socket.
 *
 * Memory use is bounded regardless of what clients do; see `BusLimits` and broker-access.ts. A client that does not read first loses
 * datagrams, and then its connection.
 */
export class EmbeddedBroker implements Route {
  readonly path = OWN_BROKER_PATH;
  readonly #limits: BusLimits;
  readonly #clock: Clock;
  readonly #logger: Logger;
  readonly #aedes: Aedes;
  readonly #server: Server;
  readonly #fanout: TopicFanout;
  readonly #scheme: "mqtt" | "mqtts";
  readonly #limiter: ClientLimiter;
  readonly #sockets = new Set<Socket>();
  /** The underlying TCP connections, including those that have not finished the TLS handshake. */
  readonly #connections = new Set<Socket>();
  /** The certificate that each connection has shown. */
  readonly #members = new WeakMap<object, ShownCertificate>();
  readonly #guests: BrokerGuests;
  readonly #certificate: NodeCertificate | null;
  readonly #inboxes = new InboxClients<AedesClient>();
  readonly #retained: RetainedPresence;
  /** Counts each client's subscriptions, because each one makes the broker send all matching retained messages. */
  readonly #subscribed = new WeakMap<AedesClient, number>();
  /** The address of the client whose message is being forwarded. */
  #publisher: string | null = null;
  /** Bytes that aedes will write to a client's socket at the end of this turn of the event loop. */
  readonly #promisedBytes = new Map<AedesClient, number>();
  /** The in-process receivers of inbox topics. */
  readonly #ownInboxes = new Map<string, Receiver>();
  /** Tracks which member published a payload while it passes through aedes. */
  readonly #authors = new WeakMap<Buffer, string>();
  /** The active bypass of each connection; see `SHORTCUT_MS`. */
  readonly #shortcuts = new WeakMap<object, { readonly topic: string; readonly untilMs: number }>();
  #droppedSlow = 0;
  #url = "";

  /** Starts listening. Rejects with `port-in-use` or `listen-failed`, naming host and port. */
  static async open(options: {
    readonly nodeId: string;
    readonly listen: { readonly host: string; readonly port: number };
    /** Without a certificate, the broker accepts any client over plain MQTT. */
    readonly certificate?: NodeCertificate | null;
    readonly limits: BusLimits;
    readonly clock: Clock;
    readonly logger: Logger;
  }): Promise<EmbeddedBroker> {
    const broker = new EmbeddedBroker(options);
    await broker.#aedes.listen();
    try {
      await broker.#listen(options.listen);
    } catch (error) {
      await broker.close();
      throw error;
    }
    await broker.publishRetained(BROKER_ID_TOPIC, Buffer.from(options.nodeId));
    return broker;
  }

  private constructor(options: {
    readonly nodeId: string;
    readonly certificate?: NodeCertificate | null;
    readonly limits: BusLimits;
    readonly clock: Clock;
    readonly logger: Logger;
  }) {
    const { nodeId, certificate = null, limits, logger } = options;
    this.#limits = limits;
    this.#clock = options.clock;
    this.#logger = options.logger;
    this.#fanout = new TopicFanout();
    this.#limiter = new ClientLimiter(limits, options.clock, certificate !== null);
    this.#retained = new RetainedPresence(limits);
    this.#guests = new BrokerGuests(nodeId, limits, options.clock);
    this.#certificate = certificate;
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
    this.#scheme = certificate === null ? "mqtt" : "mqtts";
    this.#server =
      certificate === null
        ? createServer(sockets, (socket) => this.#accept(socket))
        : createMemberServer(certificate, { ...sockets, ...handshake }, (socket, shown) => {
            if (shown === null) this.#guests.add(socket);
            else {
              this.#members.set(socket, shown);
              this.#limiter.welcome(socket);
            }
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

  /** The number of open sockets. */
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
      if (!isUseful && this.#publisher !== null) this.#limiter.wasted(this.#publisher);
      done();
    });
    if (parseNodeTopic(filter)?.kind === "inbox") this.#ownInboxes.set(filter, receive);
  }

  /** True if a client is connected from this address and port. */
  hasClientAt(end: string): boolean {
    const ends = [...this.#sockets].map(({ remoteAddress, remotePort }) => endOf(remoteAddress, remotePort));
    return end !== "" && ends.includes(end);
  }

  /** True if the owner of this inbox is connected here. */
  serves(inbox: string): boolean {
    return this.#inboxes.clientOf(inbox) !== undefined;
  }

  /** Returns the number of bytes queued for the owner of this inbox. */
  backlogBytes(inbox: string): number {
    const client = this.#inboxes.clientOf(inbox);
    return client === undefined ? 0 : this.#waitingFor(client);
  }

  /** Sends a datagram to the owner of this inbox. Returns false if the owner is not connected here or is not reading. */
  send(inbox: string, payload: Buffer): boolean {
    const client = this.#inboxes.clientOf(inbox);
    if (client === undefined || !this.#hasCapacity(client)) return false;
    client.publish(
      { cmd: "publish", topic: inbox, payload, qos: 0, retain: false, dup: false },
      this.#ignoreLost,
    );
    return true;
  }

  /** Publishes to all current and future subscribers. */
  publishRetained(topic: string, payload: Buffer): Promise<void> {
    return new Promise((resolve, reject) => {
      this.#aedes.publish({ cmd: "publish", topic, payload, qos: 1, retain: true, dup: false }, (error) => {
        if (error === undefined || error === null) resolve();
        else reject(error);
      });
    });
  }

  /** Publishes to the current subscribers, at most once. */
  publish(topic: string, payload: Buffer): void {
    const packet = { cmd: "publish", topic, payload, qos: 0, retain: false, dup: false } as const;
    this.#aedes.publish(packet, this.#ignoreLost);
  }

  /**
   * Disconnects nodes whose certificate comes from a retired cluster key. Connections of `members` stay open: each has proved its identity
   * with its own key, and closing all of them at once would partition the cluster.
   */
  endConnectionsOfOthers(members: readonly string[]): void {
    for (const socket of this.#sockets) {
      const shown = this.#members.get(socket);
      if (shown === undefined || members.includes(shown.nodeId)) continue;
      if (this.#certificate?.nodeOf(shown.certificate) === null) socket.destroy();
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
      this.#logger.log("debug", "An MQTT client disconnected before a message was delivered.", { error });
  };

  #listen(listen: { readonly host: string; readonly port: number }): Promise<void> {
    return new Promise((resolve, reject) => {
      this.#server.once("error", (error) => reject(listenError(error, listen)));
      this.#server.listen(listen.port, listen.host, () => {
        this.#server.removeAllListeners("error");
        this.#server.on("error", (error) =>
          this.#logger.log("error", "The MQTT broker cannot accept connections.", { error }),
        );
        const address = this.#server.address();
        const port = typeof address === "object" && address !== null ? address.port : listen.port;
        this.#url = `${this.#scheme}://${listen.host.includes(":") ? `[${listen.host}]` : listen.host}:${port}`;
        resolve();
      });
    });
  }

  #admit(socket: Socket): void {
    if (!this.#limiter.admit(socket)) return;
    this.#connections.add(socket);
    socket.on("close", () => this.#connections.delete(socket));
  }

  #accept(socket: Socket): void {
    // `admit` has closed the socket because it exceeded a limit.
    if (socket.destroyed) return;
    const { packetBytesMax, brokerGuestPacketBytesMax } = this.#limits;
    if (this.#guests.has(socket)) this.#limiter.watch(socket, brokerGuestPacketBytesMax);
    else this.#limiter.watch(socket, packetBytesMax, (bytes) => this.#takeDatagram(socket, bytes));
    this.#sockets.add(socket);
    socket.on("close", () => this.#sockets.delete(socket));
    this.#aedes.handle(socket);
  }

  /** Implements `Shortcut` for `ClientLimiter`. */
  #takeDatagram(socket: Socket, bytes: Buffer): number {
    const shortcut = this.#shortcuts.get(socket);
    if (shortcut === undefined || this.#clock.nowMs() >= shortcut.untilMs || socket.destroyed) return 0;
    const packet = decodePublish(bytes, this.#limits.packetBytesMax);
    // Other subscribers need aedes.
    if (packet?.topic !== shortcut.topic || this.#fanout.countOf(shortcut.topic) > 1) return 0;
    const tlsPeer = this.#members.get(socket)?.nodeId ?? null;
    const isUseful = this.#ownInboxes.get(packet.topic)?.(packet.topic, packet.payload, tlsPeer);
    if (!isUseful) this.#limiter.wasted(addressOf(socket));
    return packet.packetBytes;
  }

  /** Called when aedes is about to accept a datagram for this node. */
  #noteDatagram(connection: object, { topic, payload }: Message): void {
    this.#shortcuts.set(connection, { topic, untilMs: this.#clock.nowMs() + SHORTCUT_MS });
    const member = this.#members.get(connection);
    if (member !== undefined && typeof payload !== "string") this.#authors.set(payload, member.nodeId);
  }

  #accessHooks(): AedesOptions {
    return {
      preConnect: (client, connect, done) => {
        const refusal = this.#refuseConnect(client.conn, connect);
        done(refusal, refusal === null);
      },
      authorizePublish: (client, packet, done) => {
        const address = client === null ? "" : addressOf(client.conn);
        const refusal = this.#refusePublish(client?.conn, client?.id ?? "", packet);
        if (refusal === null) {
          const { topic, retain, payload } = packet;
          if (retain) this.#retained.note(topic, address, payload.length);
          if (client !== null && this.#ownInboxes.has(topic)) this.#noteDatagram(client.conn, packet);
          // Charge for the fan-out, because every client may have subscribed to presence.
          if (topic.includes("/presence/")) this.#limiter.copied(address, this.#sockets.size);
        }
        this.#publisher = address;
        done(refusal);
        this.#publisher = null;
      },
      authorizeSubscribe: (client, subscription, done) => {
        const known = this.#subscribed.get(client) ?? 0;
        this.#subscribed.set(client, known + 1);
        const isOpenTo = this.#guests.has(client.conn) ? this.#guests.maySubscribe : maySubscribe;
        const allowed =
          known < this.#limits.brokerSubscriptionsMax && isOpenTo(client.id, subscription.topic);
        done(null, allowed ? subscription : null);
      },
      authorizeForward: (client, packet) => (this.#mayForward(client, packet) ? packet : null),
    };
  }

  #refuseConnect(connection: object, { clientId, clean, will }: ConnectPacket): TrivetError | null {
    const member = this.#members.get(connection)?.nodeId;
    const refusal = refuseConnect({ clean: clean === true, clientId, member });
    if (refusal !== null) return refusal;
    if (this.#guests.has(connection))
      return this.#guests.refuseConnect({ clientId, hasWill: will !== undefined });
    return will === undefined ? null : this.#refusePublish(connection, clientId, will);
  }

  #refusePublish(connection: unknown, clientId: string, message: Message): TrivetError | null {
    const { topic, qos = 0, retain = false, payload } = message;
    const attempt = { topic, qos, retain, payloadBytes: payload.length };
    if (this.#guests.has(connection))
      return this.#guests.refusePublish(connection, attempt, Buffer.from(payload));
    const publisher = { clientId, address: addressOf(connection) };
    return refusePublish(publisher, attempt, this.#retained, this.#limits.presenceBytesMax);
  }

  /** Presence must never be skipped, so a slow client is disconnected instead. It gets all retained presence when it reconnects. */
  #mayForward(client: AedesClient, packet: ForwardedPacket): boolean {
    // A direct datagram is not encrypted, and is meant only for this process.
    if (packet.payload[0] === DIRECT_DATAGRAM) return false;
    const isForGuests = (): boolean => this.#guests.mayHear(packet.topic, Buffer.from(packet.payload));
    if (this.#guests.has(client.conn) && !isForGuests()) return false;
    if (!this.#hasCapacity(client)) {
      this.#droppedSlow += 1;
      if (packet.qos > 0) client.conn.destroy(new Error("the client is not reading its messages"));
      return false;
    }
    // aedes writes after this turn of the event loop, in which one busy socket can bring 2 MiB. So count the pending writes.
    if (this.#promisedBytes.size === 0) this.#clock.defer(this.#forgetPromised);
    this.#promisedBytes.set(client, (this.#promisedBytes.get(client) ?? 0) + packet.payload.length);
    return true;
  }

  readonly #forgetPromised = (): void => this.#promisedBytes.clear();

  #hasCapacity(client: AedesClient): boolean {
    const waiting = this.#waitingFor(client);
    if (waiting < FORWARD_FREELY_BYTES) return true;
    if (waiting >= this.#limits.brokerClientQueueBytesMax) return false;
    let sum = 0;
    for (const socket of this.#sockets) sum += socket.writableLength;
    return sum < this.#limits.brokerQueueBytesMax;
  }

  #waitingFor(client: AedesClient): number {
    return client.conn.writableLength + (this.#promisedBytes.get(client) ?? 0);
  }

  #listenToClients(): void {
    this.#aedes.on("subscribe", (subscriptions, client) => {
      // A client of `requestUnauthenticated` receives only responses, not datagrams.
      if (isRequesterId(client.id)) return;
      const granted = subscriptions.filter(({ qos }) => qos < 128);
      this.#inboxes.add(
        client,
        granted.map(({ topic }) => topic),
      );
    });
    this.#aedes.on("unsubscribe", (topics, client) => this.#inboxes.delete(client, topics));
    this.#aedes.on("clientDisconnect", (client) => this.#inboxes.delete(client));
    this.#aedes.on("clientError", (client, error) => this.#logLost(client, error));
    this.#aedes.on("connectionError", (client, error) => this.#logLost(client, error));
  }

  #logLost(client: AedesClient, error: Error): void {
    const fields = { client: client.id ?? "", reason: messageOf(error) };
    this.#logger.log("debug", "Disconnected an MQTT client.", fields);
  }
}

function listenError(error: Error, listen: { readonly host: string; readonly port: number }): TrivetError {
  const where = `${listen.host}:${listen.port}`;
  if ("code" in error && error.code === "EADDRINUSE") {
    return new TrivetError(
      "port-in-use",
      `The MQTT broker cannot listen on ${where}: the port is in use. Stop the other program (see ss -ltnp), or choose another address with --mqtt HOST:PORT.`,
      { cause: error },
    );
  }
  return new TrivetError(
    "listen-failed",
    `The MQTT broker cannot listen on ${where}: ${error.message}. Choose a local address with --mqtt HOST:PORT.`,
    { cause: error },
  );
}
