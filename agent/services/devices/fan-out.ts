import type { Bus } from "../../core/bus/bus.ts";
import type { StreamService } from "../../core/replica/stream-service.ts";
import type { NewMessage } from "../../core/store/data/stream.ts";
import type { Context } from "../../platform/async/context.ts";
import type { Task } from "../../platform/async/scope.ts";
import { bytes, list, text, uint, union } from "../../platform/codec.ts";
import { isTrivetError } from "../../platform/trivet-error.ts";
import { sizeOf } from "./batcher.ts";
import { FilterTree } from "./filter-tree.ts";
import { type Message, withDetails } from "./protocol.ts";

/** The datagram kind for traffic between device brokers. It is also this service's name in a node's presence. */
export const DEVICES = "devices";
const DATAGRAM_BYTES = 32 * 1024;
const [WAIT_MS, RETRY_MS, IDLE_MS] = [60_000, 1_000, 3_600_000];

type News =
  | ({ readonly kind: "message" } & Omit<NewMessage, "isRetained">)
  /** A connection has taken a session, so older connections must close. */
  | { readonly kind: "taken"; readonly name: string; readonly owner: number };

const NEWS = list(
  union<News>({
    message: { topic: text, payload: bytes, details: bytes },
    taken: { name: text, owner: uint },
  }),
);

export interface Receiver {
  /** Called with each new message that matches one of the receiver's filters. */
  offer(message: Message): void;
  /** Called before `FanOut.head` skips messages that were trimmed from the stream. */
  fallBehind(): void;
  /**
   * Saves the receiver's position. Called whenever the new messages add up to an eighth of the stream's size limit. Otherwise a receiver
   * whose filters match none of them would appear to be behind.
   */
  save(): void;
}

/**
 * Limits on the total weight of the filters (see `weightOf`), for each receiver and for the whole box. One unit of weight stands for about
 * 330 bytes of memory. A filter with `+` weighs more, because every message may have to be compared with it.
 */
const WEIGHT_MAX = { each: 10_000, all: 100_000 };

function weightOf(filter: string): number {
  return filter.split("/").length * (filter.includes("+") ? 10 : 1) + (Buffer.byteLength(filter) >> 4);
}

export interface FanOutOptions extends Pick<Context, "scope" | "clock" | "logger"> {
  readonly stream: Pick<StreamService, "state" | "read">;
  readonly bus: Pick<Bus, "peers" | "send" | "onDatagram">;
  readonly clusterId: () => string | null;
  readonly onTaken: (name: string, owner: number) => void;
}

/** Passes new messages to this box's subscribers. It reads the stream once for all of them, and exchanges QoS 0 messages with other boxes. */
export class FanOut {
  /** The id of the last stream message that was offered. Null while there are no receivers, because the stream is then not read. */
  head: number | null = null;
  readonly #options: FanOutOptions;
  readonly #tree = new FilterTree<Receiver>();
  /** Each receiver, with the weight of its filters. */
  readonly #receivers = new Map<Receiver, number>();
  readonly #following: Task;
  #weight = 0;
  #outgoing: News[] = [];
  #outgoingBytes = 0;

  constructor(options: FanOutOptions) {
    const { scope, bus, logger } = options;
    this.#options = options;
    this.#following = scope.every(IDLE_MS, () =>
      this.#follow().catch((reason: unknown) => {
        logger.log(isTrivetError(reason) ? "debug" : "error", "Cannot read the stream for MQTT clients.", {
          reason,
        });
        return RETRY_MS;
      }),
    );
    scope.defer(
      bus.onDatagram(DEVICES, (from, body) => {
        if (this.#isListener(from)) for (const news of NEWS.tryDecode(body) ?? []) this.#take(news);
      }),
    );
  }

  /** Returns false, and adds nothing, if the filter would exceed a limit. */
  add(filter: string, receiver: Receiver): boolean {
    const weight = weightOf(filter);
    const own = (this.#receivers.get(receiver) ?? 0) + weight;
    if (own > WEIGHT_MAX.each || this.#weight + weight > WEIGHT_MAX.all) return false;
    this.#tree.add(filter, receiver);
    this.#receivers.set(receiver, own);
    this.#weight += weight;
    this.#following.wake();
    return true;
  }

  /** Removes a filter. It must have been added for this receiver. */
  delete(filter: string, receiver: Receiver): void {
    const weight = weightOf(filter);
    const own = (this.#receivers.get(receiver) ?? 0) - weight;
    this.#tree.delete(filter, receiver);
    this.#weight -= weight;
    if (own > 0) this.#receivers.set(receiver, own);
    else this.#receivers.delete(receiver);
  }

  /** Delivers `news` on this box immediately, and sends it to the other boxes on a best-effort basis, without retries. */
  broadcast(news: News): void {
    this.#take(news);
    if (this.#outgoing.push(news) === 1) this.#options.clock.defer(() => this.#send());
    this.#outgoingBytes += news.kind === "message" ? sizeOf(news) : news.name.length;
    if (this.#outgoingBytes >= DATAGRAM_BYTES) this.#send();
  }

  #send(): void {
    const { bus } = this.#options;
    const others = [...bus.peers().keys()].filter((nodeId) => this.#isListener(nodeId));
    const body = this.#outgoing.length > 0 && others.length > 0 && Buffer.from(NEWS.encode(this.#outgoing));
    this.#outgoing = [];
    this.#outgoingBytes = 0;
    if (body) for (const nodeId of others) bus.send(nodeId, DEVICES, body);
  }

  #isListener(nodeId: string): boolean {
    const { up, presence } = this.#options.bus.peers().get(nodeId) ?? {};
    return (
      up === true &&
      presence?.clusterId === this.#options.clusterId() &&
      presence.extra?.[DEVICES] !== undefined
    );
  }

  #take(news: News): void {
    if (news.kind === "taken") this.#options.onTaken(news.name, news.owner);
    else this.#offer({ ...news, id: 0, atMs: this.#options.clock.wallMs() });
  }

  #offer(stored: Parameters<typeof withDetails>[0]): void {
    const receivers = this.#tree.match(stored.topic);
    if (receivers.size === 0) return;
    const message = withDetails(stored);
    for (const receiver of receivers) receiver.offer(message);
  }

  async #follow(): Promise<number> {
    const { stream, scope } = this.#options;
    const { revision, limitBytes } = await stream.state({ level: "applied", timeoutMs: WAIT_MS });
    this.head ??= revision;
    for (let bytes = 0; this.#receivers.size > 0 && !scope.isClosed; ) {
      const { messages, lost, last } = await stream.read({
        after: this.head,
        waitMs: WAIT_MS,
        signal: scope.signal,
      });
      if (lost > 0) for (const receiver of this.#receivers.keys()) receiver.fallBehind();
      for (const message of messages) {
        this.#offer(message);
        this.head = message.id;
      }
      this.head = last;
      bytes += messages.reduce((sum, message) => sum + sizeOf(message), 0);
      if (bytes < limitBytes / 8) continue;
      bytes = 0;
      for (const receiver of this.#receivers.keys()) receiver.save();
    }
    this.head = null;
    return IDLE_MS;
  }
}
