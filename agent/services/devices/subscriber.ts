import { describeLoss, type StreamMessage, type StreamService } from "../../core/datastore/stream-service.ts";
import { LOST_TOPIC, sizeOf, type TopicRange } from "../../core/store/data/stream.ts";
import { type Clock, pauseAtMost } from "../../platform/clock.ts";
import { ownBytes } from "../../platform/encoding/codec.ts";
import { matchesTopic } from "../../platform/text/topic-filter.ts";
import type { FanOut, Receiver } from "./fan-out.ts";
import { FilterTree } from "./filter-tree.ts";
import type { Outlet } from "./outlet.ts";
import {
  LARGE_BYTES,
  type Message,
  type MqttError,
  noticeOf,
  sharedFilterOf,
  withDetails,
} from "./protocol.ts";
import type { Pace, Quotas } from "./quotas.ts";
import { READ_OPTIONS, type Session, type Subscription } from "./session.ts";

/** Messages from the stream are not sent while the socket's backlog is at least this large. */
const BACKLOG_BYTES = 64 * 1024;
/** QoS 0 messages are dropped once the backlog exceeds the largest message by this much. They are not in the stream, so they cannot be sent later. */
const DROP_BYTES = 256 * 1024;
/** The approximate memory overhead of each message in `#held`, in addition to its `sizeOf`. */
const HELD_BYTES = 200;
const PACKET_IDS = 65_535;
const READ_WAIT_MS = 1_000;
/** Reading a page counts as this many deliveries. */
const READ_COST = 5;
/** One read fetches the retained messages of at most this many subscriptions. */
const RANGES_MAX = 256;

export interface SubscriberContext {
  readonly stream: StreamService;
  readonly fanOut: FanOut;
  readonly quotas: Quotas;
  readonly clock: Clock;
  /** Returns the current `$SYS` messages. */
  readonly figures: () => readonly Message[];
  /** Reports messages that a client will never get. Either it was too slow for QoS 0 messages, or the stream was trimmed. */
  readonly onMissed: (why: "slow" | "trimmed", count: number, session: string) => void;
}

interface ClientLimits {
  /** The most QoS 1 messages that may be unacknowledged [MQTT5-3.3.4-9]. */
  readonly window: number;
  /** Returns false for a topic that the client's token does not cover. */
  readonly allows: (topic: string) => boolean;
}

/** A subscription that is waiting for its retained messages. `from` advances as they are sent. */
interface RetainedDue extends Subscription, TopicRange {
  from: string;
}

/** Why a message is sent: as the next of the stream, as a retained copy, or for a shared subscription, which is told of the acknowledgement. */
type Purpose = "next" | "retained" | (() => void);

/**
 * Sends a session's messages to its client, in order. While the client keeps up, the subscriber is "live": `FanOut` pushes each message to
 * it. Otherwise the subscriber reads the stream at the client's pace. A slow client therefore needs no queue and delays no other client.
 */
export class Subscriber implements Receiver {
  isPaused = false;
  readonly #context: SubscriberContext;
  readonly #limits: ClientLimits;
  readonly #session: Session;
  readonly #outlet: Outlet;
  readonly #pace: Pace;
  readonly #tree = new FilterTree<Subscription>();
  /** The unacknowledged messages by packet id, oldest first. The value is the message's id, or its `Purpose` if it has no place in the order. */
  readonly #inflight = new Map<number, number | Exclude<Purpose, "next">>();
  /** The subscriptions still waiting for their retained messages, by filter. Messages newer than `since` come from the stream instead. */
  readonly #retainedDue = new Map<string, RetainedDue>();
  /** The last stream id that was checked for this client. While the subscriber is live, `FanOut.head` may be further (see `#searched`). */
  #cursor: number;
  #isLive = true;
  /** QoS 0 messages that are held back so that they do not overtake a SUBACK or older retained messages. */
  readonly #held: Message[] = [];
  #heldBytes = 0;
  #largestBytes = 0;

