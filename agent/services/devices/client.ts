import { randomUUID } from "node:crypto";
import type { NewMessage, Will, WillHolder } from "../../core/store/data/stream.ts";
import { ownBytes } from "../../platform/encoding/codec.ts";
import { matchesTopic } from "../../platform/text/topic-filter.ts";
import { BYTES_PER_PACKET, type Connection } from "./connection.ts";
import type { ForbiddenTopics } from "./forbidden-topics.ts";
import { covers, type Grant } from "./logins.ts";
import type { Packet, Publication } from "./packets.ts";
import { DETAILS, demand, isWithinLimits, REASON, sharedFilterOf } from "./protocol.ts";
import { type Change, QUEUED_MAX, READ_OPTIONS, Session, type SessionContext } from "./session.ts";
import type { Membership, SharedSubscriptions } from "./shared-subscriptions.ts";
import { Subscriber, type SubscriberContext } from "./subscriber.ts";

/** The longest time that a session is kept without a connection. It is capped because an offline subscriber delays trimming the stream. */
const EXPIRY_S_MAX = 7 * 86_400;
const WINDOW_MAX = 100;
const CLIENT_ID_LENGTH_MAX = 256;
const WILL_BYTES_MAX = 4_096;
/** How long a client without a keep-alive has to come back after its box has gone, before its will is published. */
const GRACE_S = 60;
/** The most QoS 2 messages that a client may leave unreleased. */
const RECEIVED_MAX = 1_024;
/** For the rate limit, a read through the leader counts as one more packet, and each filter of a SUBSCRIBE as a part of one. */
const READ_COST = 1;
const FILTER_COST = 0.1;

export interface ClientContext extends SessionContext, SubscriberContext {
  readonly shared: SharedSubscriptions;
  readonly forbidden: ForbiddenTopics;
  /** Returns the topic filters that select which messages are sent to head office. */
  readonly sentTopics: () => readonly string[];
}

interface ClientOptions {
  readonly connection: Connection;
  readonly holder: WillHolder;
  /** Resolves with the client's permissions, or rejects if access is denied. */
  readonly authorize: (login: Pick<Packet<"connect">, "user" | "password">) => Promise<Grant>;
  /** Called before the session is opened. Throws an `MqttError` if this box has no room for the client. */
  readonly admit: (grant: Grant, session: string) => void;
  /** Called once the client owns its session. It may close the connection. */
  readonly onOpened: (session: Session) => void;
}

interface Accepted {
  readonly session: Session;
  readonly subscriber: Subscriber;
  readonly grant: Grant;
  readonly clientId: string;
  /** See `ClientLimits.window`. */
  readonly window: number;
}

/** The server's side of the protocol, for one connection. */
export class Client {
  /** Null until the client has logged in. */
  grant: Grant | null = null;
  /** Null until the session is open. It stays set after the connection has ended. */
  session: Session | null = null;
  /** The delay of the will. It is null if the client has no will, or if that must not be published. */
  willDelayMs: number | null = null;
  readonly connection: Connection;
  readonly #context: ClientContext;
  readonly #options: ClientOptions;
  /** By the filter of the shared subscription. */
  readonly #memberships = new Map<string, Membership>();
  #accepted: Accepted | null = null;
  #hasNoLocal = false;

  constructor(context: ClientContext, options: ClientOptions) {
    this.#context = context;
    this.#options = options;
    this.connection = options.connection;
  }

  /** Handles one packet from the client. Throws or rejects with an `MqttError` to end the connection [MQTT-4.8.0-1]. */
  handle(packet: Packet): Promise<void> | undefined {
    if (packet.kind === "connect") return this.#connect(packet);
    const accepted = this.#accepted;
    demand(accepted !== null, "protocolError", "The client has not been accepted.");
    const { session, subscriber } = accepted;
    switch (packet.kind) {
      case "publish":
        this.#publish(packet, accepted);
        break;
      case "pubrel": {
        const hasState = session.received.delete(packet.id);
        const reasonCode = hasState ? REASON.success : REASON.unknownPacketId;
        session.write({
          hasState,
          onStored: () => this.connection.send({ cmd: "pubcomp", messageId: packet.id, reasonCode }),
        });
        break;
      }
      case "puback":
        subscriber.onAcknowledged(packet.id);
        break;
      case "subscribe":
        return this.#subscribe([packet, ...this.connection.takeSubscribes()], accepted);
      case "unsubscribe":
        this.#unsubscribe(packet, accepted);
        break;
      case "pingreq":
        this.connection.send({ cmd: "pingresp" });
        break;
      case "disconnect":
        this.#disconnect(packet, session);
    }
    return session.isFull ? this.connection.until(() => !session.isFull) : undefined;
  }

