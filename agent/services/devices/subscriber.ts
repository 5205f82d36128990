import { describeLoss, LOST_TOPIC, type StreamService } from "../../core/replica/stream-service.ts";
import { matchesTopic } from "../../core/replica/topic-filter.ts";
import type { Clock } from "../../platform/clock.ts";
import { ownBytes } from "../../platform/codec.ts";
import { sizeOf } from "./batcher.ts";
import type { Connection } from "./connection.ts";
import type { FanOut, Receiver } from "./fan-out.ts";
import { FilterTree } from "./filter-tree.ts";
import { type Message, MqttError, withDetails } from "./protocol.ts";
import { READ_OPTIONS, type Session, type Subscription } from "./session.ts";

/** Messages from the stream are not sent while the socket's backlog is at least this large. */
const BACKLOG_BYTES = 64 * 1024;
/** QoS 0 messages are dropped once the backlog reaches this size. They are not in the stream, so they cannot be sent later. */
const DROP_BYTES = 256 * 1024;
/** The approximate memory overhead of each message in `#held`, in addition to its `sizeOf`. */
const HELD_BYTES = 200;
const PACKET_IDS = 65_535;
const READ_WAIT_MS = 1_000;

export interface SubscriberOptions {
  readonly stream: Pick<StreamService, "read" | "retained">;
  readonly fanOut: FanOut;
  readonly clock: Clock;
  /** Reports messages that a client will never get. Either it was too slow for QoS 0 messages, or the stream was trimmed. */
  readonly onMissed: (why: "slow" | "trimmed", count: number, session: string) => void;
}

interface ClientLimits {
  /** The most QoS 1 messages that may be unacknowledged [MQTT5-3.3.4-9]. */
  readonly window: number;
  /** Returns false for a topic that the client's token does not cover. */
  readonly allows: (topic: string) => boolean;
}

/**
 * Sends a session's messages to its client, in order. While the client keeps up, the subscriber is "live": `FanOut` pushes each message to
 * it. Otherwise the subscriber reads the stream at the client's pace. A slow client therefore needs no queue and delays no other client.
 */
export class Subscriber implements Receiver {
  isPaused = false;
  readonly #options: SubscriberOptions;
  readonly #limits: ClientLimits;
  readonly #session: Session;
  readonly #connection: Connection;
  readonly #tree = new FilterTree<Subscription>();
  /** The unacknowledged messages by packet id, oldest first. The value is the message's id, or null for a retained message. */
  readonly #inflight = new Map<number, number | null>();
  /** The subscriptions still waiting for their retained messages, by filter. Messages newer than `since` come from the stream instead. */
  readonly #retainedDue = new Map<string, Subscription>();
  /** The last stream id that was checked for this client. While the subscriber is live, `FanOut.head` may be further (see `#searched`). */
  #cursor: number;
  #isLive = true;
  /** QoS 0 messages that are held back so that they do not overtake a SUBACK or older retained messages. */
  readonly #held: Message[] = [];
  #heldBytes = 0;

  /** Throws an `MqttError` if this box has no room for the session's subscriptions. */
  constructor(options: SubscriberOptions, limits: ClientLimits, session: Session, connection: Connection) {
    const { fanOut } = options;
    this.#options = options;
    this.#limits = limits;
    this.#session = session;
    this.#connection = connection;
    this.#cursor = session.position;
    const filters: string[] = [];
    for (const subscription of session.subscriptions.values()) {
      if (!fanOut.add(subscription.filter, this)) {
        for (const filter of filters) fanOut.delete(filter, this);
        throw new MqttError("quotaExceeded", "This box has too many subscriptions.");
      }
      filters.push(subscription.filter);
      this.#tree.add(subscription.filter, subscription);
    }
    if (filters.length > 0) this.#catchUp();
  }

