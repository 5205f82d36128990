import { randomUUID } from "node:crypto";
import type {
  IConnectPacket,
  IDisconnectPacket,
  IPublishPacket,
  ISubscribePacket,
  IUnsubscribePacket,
  Packet,
} from "mqtt-packet";
import type { StreamService } from "../../core/replica/stream-service.ts";
import { matchesTopic } from "../../core/replica/topic-filter.ts";
import type { NewMessage } from "../../core/store/data/stream.ts";
import type { Batcher } from "./batcher.ts";
import type { Connection } from "./connection.ts";
import {
  demand,
  encodeDetails,
  isFilter,
  isMqttText,
  isTopic,
  MqttError,
  PACKET_BYTES_MAX,
  REASON,
} from "./protocol.ts";
import { QUEUED_MAX, READ_OPTIONS, Session } from "./session.ts";
import { Subscriber, type SubscriberOptions } from "./subscriber.ts";

/** The longest time that a session is kept without a connection. It is capped because an offline subscriber delays trimming the stream. */
const EXPIRY_S_MAX = 7 * 86_400;
const WINDOW_MAX = 100;
const CLIENT_ID_LENGTH_MAX = 256;
const WILL_BYTES_MAX = 4_096;
/** The most QoS 2 messages that a client may leave unreleased. */
const RECEIVED_MAX = 1_024;
/** For the rate limit, a SUBSCRIBE counts as this many extra packets, because it needs a read through the leader. */
const SUBSCRIBE_COST = 10;

/** A client's permissions. */
export interface Grant {
  readonly mayPublish: boolean;
  /** The topic filters to which the client is limited, or null. */
  readonly topics: readonly string[] | null;
  /** The name of a restricted token; otherwise null. Session names include it, so that the token cannot take over others' sessions. */
  readonly token: string | null;
}

export interface ClientOptions extends SubscriberOptions {
  readonly stream: StreamService;
  readonly batcher: Batcher;
  /** Returns the topic filters that select which messages are sent to head office. */
  readonly sentTopics: () => readonly string[];
  /** Returns the client's permissions, or throws an `MqttError` if access is denied. `password` is null if the client sent none. */
  readonly authorize: (password: string | null) => Grant;
  readonly onAccepted: (session: Session) => void;
}

interface Accepted {
  readonly session: Session;
  readonly subscriber: Subscriber;
  readonly grant: Grant;
}

/** The server's side of the protocol, for one connection. */
export class Client {
  /** The will, and its delay. Null if there is none, or if the client has withdrawn it. */
  will: { readonly message: NewMessage; readonly delayMs: number } | null = null;
  /** Null until the session is open. It stays set after the connection has ended. */
  session: Session | null = null;
  subscriber: Subscriber | null = null;
  password: string | null = null;
  readonly connection: Connection;
  readonly #options: ClientOptions;
  #accepted: Accepted | null = null;
  #hasNoLocal = false;

  constructor(options: ClientOptions, connection: Connection) {
    this.#options = options;
    this.connection = connection;
  }

  /** Handles one packet from the client. Throws or rejects with an `MqttError` to end the connection [MQTT-4.8.0-1]. */
  handle(packet: Packet): Promise<void> | undefined {
    const accepted = this.#accepted;
    if (accepted === null) {
      demand(packet.cmd === "connect", "protocolError", "The first packet must be a CONNECT."); // [MQTT-3.1.0-1]
      return this.#connect(packet);
    }
    const { session, subscriber } = accepted;
    const { messageId = 1 } = packet;
    demand(messageId > 0, "protocolError", "A packet id must not be 0."); // [MQTT-2.3.1-1]
    switch (packet.cmd) {
      case "publish":
        this.#publish(packet, accepted);
        break;
      case "pubrel": {
        const hasState = session.received.delete(messageId);
        const reasonCode = hasState ? REASON.success : REASON.unknownPacketId;
        session.write({
          hasState,
          onStored: () => this.connection.send({ cmd: "pubcomp", messageId, reasonCode }),
        });
        break;
      }
      case "puback":
        subscriber.onAcknowledged(messageId);
        break;
      case "subscribe":
        return this.#subscribe(packet, accepted);
      case "unsubscribe":
        this.#unsubscribe(packet, accepted);
        break;
      case "pingreq":
        demand(packet.length === 0, "malformed", "A PINGREQ has no body.");
        this.connection.send({ cmd: "pingresp" });
        break;
      case "disconnect":
        this.#disconnect(packet, session);
        break;
      default:
        // This includes a second CONNECT [MQTT-3.1.0-2].
        throw new MqttError("protocolError", `A client must not send ${packet.cmd.toUpperCase()} here.`);
    }
    return session.isFull ? this.connection.until(() => !session.isFull) : undefined;
  }