  /** See `Subscriber.save`. */
  save(): void {
    this.#accepted?.subscriber.save();
  }

  /** Call this when the connection has ended. If this box is going away, the will stays, because the client may come back on another. */
  end(): void {
    const { session, willDelayMs } = this;
    for (const membership of this.#memberships.values()) membership.leave(false);
    this.#accepted?.subscriber.close();
    session?.end();
    // The will is due after its delay, or when the session ends [MQTT5-3.1.2-8].
    if (this.connection.error?.reason !== "shuttingDown")
      session?.releaseWill(willDelayMs && Math.min(willDelayMs, session.expiryMs));
  }

  async #connect(packet: Packet<"connect">): Promise<void> {
    const { connection } = this;
    const { authorize, admit, onOpened } = this.#options;
    const { isClean, keepAliveS, properties } = packet;
    const {
      sessionExpiryS: wantedS = 0,
      receiveMaximum = WINDOW_MAX,
      packetBytesMax = Infinity,
    } = properties;
    connection.sentBytesMax = packetBytesMax;
    demand(
      properties.authenticationMethod === undefined,
      "badAuthenticationMethod",
      "Send an access token as the password.",
    );
    // An empty id cannot name a session to resume [MQTT-3.1.3-8].
    const isNamed = packet.clientId !== "" || isClean || connection.version === 5;
    demand(
      isNamed && packet.clientId.length <= CLIENT_ID_LENGTH_MAX,
      "badClientId",
      "The client id is invalid.",
    );
    const grant = await authorize(packet);
    if (connection.signal.aborted) return;
    const clientId = packet.clientId || randomUUID();
    const name = `MQTT client ${JSON.stringify(clientId)}${grant.namespace ? ` of ${grant.namespace}` : ""}`;
    const expiryS = Math.min(connection.version === 5 ? wantedS : isClean ? 0 : Infinity, EXPIRY_S_MAX);
    const delayS = Math.min(packet.will?.properties.willDelayS ?? 0, expiryS);
    const will =
      packet.will && this.#permits({ grant, clientId }, packet.will)
        ? this.#checkWill(packet.will, Math.max(keepAliveS || GRACE_S, delayS))
        : null;
    admit(grant, name);
    this.grant = grant;
    this.willDelayMs = will && 1_000 * delayS;
    const session = await Session.open(this.#context, {
      name,
      account: grant.account,
      isClean,
      expiryMs: 1_000 * expiryS,
      will: will ?? undefined,
      // A tiny packet can cause a large session state to be rewritten, so charge those bytes to the client's rate limit.
      onProgress: (stateBytes) => {
        connection.charge(stateBytes / BYTES_PER_PACKET);
        connection.changed();
      },
      onFailed: (error) => connection.close(error),
    });
    this.session = session;
    if (connection.signal.aborted) return this.end();
    onOpened(session);
    if (connection.signal.aborted) return;
    const window = Math.min(receiveMaximum, WINDOW_MAX);
    const allows = (topic: string): boolean => covers(grant, topic);
    const subscriber = new Subscriber(this.#context, { window, allows }, session, connection);
    this.#accepted = { session, grant, subscriber, clientId, window };
    this.#hasNoLocal = session.subscriptions.values().some(({ isNoLocal }) => isNoLocal);
    for (const filter of session.subscriptions.keys())
      void this.#join(filter, session.position, this.#accepted);
    connection.send({
      cmd: "connack",
      sessionPresent: session.isPresent,
      returnCode: 0,
      reasonCode: REASON.success,
      // Topic aliases are not supported. They need no entry here, because MQTT 5 disables them by default.
      properties: {
        receiveMaximum: QUEUED_MAX,
        maximumPacketSize: connection.receivedBytesMax,
        sessionExpiryInterval: expiryS,
        ...(packet.clientId === "" && { assignedClientIdentifier: clientId }),
      },
    });
    const { quotas } = this.#context;
    const { account, token } = grant;
    connection.accept(
      keepAliveS,
      (stage) => quotas.turns(account, stage),
      token && quotas.paceOf(account, "packets"),
    );
  }

