/** The fields of an aedes packet that the fan-out reads. */
interface FanoutPacket {
  readonly topic: string;
  readonly payload: string | Buffer;
}

/** An aedes subscriber. It calls `done` once it has accepted the packet. */
export type Deliver = (packet: FanoutPacket, done: () => void) => void;

/**
 * Delivers packets to the subscribers of their topic. It replaces `mqemitter` in aedes (`on`, `removeListener`, `emit`, `close`).
 *
 * mqemitter completes an `emit` only when the slowest subscriber has accepted the packet, and aedes stops reading from the publisher until
 * then. One peer with a full socket would therefore block everyone. This class never waits, and `EmbeddedBroker` limits the backlog of slow
 * clients.
 *
 * This class supports only the filters in use: an exact topic, `a/b/+` (see `BrokerAccess.maySubscribe`), and aedes's own `$SYS/+/a/b`.
 */
export class TopicFanout {
  readonly #subscribers = new Map<string, Set<Deliver>>();

  on(filter: string, deliver: Deliver, done?: () => void): void {
    this.#subscribers.getOrInsertComputed(filter, () => new Set()).add(deliver);
    done?.();
  }

  removeListener(filter: string, deliver: Deliver, done?: () => void): void {
    this.#subscribers.get(filter)?.delete(deliver);
    if (this.subscriberCount(filter) === 0) this.#subscribers.delete(filter);
    done?.();
  }

  emit(packet: FanoutPacket, done?: () => void): void {
    for (const filter of [packet.topic, wildcardFilter(packet.topic)])
      for (const deliver of this.#subscribers.get(filter) ?? []) deliver(packet, ignore);
    done?.();
  }

  /** Returns the number of subscribers to exactly this filter. */
  subscriberCount(filter: string): number {
    return this.#subscribers.get(filter)?.size ?? 0;
  }

  close(done?: () => void): void {
    this.#subscribers.clear();
    done?.();
  }
}

/** Returns the wildcard filter that matches `topic`: `a/b/+` for `a/b/c`, and `$SYS/+/b` for `$SYS/a/b` (MQTT 3.1.1, 4.7). */
function wildcardFilter(topic: string): string {
  if (topic.startsWith("$SYS/")) return topic.replace(/\/[^/]*/, "/+");
  return `${topic.slice(0, topic.lastIndexOf("/") + 1)}+`;
}

function ignore(): void {
  // Deliveries are never awaited; see `TopicFanout`.
}