  async #connect(packet: IConnectPacket): Promise<void> {
    const { connection } = this;
    const { protocolVersion = 4, clientId, clean: isClean = true, keepalive = 0, properties = {} } = packet;
    connection.version = protocolVersion;
    const {
      sessionExpiryInterval: wantedS = 0,
      receiveMaximum = WINDOW_MAX,
      maximumPacketSize = Number.MAX_SAFE_INTEGER,
    } = properties;
    const areValid = [wantedS + 1, receiveMaximum, maximumPacketSize].every(
      (each) => Number.isInteger(each) && each > 0,
    );
    demand(areValid, "protocolError", "A property of the CONNECT is invalid or repeated.");
    connection.packetBytesMax = maximumPacketSize;
    demand(
      properties.authenticationMethod === undefined,
      "badAuthenticationMethod",
      "Send an access token as the password.",
    );
    // An empty id cannot name a session to resume [MQTT-3.1.3-8].
    const isNamed = clientId !== "" || isClean || protocolVersion === 5;
    demand(
      isNamed && clientId.length <= CLIENT_ID_LENGTH_MAX && isMqttText(clientId),
      "badClientId",
      "The client id is invalid.",
    );
    this.password = packet.password?.toString() || null;
    const grant = this.#options.authorize(this.password);
    const will = packet.will && this.#checkWill(packet.will, grant);

    const id = clientId || randomUUID();
    const expiryS = Math.min(protocolVersion === 5 ? wantedS : isClean ? 0 : Infinity, EXPIRY_S_MAX);
    const { batcher, stream } = this.#options;
    const session = await Session.open({
      batcher,
      stream,
      name: `MQTT client ${JSON.stringify(id)}${grant.token ? ` of ${grant.token}` : ""}`,
      isClean,
      expiryMs: 1_000 * expiryS,
      // A tiny packet can cause a large session state to be rewritten, so charge those bytes to the client's rate limit.
      onDrained: (stateBytes) => {
        connection.chargeBytes(stateBytes);
        connection.changed();
      },
      onFailed: (error) => connection.close(error),
    });
    if (connection.signal.aborted) return session.end(session.expiryMs);
    this.session = session;
    // The token may have been revoked in the meantime.
    this.#options.authorize(this.password);
    const limits = {
      window: Math.min(receiveMaximum, WINDOW_MAX),
      allows: (topic: string) => covers(grant, topic),
    };
    this.subscriber = new Subscriber(this.#options, limits, session, connection);
    this.#accepted = { session, grant, subscriber: this.subscriber };
    this.#hasNoLocal = [...session.subscriptions.values()].some(({ isNoLocal }) => isNoLocal);
    this.will = will ?? null;
    connection.send({
      cmd: "connack",
      sessionPresent: session.isPresent,
      returnCode: 0,
      reasonCode: REASON.success,
      // Topic aliases are not supported. They need no entry here, because MQTT 5 disables them by default.
      properties: {
        receiveMaximum: QUEUED_MAX,
        maximumPacketSize: PACKET_BYTES_MAX,
        sharedSubscriptionAvailable: false,
        sessionExpiryInterval: expiryS,
        ...(clientId === "" && { assignedClientIdentifier: id }),
      },
    });
    connection.accept(keepalive);
    this.#options.onAccepted(session);
  }

