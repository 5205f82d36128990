import { parseNodeTopic } from "../topics.ts";

/** What is delivered: the fields of an aedes packet that we read. */
interface FanoutPacket {
  readonly topic: string;
  readonly payload: string | Buffer;
}

/** As aedes calls its subscribers: `done` after the packet was taken. */
export type Deliver = (packet: FanoutPacket, done: () => void) => void;

interface Subscription {
  /** What stands before the first wildcard: spares most topics the comparison level by level. */
  readonly prefix: string;
  readonly delivers: Set<Deliver>;
}

/**
 * Delivers packets to the subscribers of their topic; takes the place of `mqemitter` in aedes (its interface:
 * `on`, `removeListener`, `emit`, `close`).
 *
 * mqemitter ends an `emit` when the slowest subscriber took the packet, and aedes reads no further from a
 * publisher until then: one peer with a full socket would hold up everybody. Here nobody waits for anybody; what
 * may pile up for a slow client is bounded where it is forwarded (`EmbeddedBroker`).
 */
export class TopicFanout {
  readonly #exact = new Map<string, Subscription>();
  /** `a/b/+` by `a/b`: clients may have thousands of these, and each message is looked up once. */
  readonly #children = new Map<string, Subscription>();
  readonly #wildcard = new Map<string, Subscription>();

  on(filter: string, deliver: Deliver, done?: () => void): this {
    const [table, key] = this.#place(filter);
    const subscription = table.get(key);
    if (subscription !== undefined) subscription.delivers.add(deliver);
    else table.set(key, { prefix: filter.replace(/\/?[+#].*$/, ""), delivers: new Set([deliver]) });
    done?.();
    return this;
  }

  removeListener(filter: string, deliver: Deliver, done?: () => void): this {
    const [table, key] = this.#place(filter);
    const subscription = table.get(key);
    subscription?.delivers.delete(deliver);
    if (subscription?.delivers.size === 0) table.delete(key);
    done?.();
    return this;
  }

  emit(packet: FanoutPacket, done?: (error?: Error | null) => void): this {
    const parent = packet.topic.slice(0, Math.max(0, packet.topic.lastIndexOf("/")));
    for (const deliver of this.#exact.get(packet.topic)?.delivers ?? []) deliver(packet, ignore);
    for (const deliver of this.#children.get(parent)?.delivers ?? []) deliver(packet, ignore);
    for (const [filter, { prefix, delivers }] of this.#wildcard) {
      if (!packet.topic.startsWith(prefix) || !matchesFilter(filter, packet.topic)) continue;
      for (const deliver of delivers) deliver(packet, ignore);
    }
    done?.();
    return this;
  }

  /** How many have subscribed to exactly this topic. */
  countOf(topic: string): number {
    return this.#exact.get(topic)?.delivers.size ?? 0;
  }

  close(done?: () => void): this {
    this.#exact.clear();
    this.#children.clear();
    this.#wildcard.clear();
    done?.();
    return this;
  }

  /** The table that a filter belongs to, and its key there. */
  #place(filter: string): readonly [Map<string, Subscription>, string] {
    const parent = /^([^+#]+)\/\+$/.exec(filter)?.[1];
    if (parent !== undefined) return [this.#children, parent];
    return [filter.includes("+") || filter.endsWith("#") ? this.#wildcard : this.#exact, filter];
  }
}

function ignore(): void {
  // Nobody waits for a delivery, see above.
}

/** MQTT 3.1.1, 4.7: `+` stands for one level, a last `#` for any number, none of them included. */
export function matchesFilter(filter: string, topic: string): boolean {
  const wanted = filter.split("/");
  const levels = topic.split("/");
  for (const [at, level] of wanted.entries()) {
    if (level === "#") return true;
    if (at >= levels.length) return false;
    if (level !== "+" && level !== levels[at]) return false;
  }
  return wanted.length === levels.length;
}

/** Which clients of the embedded broker read which inbox. */
export class InboxClients<Client> {
  /** By topic, the newest last: the others are left over, or of a node's copy. */
  readonly #clients = new Map<string, readonly Client[]>();

  /** Who reads this inbox; undefined if nobody does. */
  clientOf(inbox: string): Client | undefined {
    return this.#clients.get(inbox)?.at(-1);
  }

  /** `client` has subscribed to these topics, inboxes or not. */
  add(client: Client, topics: readonly string[]): void {
    for (const topic of topics) {
      if (parseNodeTopic(topic)?.kind !== "inbox") continue;
      this.delete(client, [topic]);
      this.#clients.set(topic, [...(this.#clients.get(topic) ?? []), client]);
    }
  }

  /** `client` reads these inboxes no more; none at all if they are left out. */
  delete(client: Client, topics: Iterable<string> = [...this.#clients.keys()]): void {
    for (const topic of topics) {
      const others = this.#clients.get(topic)?.filter((other) => other !== client) ?? [];
      if (others.length > 0) this.#clients.set(topic, others);
      else this.#clients.delete(topic);
    }
  }
}