  /** Call this when the connection has ended. */
  close(): void {
    this.fallBehind();
    this.#updatePosition();
    for (const filter of this.#session.subscriptions.keys()) this.#options.fanOut.delete(filter, this);
  }

  get #searched(): number {
    return Math.max(this.#cursor, (this.#isLive ? this.#options.fanOut.head : null) ?? 0);
  }

  /** Adds or replaces a subscription. `newest` is the stream's newest id. Returns false if this client or box has too many filters. */
  subscribe(wanted: Omit<Subscription, "since">, newest: number): boolean {
    const [{ subscriptions }, { filter }] = [this.#session, wanted];
    const old = subscriptions.get(filter);
    this.fallBehind();
    if (old !== undefined) this.#tree.delete(filter, old);
    else if (!this.#options.fanOut.add(filter, this)) return false;
    if (subscriptions.size === 0) this.#cursor = newest;
    // A subscription that is replaced keeps its unread messages [MQTT-3.8.4-3].
    const subscription = { ...wanted, since: old?.since ?? Math.max(newest, this.#cursor) };
    subscriptions.set(filter, subscription);
    this.#tree.add(filter, subscription);
    this.#updatePosition();
    return true;
  }

  /** Schedules the retained messages for a new subscription. They are sent before any message whose id is greater than `newest`. */
  sendRetained(filter: string, newest: number): void {
    const subscription = this.#session.subscriptions.get(filter);
    if (subscription === undefined) return;
    this.#retainedDue.set(filter, {
      ...subscription,
      since: Math.max(newest, subscription.since, this.#cursor),
    });
  }

  /** Returns false if the session does not have the filter. */
  unsubscribe(filter: string): boolean {
    const old = this.#session.subscriptions.get(filter);
    if (old === undefined) return false;
    this.#tree.delete(filter, old);
    this.#options.fanOut.delete(filter, this);
    this.#retainedDue.delete(filter);
    return this.#session.subscriptions.delete(filter);
  }

  /** Holds back all messages until `resume` is called. */
  pause(): void {
    this.isPaused = true;
    this.fallBehind();
  }

  resume(): void {
    this.isPaused = false;
    this.#connection.changed();
  }

  onAcknowledged(packetId: number): void {
    if (this.#inflight.delete(packetId)) this.#saveLater();
  }

  offer(message: Message): void {
    if (message.id === 0) this.#offerTransient(message);
    else if (this.#isLive && message.id > this.#cursor) {
      if (this.#hasRoom(message)) this.#sendNext(message);
      else this.fallBehind();
    }
  }

  fallBehind(): void {
    this.#cursor = this.#searched;
    this.#catchUp();
  }

  /** Within a second, saves the session's position in the stream and extends the session's lifetime. */
  save(): void {
    this.#updatePosition();
    this.#session.save();
  }

  #updatePosition(): void {
    let position = this.#searched;
    for (const id of this.#inflight.values()) {
      if (id === null) continue;
      position = id - 1;
      break;
    }
    this.#session.position = position;
  }

  #offerTransient(message: Message): void {
    if (this.#connection.backlogBytes + this.#heldBytes >= DROP_BYTES)
      this.#options.onMissed("slow", 1, this.#session.name);
    else if (this.isPaused || this.#retainedDue.size + this.#held.length > 0) {
      // Copy the payload. It may be a view into a chunk from the socket, and would keep that whole chunk in memory.
      this.#held.push({ ...message, payload: ownBytes(message.payload) });
      this.#heldBytes += sizeOf(message) + HELD_BYTES;
    } else this.#sendMatching(message);
  }

  /** Leaves live mode and starts reading the stream from `#cursor`. Does nothing if the subscriber is already reading. */
  #catchUp(): void {
    if (!this.#isLive) return;
    this.#isLive = false;
    this.#options.clock.defer(() => this.#read().catch((error: unknown) => this.#connection.close(error)));
  }

  async #read(): Promise<void> {
    const { stream, fanOut, onMissed, clock } = this.#options;
    const { signal } = this.#connection;
    while (!signal.aborted) {
      if (this.isPaused) await this.#connection.until(() => !this.isPaused);
      const [due] = this.#retainedDue.values();
      if (due !== undefined) await this.#readRetained(due);
      else if (this.#held.length > 0) {
        this.#heldBytes = 0;
        for (const message of this.#held.splice(0)) this.#sendMatching(message);
      } else if (this.#session.subscriptions.size === 0 || this.#cursor >= (fanOut.head ?? Infinity)) {
        this.#isLive = true;
        return;
      } else {
        const after = this.#cursor;
        const { messages, lost, last } = await stream.read({
          after,
          waitMs: fanOut.head === null ? 0 : READ_WAIT_MS,
          signal,
        });
        if (lost > 0 && this.#cursor === after) {
          this.#cursor = last;
          onMissed("trimmed", lost, this.#session.name);
          const payload = Buffer.from(describeLoss(after + 1, last));
          this.#sendMatching({ ...NOTICE, atMs: clock.wallMs(), payload, details: new Uint8Array() });
        }
        for (const message of messages.map(withDetails)) {
          if (this.#tree.match(message.topic).size > 0)
            await this.#connection.until(() => this.#hasRoom(message));
          // Stop if the client has added a subscription in the meantime, because its retained messages must be sent first.
          if (signal.aborted || this.#retainedDue.size > 0) break;
          if (message.id > this.#cursor) this.#sendNext(message);
        }
        await this.#connection.spend(1);
      }
    }
  }

  /** Sends the retained messages that match the filter [MQTT-3.3.1-6]. */
  async #readRetained(subscription: Subscription): Promise<void> {
    const { filter, since } = subscription;
    // `a/#` also matches `a` [MQTT-4.7.1-2].
    const prefix = filter.replace(/\/?#$|\+.*$/s, "");
    const to = prefix === filter ? filter : `${prefix}\u{10FFFF}`;
    const isDue = (): boolean =>
      this.#retainedDue.get(filter) === subscription && !this.#connection.signal.aborted;
    for (let from: string | null = prefix; from !== null && isDue(); ) {
      const { messages, isCut } = await this.#options.stream.retained({ from, to }, READ_OPTIONS);
      for (const message of messages.map(withDetails)) {
        if (message.id > since || !matchesTopic(filter, message.topic)) continue;
        await this.#connection.until(() => this.#hasRoom(message));
        if (isDue()) this.#send(message, [subscription], true);
      }
      from = isCut ? `${messages.at(-1)?.topic}\u0001` : null;
      await this.#connection.spend(1 + messages.length / 10);
    }
    if (isDue()) this.#retainedDue.delete(filter);
  }

  #hasRoom({ id }: Message): boolean {
    const hasPacketId = this.#inflight.size < this.#limits.window && !this.#inflight.has(packetIdOf(id));
    return hasPacketId && !this.isPaused && this.#connection.backlogBytes < BACKLOG_BYTES;
  }

  #sendNext(message: Message): void {
    this.#cursor = message.id;
    if (!message.isDelivered && this.#sendMatching(message)) this.#saveLater();
  }

  #saveLater(): void {
    if (this.#session.expiryMs > 0) this.save();
  }

  #sendMatching(message: Message): boolean {
    const wanting = [...this.#tree.match(message.topic)].filter(
      ({ since }) => message.id === 0 || message.id > since,
    );
    return this.#send(message, wanting, false);
  }

  /** Sends one copy, with the highest QoS of the subscriptions [MQTT-3.3.5-1]. Returns false if the client does not get the message. */
  #send(message: Message, subscriptions: readonly Subscription[], isRetainedCopy: boolean): boolean {
    const { id, atMs, topic, payload, properties = {} } = message;
    const session = this.#session;
    const wanting = subscriptions.filter(({ isNoLocal }) => !isNoLocal || message.from !== session.name);
    const { messageExpiryInterval: lifeS } = properties;
    const leftS = lifeS && lifeS - Math.max(0, Math.floor((this.#options.clock.wallMs() - atMs) / 1_000));
    const isAllowed = topic === LOST_TOPIC || this.#limits.allows(topic);
    // Drop an expired message [MQTT5-3.3.2-5]. Otherwise send it with its remaining lifetime [MQTT5-3.3.2-6].
    if (wanting.length === 0 || (lifeS && Number(leftS) <= 0) || !isAllowed) return false;
    const qos = message.qos > 0 && wanting.some(({ qos }) => qos > 0) ? 1 : 0;
    const subscriptionIdentifier = wanting.flatMap((each) => each.id || []);
    // A packet that is too large for the client counts as delivered [MQTT5-3.1.2-25].
    const isSent = this.#connection.send({
      cmd: "publish",
      topic,
      qos,
      payload: Buffer.from(payload.buffer, payload.byteOffset, payload.length),
      messageId: packetIdOf(id),
      dup: qos > 0 && !isRetainedCopy && id <= session.sent,
      // [MQTT-3.3.1-8], [MQTT-3.3.1-9], [MQTT5-3.3.1-13]
      retain: isRetainedCopy || (message.isRetained && wanting.some(({ keepsRetain }) => keepsRetain)),
      properties: {
        ...properties,
        ...(leftS && { messageExpiryInterval: leftS }),
        ...(subscriptionIdentifier.length > 0 && { subscriptionIdentifier }),
      },
    });
    if (isSent && qos > 0) this.#inflight.set(packetIdOf(id), isRetainedCopy ? null : id);
    if (!isRetainedCopy) session.sent = Math.max(session.sent, id);
    return isSent;
  }
}

const NOTICE = { id: 0, topic: LOST_TOPIC, qos: 0, isRetained: false, isDelivered: false, from: "" };

/** Derives the packet id from the message id, so that a resent message has the same packet id on every box [MQTT-4.4.0-1]. */
function packetIdOf(id: number): number {
  return 1 + (id % PACKET_IDS);
}