  /** The permissions with which the client was accepted, or null before that. */
  get grant(): Grant | null {
    return this.#accepted?.grant ?? null;
  }

  #checkWill(will: NonNullable<IConnectPacket["will"]>, grant: Grant): Client["will"] {
    const { topic, qos = 0, retain = false, properties } = will;
    const { willDelayInterval: delayS = 0 } = properties ?? {};
    demand(
      qos <= 2 && Number.isInteger(delayS) && delayS >= 0,
      "malformed",
      "The will's QoS or delay is invalid.",
    ); // [MQTT-3.1.2-14]
    // Copy the payload. It is a view into a chunk from the socket, and would keep that whole chunk in memory.
    const message = this.#toMessage(
      { topic, qos, retain, payload: Buffer.from(will.payload), ...(properties && { properties }) },
      false,
    );
    demand(mayPublish(grant, topic), "notAuthorized", `This client may not publish on ${topic}.`);
    demand(
      message.payload.length + message.details.length <= WILL_BYTES_MAX,
      "quotaExceeded",
      `The will exceeds ${WILL_BYTES_MAX} bytes.`,
    );
    return { message, delayMs: 1_000 * delayS };
  }

  #toMessage(
    { topic, payload, qos, retain: isRetained, properties }: Omit<IPublishPacket, "cmd" | "dup">,
    isDelivered: boolean,
  ): NewMessage {
    demand(
      isTopic(topic),
      "badTopic",
      "A topic must be valid UTF-8 without wildcards, of at most 1,024 bytes and 32 levels.",
    );
    const from = this.#hasNoLocal ? (this.session?.name ?? "") : "";
    return {
      topic,
      isRetained,
      payload: payload as Buffer,
      details: encodeDetails({ qos, isRetained, isDelivered, from, properties }),
    };
  }

  #publish(packet: IPublishPacket, { session, grant }: Accepted): void {
    const { topic, qos, dup, retain, messageId = 0, properties = {} } = packet;
    demand(properties.topicAlias === undefined, "badTopicAlias", "Topic aliases are not available."); // [MQTT5-3.3.2-9]
    // [MQTT-3.3.1-2], [MQTT5-3.3.4-6]
    demand(
      !(dup && qos === 0) && properties.subscriptionIdentifier === undefined,
      "protocolError",
      "The PUBLISH has a flag or property that a client must not set.",
    );
    const isTransient = qos === 0 && !retain;
    const message = this.#toMessage(packet, isTransient);
    const acknowledge = (reasonCode: number) => (): void =>
      void this.connection.send({ cmd: qos === 1 ? "puback" : "pubrec", messageId, reasonCode });
    if (!mayPublish(grant, topic)) {
      // Only MQTT 5 can reject a message, and only at QoS 1 or 2. Otherwise disconnect rather than falsely acknowledge it [MQTT-3.3.5-2].
      demand(
        qos > 0 && this.connection.version === 5,
        "notAuthorized",
        `This client may not publish on ${topic}.`,
      );
      session.write({ onStored: acknowledge(REASON.notAuthorized) });
    } else if (qos === 0) {
      if (isTransient) this.#options.fanOut.broadcast({ kind: "message", ...message });
      if (!isTransient || this.#options.sentTopics().some((filter) => matchesTopic(filter, topic)))
        session.write({ message });
    } else {
      // If the client resends a QoS 2 message before its PUBREL, acknowledge the message but do not store it again [MQTT-4.3.3-2].
      const isRepeated = qos === 2 && session.received.has(messageId);
      demand(
        qos === 1 || isRepeated || session.received.size < RECEIVED_MAX,
        "quotaExceeded",
        "Too many QoS 2 messages have not been released.",
      );
      if (qos === 2) session.received.add(messageId);
      session.write({
        message: isRepeated ? undefined : message,
        hasState: qos === 2,
        onStored: acknowledge(REASON.success),
      });
    }
  }

  async #subscribe(
    { messageId = 0, subscriptions, properties = {} }: ISubscribePacket,
    { session, subscriber }: Accepted,
  ): Promise<void> {
    const { connection } = this;
    const { subscriptionIdentifier: id = 0 } = properties;
    // [MQTT-3.8.3-3]
    demand(
      subscriptions.length > 0 && Number.isInteger(id) && properties.subscriptionIdentifier !== 0,
      "protocolError",
      "The SUBSCRIBE has no filter, or an invalid identifier.",
    );
    await connection.spend(SUBSCRIBE_COST + subscriptions.length);
    const { revision: newest } = await this.#options.stream.state(READ_OPTIONS);
    if (connection.signal.aborted) return;
    const granted = subscriptions.map(
      ({ topic: filter, qos: wanted, nl: isNoLocal = false, rap: keepsRetain = false, rh = 0 }) => {
        const refuse = (code: number): number => (connection.version === 5 ? code : REASON.unspecified);
        if (!isFilter(filter)) return refuse(REASON.badFilter);
        if (filter.startsWith("$share/")) return refuse(REASON.noSharedSubscriptions);
        const [qos, isNew] = [Math.min(wanted, 1), !session.subscriptions.has(filter)];
        if (!subscriber.subscribe({ filter, qos, isNoLocal, keepsRetain, id }, newest))
          return refuse(REASON.quotaExceeded);
        this.#hasNoLocal ||= isNoLocal;
        // [MQTT5-3.3.1-9] to [MQTT5-3.3.1-11]
        if (rh === 0 || (rh === 1 && isNew)) subscriber.sendRetained(filter, newest);
        return qos;
      },
    );
    // Hold messages until the SUBACK is sent. The specification allows sending them earlier, but some clients would drop them.
    subscriber.pause();
    const onStored = (): void => {
      connection.send({ cmd: "suback", messageId, granted });
      subscriber.resume();
    };
    session.write({ hasState: true, onStored });
    await connection.until(() => !subscriber.isPaused);
  }

  #unsubscribe(
    { messageId = 0, unsubscriptions }: IUnsubscribePacket,
    { session, subscriber }: Accepted,
  ): void {
    demand(unsubscriptions.length > 0, "protocolError", "The UNSUBSCRIBE has no filter."); // [MQTT-3.10.3-2]
    const granted = unsubscriptions.map((filter) =>
      subscriber.unsubscribe(filter) ? REASON.success : REASON.noSubscription,
    );
    session.write({
      hasState: granted.includes(REASON.success),
      onStored: () => this.connection.send({ cmd: "unsuback", messageId, granted }),
    });
  }

  #disconnect({ reasonCode = REASON.success, properties = {} }: IDisconnectPacket, session: Session): void {
    const { sessionExpiryInterval: expiryS = session.expiryMs / 1_000 } = properties;
    // If the session expiry was 0, a DISCONNECT must not raise it (MQTT 5, 3.14.2.2.2).
    demand(
      Number.isInteger(expiryS) && expiryS >= 0 && (expiryS === 0 || session.expiryMs > 0),
      "protocolError",
      "The session expiry is invalid.",
    );
    session.expiryMs = 1_000 * Math.min(expiryS, EXPIRY_S_MAX);
    // [MQTT-3.14.4-3]
    if (reasonCode === REASON.success) this.will = null;
    this.connection.close();
  }
}

function covers({ topics }: Grant, topic: string): boolean {
  return topics === null || topics.some((filter) => matchesTopic(filter, topic));
}

/** Topics that begin with `$`, such as `$rows/sale`, belong to the server. */
function mayPublish(grant: Grant, topic: string): boolean {
  return grant.mayPublish && !topic.startsWith("$") && covers(grant, topic);
}