  /** Returns false, and reports the topic, if the client may not publish there. */
  #permits(client: Pick<Accepted, "grant" | "clientId">, publication: Publication): boolean {
    const isAllowed = mayPublish(client, publication);
    if (!isAllowed) this.#context.forbidden.report(client.grant.account, publication.topic);
    return isAllowed;
  }

  #checkWill(will: Publication, graceS: number): Will {
    // The payload is a view into a chunk from the socket.
    const message = this.#toMessage({ ...will, payload: ownBytes(will.payload) }, false);
    demand(
      message.payload.length + message.details.length <= WILL_BYTES_MAX,
      "quotaExceeded",
      `The will exceeds ${WILL_BYTES_MAX} bytes.`,
    );
    return { ...this.#options.holder, message, graceMs: 1_000 * graceS };
  }

  #toMessage({ topic, payload, qos, isRetained, properties }: Publication, isDelivered: boolean): NewMessage {
    demand(isWithinLimits(topic), "badTopic", "A topic may have at most 1,024 bytes and 32 levels.");
    const from = this.#hasNoLocal ? (this.session?.name ?? "") : "";
    const lifeS = properties.messageExpiryS || undefined;
    const details = DETAILS.encode({
      qos,
      isRetained,
      isDelivered,
      from,
      lifeS,
      properties: properties.forwarded,
    });
    return { topic, isRetained, payload, details, lifeMs: lifeS && 1_000 * lifeS };
  }

  #publish(packet: Packet<"publish">, accepted: Accepted): void {
    const { topic, qos, isRetained, id } = packet;
    const { session } = accepted;
    const isTransient = qos === 0 && !isRetained;
    const message = this.#toMessage(packet, isTransient);
    const acknowledge = (reasonCode: number) => (): void =>
      void this.connection.send({ cmd: qos === 1 ? "puback" : "pubrec", messageId: id, reasonCode });
    if (!this.#permits(accepted, packet)) {
      // MQTT 3.1.1 has no reason codes, so its client gets an ordinary acknowledgement [MQTT-3.3.5-2], as it does from Mosquitto.
      if (qos > 0) session.write({ onStored: acknowledge(REASON.notAuthorized) });
    } else if (qos === 0) {
      const broadcast = (): void => this.#context.boxes.broadcast({ kind: "message", ...message });
      // A retained message reaches its subscribers through the stream. If it cannot be stored, they still get it, like any other.
      const otherwise = (): Change => {
        if (!isTransient) broadcast();
        return {};
      };
      if (isTransient) broadcast();
      if (!isTransient || this.#context.sentTopics().some((filter) => matchesTopic(filter, topic)))
        session.write({ message, otherwise });
    } else {
      // If the client resends a QoS 2 message before its PUBREL, acknowledge the message but do not store it again [MQTT-4.3.3-2].
      const isRepeated = qos === 2 && session.received.has(id);
      demand(
        qos === 1 || isRepeated || session.received.size < RECEIVED_MAX,
        "quotaExceeded",
        "Too many QoS 2 messages have not been released.",
      );
      if (qos === 2) session.received.add(id);
      const reject = (): Change => ({
        hasState: qos === 2 && session.received.delete(id),
        onStored: acknowledge(REASON.quotaExceeded),
      });
      session.write({
        message: isRepeated ? undefined : message,
        hasState: qos === 2,
        onStored: acknowledge(REASON.success),
        // Only MQTT 5 can reject a message. An older client is disconnected instead, so that it sends the message again.
        otherwise: this.connection.version === 5 ? reject : undefined,
      });
    }
  }

  /** Handles SUBSCRIBE packets with one read and one write, because some clients send thousands of them at once. */
  async #subscribe(packets: readonly Packet<"subscribe">[], accepted: Accepted): Promise<void> {
    const { connection } = this;
    const { session, subscriber } = accepted;
    connection.charge(packets.reduce((sum, { requests }) => sum + FILTER_COST * requests.length, READ_COST));
    // What the client has published before must be among the retained messages, even if it had QoS 0.
    await connection.until(() => !session.isStoring);
    const { revision: newest } = await this.#context.stream.state(READ_OPTIONS);
    if (connection.signal.aborted) return;
    const joined: (Promise<void> | undefined)[] = [];
    const add = (request: Packet<"subscribe">["requests"][number], id = 0): number => {
      const { filter, qos: wanted, isNoLocal, keepsRetain, retainHandling } = request;
      const refuse = (code: number): number => (connection.version === 5 ? code : REASON.unspecified);
      if (!isWithinLimits(filter)) return refuse(REASON.badFilter);
      const qos = Math.min(wanted, 1);
      const isNew = !session.subscriptions.has(filter);
      if (subscriber.subscribe({ filter, qos, isNoLocal, keepsRetain, id }, newest) !== null)
        return refuse(REASON.quotaExceeded);
      this.#hasNoLocal ||= isNoLocal;
      if (isNew) joined.push(this.#join(filter, newest, accepted));
      // [MQTT5-3.3.1-9] to [MQTT5-3.3.1-11]
      if (!this.#memberships.has(filter) && (retainHandling === 0 || (retainHandling === 1 && isNew)))
        subscriber.sendRetained(filter, newest);
      return qos;
    };
    const answers = packets.map(({ id: messageId, requests, properties }) => ({
      messageId,
      granted: requests.map((request) => add(request, properties.subscriptionId)),
    }));
    // Hold messages until the SUBACK is sent. The specification allows sending them earlier, but some clients would drop them.
    subscriber.pause();
    await Promise.all(joined);
    if (connection.signal.aborted) return;
    const onStored = (): void => {
      for (const answer of answers) connection.send({ cmd: "suback", ...answer });
      subscriber.resume();
    };
    session.write({ hasState: true, onStored });
    await connection.until(() => !subscriber.isPaused);
  }

  /** Does nothing unless `filter` is a shared subscription. */
  #join(
    filter: string,
    since: number,
    { session, subscriber, grant, window }: Accepted,
  ): Promise<void> | undefined {
    if (sharedFilterOf(filter) === null) return undefined;
    const { namespace, topics, account } = grant;
    const membership = this.#context.shared.join({
      filter,
      namespace,
      topics,
      account,
      since,
      window,
      session: session.name,
      expiryMs: session.expiryMs,
      subscriber,
      outlet: this.connection,
    });
    this.#memberships.set(filter, membership);
    return membership.joined;
  }

  #unsubscribe({ id: messageId, filters }: Packet<"unsubscribe">, { session, subscriber }: Accepted): void {
    const granted = filters.map((filter) => {
      this.#memberships.get(filter)?.leave(true);
      this.#memberships.delete(filter);
      return subscriber.unsubscribe(filter) ? REASON.success : REASON.noSubscription;
    });
    session.write({
      hasState: granted.includes(REASON.success),
      onStored: () => this.connection.send({ cmd: "unsuback", messageId, granted }),
    });
  }

  #disconnect({ reasonCode, properties }: Packet<"disconnect">, session: Session): void {
    const { sessionExpiryS: expiryS = session.expiryMs / 1_000 } = properties;
    // If the session expiry was 0, a DISCONNECT must not raise it (MQTT 5, 3.14.2.2.2).
    demand(expiryS === 0 || session.expiryMs > 0, "protocolError", "The session expiry is invalid.");
    session.expiryMs = 1_000 * Math.min(expiryS, EXPIRY_S_MAX);
    // [MQTT-3.14.4-3]
    if (reasonCode === REASON.success) this.willDelayMs = null;
    this.connection.close();
  }
}

/** Topics that begin with `$`, such as `$rows/sale`, belong to the server. The exception is where a Mosquitto bridge reports its state. */
function mayPublish(
  { grant, clientId }: Pick<Accepted, "grant" | "clientId">,
  { topic, payload }: Publication,
): boolean {
  if (!topic.startsWith("$")) return grant.mayPublish && covers(grant, topic);
  return grant.mayPublish && topic === `$SYS/broker/connection/${clientId}/state` && payload.length <= 1;
}
