import type { Bus } from "../../core/bus/bus.ts";
import { type Account, sizeOf } from "../../core/store/data/stream.ts";
import { ACCOUNT } from "../../core/store/data/stream-request.ts";
import type { Context } from "../../platform/async/context.ts";
import { bool, bytes, list, nullable, text, uint, union } from "../../platform/encoding/codec.ts";
import { type BrokerPresence, DEVICES, findBrokers } from "./brokers.ts";
import type { Details, Message } from "./protocol.ts";

const DATAGRAM_BYTES = 32 * 1024;
/** The assumed size of news that has no message. */
const NEWS_BYTES = 200;

type Content = Pick<Message, "topic" | "payload" | "details">;

/** What the brokers tell each other. Any of it may be lost. See `SharedSubscriptions` for the kinds that have a `member`. */
export type News =
  /** A QoS 0 message. */
  | ({ readonly kind: "message" } & Content)
  /** A client has connected again, so the session's owners before `owner` must close. */
  | { readonly kind: "taken"; readonly name: string; readonly owner: number }
  | {
      readonly kind: "join";
      readonly member: string;
      readonly filter: string;
      /** The name of the member's own session. */
      readonly session: string;
      /** See `Grant`. */
      readonly namespace: string | null;
      readonly topics: readonly string[] | null;
      readonly account: Account;
      /** A new group gets the messages after this id. */
      readonly since: number;
      readonly expiryMs: number;
      readonly window: number;
      /** The ids of the messages that the member has not acknowledged yet. */
      readonly holding: readonly number[];
    }
  | { readonly kind: "joined"; readonly member: string }
  | ({ readonly kind: "work"; readonly member: string } & Omit<Message, keyof Details>)
  | { readonly kind: "done"; readonly member: string; readonly id: number }
  | { readonly kind: "leave"; readonly member: string; readonly hasUnsubscribed: boolean };

const CONTENT = { topic: text, payload: bytes, details: bytes };
const NEWS = list(
  union<News>({
    message: CONTENT,
    taken: { name: text, owner: uint },
    join: {
      member: text,
      filter: text,
      session: text,
      account: ACCOUNT,
      namespace: nullable(text),
      topics: nullable(list(text)),
      since: uint,
      expiryMs: uint,
      window: uint,
      holding: list(uint),
    },
    joined: { member: text },
    work: { member: text, id: uint, atMs: uint, ...CONTENT },
    done: { member: text, id: uint },
    leave: { member: text, hasUnsubscribed: bool },
  }),
);

export interface BoxesOptions extends Pick<Context, "scope" | "clock"> {
  readonly bus: Pick<Bus, "peers" | "send" | "onDatagram" | "onPeer">;
  readonly nodeId: string;
  readonly clusterId: () => string | null;
  readonly own: Pick<BrokerPresence, "id" | "startedMs">;
  readonly onNews: (from: string, news: News) => void;
  /** Called when a broker has come or gone. `hasCome` is also true if this box was cut off, and has found a box again. */
  readonly onChanged: (hasCome: boolean) => void;
}

/** This broker's view of the brokers on the cluster's other boxes, and the datagrams to and from them. */
export class Boxes {
  /** By node id. */
  others: ReadonlyMap<string, BrokerPresence> = new Map();
  /** The node id of the broker that has run longest. So this changes only when that broker goes away. */
  oldest: string;
  readonly #options: BoxesOptions;
  /** The news that will be sent in the next turn of the event loop, by node id. The key null stands for all others. */
  readonly #outgoing = new Map<string | null, News[]>();
  #outgoingBytes = 0;

  constructor(options: BoxesOptions) {
    const { scope, bus, nodeId, onNews, onChanged } = options;
    this.#options = options;
    this.oldest = nodeId;
    this.#refresh();
    scope.defer(
      bus.onDatagram(DEVICES, (from, body) => {
        if (this.others.has(from)) for (const news of NEWS.tryDecode(body) ?? []) onNews(from, news);
      }),
    );
    scope.defer(
      bus.onPeer(({ kind }) => {
        const before = this.ids.join();
        this.#refresh();
        if (kind === "up" || before !== this.ids.join()) onChanged(kind === "up");
      }),
    );
  }

  /** The ids of all running brokers, this one's first. */
  get ids(): readonly string[] {
    return [this.#options.own, ...this.others.values()].map(({ id }) => id);
  }

  /** Delivers `news` on this box at once, and sends it to the other boxes. */
  broadcast(news: News): void {
    this.#options.onNews(this.#options.nodeId, news);
    if (this.others.size > 0) this.#queue(null, news);
  }

  /** Sends `news` to one box, which may be this one. It is never delivered before this method returns. */
  send(to: string, news: News): void {
    this.#queue(to, news);
  }

  #queue(to: string | null, news: News): void {
    if (this.#outgoing.size === 0) this.#options.clock.defer(() => this.#flush());
    this.#outgoing.getOrInsert(to, []).push(news);
    if (to === this.#options.nodeId) return;
    this.#outgoingBytes += "payload" in news ? sizeOf(news) : NEWS_BYTES;
    if (this.#outgoingBytes >= DATAGRAM_BYTES) this.#sendOthers();
  }

  #flush(): void {
    const { nodeId, onNews, scope } = this.#options;
    const own = this.#outgoing.get(nodeId) ?? [];
    this.#outgoing.delete(nodeId);
    this.#sendOthers();
    if (!scope.isClosed) for (const news of own) onNews(nodeId, news);
  }

  #sendOthers(): void {
    const { bus, nodeId } = this.#options;
    for (const [to, queued] of this.#outgoing) {
      if (to === nodeId) continue;
      this.#outgoing.delete(to);
      const body = Buffer.from(NEWS.encode(queued));
      for (const other of to === null ? this.others.keys() : [to]) bus.send(other, DEVICES, body);
    }
    this.#outgoingBytes = 0;
  }

  #refresh(): void {
    const { bus, clusterId, nodeId, own } = this.#options;
    this.others = findBrokers(bus, clusterId());
    const all = [[nodeId, own] as const, ...this.others];
    all.sort(
      ([one, { startedMs }], [other, theirs]) => startedMs - theirs.startedMs || (one < other ? -1 : 1),
    );
    this.oldest = all[0]?.[0] ?? nodeId;
  }
}
