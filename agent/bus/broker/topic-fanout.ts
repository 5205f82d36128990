/** The fields of an aedes packet that the fan-out reads. */
interface FanoutPacket {
  readonly topic: string;
  readonly payload: string | Buffer;
}

/** An aedes subscriber. It calls `done` once it has accepted the packet. */
export type Deliver = (packet: FanoutPacket, done: () => void) => void;

interface Subscription {
  /** The part of the filter before the first wildcard. It rules out most topics without a level-by-level comparison. */
  readonly prefix: string;
  readonly delivers: Set<Deliver>;
}

/**
 * Delivers packets to the subscribers of their topic. It replaces `mqemitter` in aedes (`on`, `removeListener`, `emit`, `close`).
 *
 * mqemitter completes an `emit` only when the slowest subscriber has accepted the packet, and aedes stops reading from the publisher until
 * then. One peer with a full socket would therefore block everyone. This class never waits, and `EmbeddedBroker` limits the backlog of slow
 * clients.
 */
export class TopicFanout {
  readonly #exact = new Map<string, Subscription>();
  /** Filters like `a/b/+`, keyed by `a/b`. Clients may have thousands of them, and each message needs only one lookup. */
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

  /** Returns the number of subscribers to exactly this topic. */
  subscriberCount(topic: string): number {
    return this.#exact.get(topic)?.delivers.size ?? 0;
  }

  close(done?: () => void): this {
    this.#exact.clear();
    this.#children.clear();
    this.#wildcard.clear();
    done?.();
    return this;
  }

  /** Returns the table that holds this filter, and its key in that table. */
  #place(filter: string): readonly [Map<string, Subscription>, string] {
    const parent = /^([^+#]+)\/\+$/.exec(filter)?.[1];
    if (parent !== undefined) return [this.#children, parent];
    return [filter.includes("+") || filter.endsWith("#") ? this.#wildcard : this.#exact, filter];
  }
}

function ignore(): void {
  // Deliveries are never awaited; see `TopicFanout`.
}

/** MQTT 3.1.1, 4.7: `+` matches one level, and a trailing `#` matches zero or more. */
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