  /** Throws an `MqttError` if this box has no room for the session's subscriptions. */
  constructor(context: SubscriberContext, limits: ClientLimits, session: Session, outlet: Outlet) {
    this.#context = context;
    this.#limits = limits;
    this.#session = session;
    this.#outlet = outlet;
    this.#pace = context.quotas.paceOf(session.account, "deliveries");
    this.#cursor = session.position;
    const error = context.quotas.take("subscriptions", session.account, this.#weight);
    if (error !== null) throw error;
    for (const subscription of session.subscriptions.values()) {
      context.fanOut.add(subscription.filter, this);
      this.#tree.add(subscription.filter, subscription);
    }
    if (session.subscriptions.size > 0) this.#catchUp();
  }

  /** Call this when the outlet has closed. */
  close(): void {
    const { fanOut, quotas } = this.#context;
    const { subscriptions, account } = this.#session;
    this.fallBehind();
    this.#updatePosition();
    for (const filter of subscriptions.keys()) fanOut.delete(filter, this);
    quotas.giveBack("subscriptions", account, this.#weight);
  }

  get #weight(): number {
    return this.#session.subscriptions.keys().reduce((sum, filter) => sum + weightOf(filter), 0);
  }

  get #searched(): number {
    return Math.max(this.#cursor, (this.#isLive ? this.#context.fanOut.head : null) ?? 0);
  }

  /**
   * Adds or replaces a subscription. `newest` is the stream's newest id. Returns an error if there is no room for it. A shared subscription
   * matches nothing here, because no topic begins with `$share/`. Its messages come through `sendShared`.
   */
  subscribe(wanted: Omit<Subscription, "since">, newest: number): MqttError | null {
    const { subscriptions, account } = this.#session;
    const { filter } = wanted;
    const old = subscriptions.get(filter);
    const error = old ? null : this.#context.quotas.take("subscriptions", account, weightOf(filter));
    if (error !== null) return error;
    this.fallBehind();
    if (old !== undefined) this.#tree.delete(filter, old);
    else this.#context.fanOut.add(filter, this);
    if (subscriptions.size === 0) this.#cursor = newest;
    // A subscription that is replaced keeps its unread messages [MQTT-3.8.4-3].
    const subscription = { ...wanted, since: old?.since ?? Math.max(newest, this.#cursor) };
    subscriptions.set(filter, subscription);
    this.#tree.add(filter, subscription);
    this.#updatePosition();
    return null;
  }

  /** Schedules the retained messages for a new subscription. They are sent before any message whose id is greater than `newest`. */
  sendRetained(filter: string, newest: number): void {
    const subscription = this.#session.subscriptions.get(filter);
    if (subscription === undefined) return;
    // `a/#` also matches `a` [MQTT-4.7.1-2].
    const from = filter.replace(/\/?#$|\+.*$/s, "");
    const to = from === filter ? filter : `${from}\u{10FFFF}`;
    const since = Math.max(newest, subscription.since, this.#cursor);
    this.#retainedDue.set(filter, { ...subscription, since, from, to });
  }

  /** Returns false if the session does not have the filter. */
  unsubscribe(filter: string): boolean {
    const old = this.#session.subscriptions.get(filter);
    if (old === undefined) return false;
    this.#tree.delete(filter, old);
    this.#context.fanOut.delete(filter, this);
    this.#context.quotas.giveBack("subscriptions", this.#session.account, weightOf(filter));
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
    this.#outlet.changed();
  }

  onAcknowledged(packetId: number): void {
    const purpose = this.#inflight.get(packetId);
    this.#inflight.delete(packetId);
    if (typeof purpose === "function") purpose();
    else if (purpose !== undefined) this.#saveLater();
  }

  /** Sends a message that the coordinator of a shared subscription has given to this client. Calls `onDone` once the client has it. */
  async sendShared(message: Message, filter: string, onDone: () => void): Promise<void> {
    if (message.qos === 0 && this.#drops()) return;
    while (message.qos > 0 && !this.#mayGoOn(message)) await this.#outlet.until(() => this.#mayGoOn(message));
    const subscription = this.#session.subscriptions.get(filter);
    if (subscription === undefined || this.#outlet.signal.aborted) return;
    this.#send(message, [subscription], onDone);
    if (this.#inflight.get(packetIdOf(message.id)) !== onDone) onDone();
  }

  offer(message: Message): void {
    if (message.id === 0) this.#offerTransient(message);
    else if (this.#isLive && message.id > this.#cursor) {
      if (this.#hasRoom(message) && !isLarge(message) && this.#pace.waitMs === 0) this.#sendNext(message);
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
      if (typeof id !== "number") continue;
      position = id - 1;
      break;
    }
    this.#session.position = position;
  }

  #offerTransient(message: Message): void {
    if (this.#drops()) return;
    if (this.isPaused || this.#retainedDue.size + this.#held.length > 0) {
      // Copy the payload. It may be a view into a chunk from the socket, and would keep that whole chunk in memory.
      this.#held.push({ ...message, payload: ownBytes(message.payload) });
      this.#heldBytes += sizeOf(message) + HELD_BYTES;
    } else this.#sendMatching(message);
  }

  /** Returns true, and counts a missed message, if the client is too slow for another one with QoS 0, or its token has had its share. */
  #drops(): boolean {
    const isFull = this.#outlet.backlogBytes + this.#heldBytes >= DROP_BYTES + this.#largestBytes;
    const isSlow = isFull || this.#pace.waitMs > 0;
    if (isSlow) this.#context.onMissed("slow", 1, this.#session.name);
    return isSlow;
  }

  /** Leaves live mode and starts reading the stream from `#cursor`. Does nothing if the subscriber is already reading. */
  #catchUp(): void {
    if (!this.#isLive) return;
    this.#isLive = false;
    this.#context.clock.defer(() => this.#read().catch((error: unknown) => this.#outlet.close(error)));
  }

  async #read(): Promise<void> {
    const { fanOut } = this.#context;
    while (!this.#outlet.signal.aborted) {
      if (this.isPaused) await this.#outlet.until(() => !this.isPaused);
      if (this.#retainedDue.size > 0) await this.#readRetained();
      else if (this.#held.length > 0) {
        this.#heldBytes = 0;
        for (const message of this.#held.splice(0)) this.#sendMatching(message);
      } else if (this.#session.subscriptions.size === 0 || this.#cursor >= (fanOut.head ?? Infinity)) {
        this.#isLive = true;
        return;
      } else await this.#readNext();
    }
  }

  /** Sends the stream's next page. */
  async #readNext(): Promise<void> {
    const { stream, fanOut, onMissed, clock } = this.#context;
    const after = this.#cursor;
    const { signal } = this.#outlet;
    const isWanted = ({ topic }: StreamMessage): boolean => this.#tree.match(topic).size > 0;
    const read = () => stream.read({ after, waitMs: fanOut.head === null ? 0 : READ_WAIT_MS, signal });
    await this.#withPage(read, isWanted, async ({ messages, lost, last }) => {
      if (lost > 0 && this.#cursor === after) {
        this.#cursor = last;
        onMissed("trimmed", lost, this.#session.name);
        this.#sendMatching(noticeOf(LOST_TOPIC, describeLoss(after + 1, last), clock.wallMs()));
      }
      for (const stored of messages) {
        if (this.#pace.waitMs > 0 && isWanted(stored)) await this.#keepPace();
        while (isWanted(stored) && !this.#mayGoOn(stored))
          await this.#outlet.until(() => this.#mayGoOn(stored));
        // Stop if the client has added a subscription in the meantime, because its retained messages must be sent first.
        if (signal.aborted || this.#retainedDue.size > 0) break;
        if (stored.id > this.#cursor) this.#sendNext(withDetails(stored));
      }
    });
    await this.#outlet.spend(1);
  }

  /** Sends the next page of retained messages [MQTT-3.3.1-6]. One read serves many subscriptions, because each goes through the leader. */
  async #readRetained(): Promise<void> {
    const { stream, figures } = this.#context;
    const dues: RetainedDue[] = [];
    for (const due of this.#retainedDue.values()) if (dues.push(due) === RANGES_MAX) break;
    const isDue = (due: RetainedDue): boolean =>
      this.#retainedDue.get(due.filter) === due && !this.#outlet.signal.aborted;
    const matches = (due: RetainedDue | undefined, { id, topic }: StreamMessage): due is RetainedDue =>
      due !== undefined && id <= due.since && matchesTopic(due.filter, topic);
    const read = () =>
      stream.retained(
        dues.map(({ from, to }) => ({ from, to })),
        READ_OPTIONS,
      );
    let count = 0;
    await this.#withPage(
      read,
      (stored) => matches(dues[stored.range], stored),
      async ({ messages, isCut }) => {
        for (const stored of messages) {
          const due = dues[stored.range];
          if (due !== undefined) due.from = `${stored.topic}\u0001`;
          if (!matches(due, stored)) continue;
          if (this.#pace.waitMs > 0) await this.#keepPace();
          while (!this.#mayGoOn(stored)) await this.#outlet.until(() => this.#mayGoOn(stored));
          if (isDue(due)) this.#send(withDetails(stored), [due], "retained");
        }
        const finished = isCut ? dues.slice(0, messages.at(-1)?.range) : dues;
        for (const due of finished.filter(isDue)) {
          this.#retainedDue.delete(due.filter);
          if (!due.filter.startsWith("$SYS/")) continue;
          for (const figure of figures()) if (matches(due, figure)) this.#send(figure, [due], "retained");
        }
        count = Math.max(messages.length, finished.length);
      },
    );
    await this.#outlet.spend(1 + count / 10);
  }

  /**
   * Reads a page and uses it. A large message gets a page of its own. If it is wanted, that page is read again in this client's turn, so
   * that a waiting client holds no copy.
   */
  async #withPage<Page extends { readonly messages: readonly StreamMessage[] }>(
    read: () => Promise<Page>,
    isWanted: (message: Page["messages"][number]) => boolean,
    use: (page: Page) => Promise<void>,
  ): Promise<void> {
    const cutAtLarge = (page: Page): Page => {
      const nth = page.messages.findIndex(isLarge);
      return nth < 0 ? page : { ...page, messages: page.messages.slice(0, nth || 1), isCut: true };
    };
    const useIfSmall = async (page: Page): Promise<boolean> =>
      !page.messages.some((each) => isLarge(each) && isWanted(each)) && use(page).then(() => true);
    // Charge for the read too, because many subscribers that are behind would keep the store busy.
    this.#pace.charge(READ_COST);
    if (this.#pace.waitMs > 0) await this.#keepPace();
    if (await read().then(cutAtLarge).then(useIfSmall)) return;
    await this.#outlet.inTurn(this.#context.quotas.turns(this.#session.account, "receiving"), async () => {
      await read().then(cutAtLarge).then(use);
      await this.#outlet.until(() => this.#outlet.backlogBytes < BACKLOG_BYTES);
    });
  }

  #keepPace(): Promise<void> {
    return pauseAtMost(this.#context.clock, this.#pace.waitMs, this.#outlet.signal);
  }

  #hasRoom({ id }: Pick<Message, "id">): boolean {
    const hasPacketId = this.#inflight.size < this.#limits.window && !this.#inflight.has(packetIdOf(id));
    return hasPacketId && !this.isPaused && this.#outlet.backlogBytes < BACKLOG_BYTES;
  }

  /** Ask this again after each wait, because a shared subscription's message may have taken the room. */
  #mayGoOn(message: Pick<Message, "id">): boolean {
    return this.#hasRoom(message) || this.#outlet.signal.aborted;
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
    return this.#send(message, wanting, "next");
  }

  /** Sends one copy, with the highest QoS of the subscriptions [MQTT-3.3.5-1]. Returns false if the client does not get the message. */
  #send(message: Message, subscriptions: readonly Subscription[], purpose: Purpose): boolean {
    const { id, atMs, topic, lifeS } = message;
    const session = this.#session;
    const wanting = subscriptions.filter(({ isNoLocal }) => !isNoLocal || message.from !== session.name);
    const leftS = lifeS && lifeS - Math.max(0, Math.floor((this.#context.clock.wallMs() - atMs) / 1_000));
    const isAllowed = topic === LOST_TOPIC || this.#limits.allows(topic);
    // Drop an expired message [MQTT5-3.3.2-5]. Otherwise send it with its remaining lifetime [MQTT5-3.3.2-6].
    if (wanting.length === 0 || Number(leftS) <= 0 || !isAllowed) return false;
    this.#pace.charge(1);
    const qos = message.qos > 0 && wanting.some(({ qos }) => qos > 0) ? 1 : 0;
    // A packet that is too large for the client counts as delivered [MQTT5-3.1.2-25].
    const isSent = this.#outlet.publish(message, {
      packetId: packetIdOf(id),
      qos,
      isRepeated: qos > 0 && purpose === "next" && id <= session.sent,
      // [MQTT-3.3.1-8], [MQTT-3.3.1-9], [MQTT5-3.3.1-13]
      isRetained:
        purpose === "retained" || (message.isRetained && wanting.some(({ keepsRetain }) => keepsRetain)),
      leftS,
      subscriptionIds: wanting.flatMap((each) => each.id || []),
    });
    this.#largestBytes = Math.max(this.#largestBytes, sizeOf(message));
    if (isSent && qos > 0) this.#inflight.set(packetIdOf(id), purpose === "next" ? id : purpose);
    if (purpose === "next") session.sent = Math.max(session.sent, id);
    return isSent;
  }
}

export function isLarge(message: Parameters<typeof sizeOf>[0]): boolean {
  return sizeOf(message) > LARGE_BYTES;
}

/**
 * Returns the number of subscriptions that a filter counts as. One stands for about 2 KB of memory. A filter with `+` weighs more, because
 * every message may have to be compared with it, and so does a shared subscription, because its coordinator holds its messages.
 */
function weightOf(filter: string): number {
  const size = Math.ceil(filter.split("/").length / 6) + (Buffer.byteLength(filter) >> 7);
  return size * (filter.includes("+") ? 10 : 1) + (sharedFilterOf(filter) === null ? 0 : 20);
}

/** Derives the packet id from the message id, so that a resent message has the same packet id on every box [MQTT-4.4.0-1]. */
function packetIdOf(id: number): number {
  return 1 + (id % PACKET_IDS);
}
