import type { Context } from "../../../platform/async/context.ts";
import type { Scope, Timeout } from "../../../platform/async/scope.ts";
import { TokenBucket } from "../../../platform/limits/token-bucket.ts";
import type { BusCounters } from "../bus-counters.ts";
import type { BusLimits } from "../bus-limits.ts";
import { type ClusterCipher, type DecryptFailure, SIGNED_WILL } from "../encryption/cluster-cipher.ts";
import type { PresenceMessage } from "../presence.ts";
import { parseNodeTopic } from "../topics.ts";
import type { PeerTable } from "./peer-table.ts";

export interface HeardPresenceOptions extends Pick<Context, "scope" | "clock"> {
  readonly nodeId: string;
  /** Returns the known node IDs of the cluster, whose presence takes priority. */
  readonly members: () => readonly string[];
  readonly limits: BusLimits;
  readonly counters: BusCounters;
  readonly peers: PeerTable;
  readonly cipher: ClusterCipher;
  /** Called when a `Claim` may need probing: an unconfirmed presence has arrived, or there is a new route to its node. */
  readonly onClaims: () => void;
  /** Called when a node's presence has arrived, so its datagrams can now be decrypted. */
  readonly onPresence: () => void;
  readonly onDecryptFailed: (fault: DecryptFailure, nodeId: string) => void;
  /** Returns the node that runs the broker. Returns null for a site broker, which no agent runs, and undefined if there is no link. */
  readonly brokerOwner: (broker: string) => string | null | undefined;
  /** Called when a broker delivers this node's own presence. `message` is null if the presence was cleared or is unreadable. */
  readonly onOwnPresence: (message: PresenceMessage | null, isLive: boolean) => void;
}

/** A presence that could not be decrypted. Brokers do not send it again, so it is kept and retried when the cluster keys change. */
interface Undecrypted {
  readonly nodeId: string;
  readonly broker: string;
  /** Null if the broker of the node `nodeId` refused the connection, so that no presence was received. */
  readonly payload: Buffer | null;
}

/** The limit of `Undecrypted` entries. It is per broker, so that forgeries on one broker cannot crowd out others. Members are exempt. */
const UNDECRYPTED_MAX = 32;

/** Queues and decrypts the presence messages from all brokers, and passes the valid ones to the peer table. */
export class HeardPresence {
  readonly #options: HeardPresenceOptions;
  /** Keyed by broker name. */
  readonly #queues = new Map<string, PresenceQueue>();
  /** Keyed by the node ID and the broker's name, separated by a space. */
  readonly #undecrypted = new Map<string, Undecrypted>();

  constructor(options: HeardPresenceOptions) {
    this.#options = options;
  }

  hear(broker: string, topic: string, payload: Buffer, isLive: boolean): void {
    const { scope, limits, counters } = this.#options;
    const nodeId = parseNodeTopic(topic)?.nodeId;
    if (nodeId !== undefined) this.#undecrypted.delete(`${nodeId} ${broker}`);
    // Drop the last will of an unknown node, because it carries no information and anyone can invent node IDs.
    if (nodeId === undefined || (payload[0] === SIGNED_WILL && !this.#isKnown(nodeId))) {
      counters.droppedPresence += 1;
      return;
    }
    const queue =
      this.#queues.get(broker) ??
      new PresenceQueue({
        scope,
        isKnown: (id) => this.#isKnown(id) || this.#isMember(id),
        read: (raw) => this.#read(broker, raw),
      });
    this.#queues.set(broker, queue);
    // Truncate an oversized message to save memory. Keep one byte more than the limit, so that `#read` still rejects it.
    queue.add({ nodeId, payload: payload.subarray(0, limits.presenceBytesMax + 1), isLive });
  }

  /** Retries undecrypted messages after the cluster keys have changed. Returns the brokers that refused this node. */
  readAgain(): readonly string[] {
    const all = [...this.#undecrypted.values()];
    for (const { broker, nodeId, payload } of all)
      if (payload !== null) this.#read(broker, { nodeId, payload, isLive: false });
    return all.flatMap(({ broker, payload }) => (payload === null ? [broker] : []));
  }

  /** Records that a node's broker refused the connection. A key mismatch shows up this way, before any presence is received. */
  refusedBy(broker: string, nodeId: string): void {
    this.#options.onDecryptFailed("wrong-key", nodeId);
    this.#keep({ broker, nodeId, payload: null });
  }

  forgetBroker(broker: string): void {
    this.#queues.get(broker)?.clear();
    this.#queues.delete(broker);
    for (const [key, each] of this.#undecrypted) if (each.broker === broker) this.#undecrypted.delete(key);
    this.#options.peers.forgetBroker(broker, this.#options.clock.nowMs());
  }

  /** The IDs of the nodes that seem to use another cluster key, which anyone can forge. Some may be up in the peer table. */
  get mismatches(): readonly string[] {
    return [...new Set([...this.#undecrypted.values()].map(({ nodeId }) => nodeId))];
  }

  /** The brokers on which a node with another cluster key was found. */
  get brokersWithOtherKey(): ReadonlySet<string> {
    return new Set([...this.#undecrypted.values()].map(({ broker }) => broker));
  }

  #isMember(nodeId: string): boolean {
    return this.#options.members().includes(nodeId);
  }

  #isKnown(nodeId: string): boolean {
    return nodeId === this.#options.nodeId || this.#options.peers.peers.has(nodeId);
  }

  #read(broker: string, { nodeId: subject, payload, isLive }: RawPresence): void {
    const { peers, clock, nodeId, counters, limits, brokerOwner, onOwnPresence } = this.#options;
    const isSelf = subject === nodeId;
    const owner = brokerOwner(broker);
    const isSiteBroker = owner === null;
    if (payload.length === 0) {
      if (isSelf) onOwnPresence(null, isLive);
      // Ignore a cleared presence on a site broker, because anyone can clear a retained message there.
      else if (!isSiteBroker) peers.forgetStatement(broker, subject, clock.nowMs());
      return;
    }
    const message = payload.length > limits.presenceBytesMax ? null : this.#decrypt(broker, subject, payload);
    if (message === "redundant") return;
    if (message === null || message.nodeId !== subject) {
      counters.droppedPresence += 1;
      if (isSelf) onOwnPresence(null, isLive);
    } else if (isSelf) onOwnPresence(message, isLive);
    else {
      // On an embedded broker, a retained presence never outlasts its connection. Other brokers may restore a stale one after a restart.
      const mayBeStale = !isLive && (owner ?? null) === null;
      // On a site broker, even a live presence may be a replay. So if the node is not yet known to be there, it must confirm the presence.
      const isClaim = mayBeStale || (isSiteBroker && !peers.isPresent(subject, broker));
      if (!peers.observe(broker, message, clock.nowMs(), isClaim)) counters.droppedPresence += 1;
      else if (message.up) this.#options.onPresence();
      if (isClaim) this.#options.onClaims();
    }
  }

  #decrypt(broker: string, subject: string, payload: Buffer): PresenceMessage | "redundant" | null {
    const { cipher, peers, onDecryptFailed, nodeId } = this.#options;
    const result = cipher.decryptPresence(subject, payload, (message) => peers.isRedundant(broker, message));
    if (typeof result !== "string" || result === "redundant") return result;
    // Do not report a failure for a last will. Advice about keys would be useless, because the will's node is gone.
    if (payload[0] === SIGNED_WILL) return null;
    onDecryptFailed(result, subject);
    if (result === "wrong-key" && subject !== nodeId) this.#keep({ broker, nodeId: subject, payload });
    return null;
  }

  #keep({ broker, nodeId, payload }: Undecrypted): void {
    const kept = [...this.#undecrypted.values()].filter((each) => each.broker === broker);
    if (kept.length >= UNDECRYPTED_MAX && !this.#isMember(nodeId)) return;
    // Copy the bytes, because a view would keep the whole receive buffer alive.
    const copy = payload && Buffer.from(payload);
    this.#undecrypted.set(`${nodeId} ${broker}`, { broker, nodeId, payload: copy });
  }
}

interface RawPresence {
  readonly nodeId: string;
  readonly payload: Buffer;
  /** True if the message was just published, false if the broker had retained it. */
  readonly isLive: boolean;
}

interface PresenceQueueOptions {
  readonly scope: Scope;
  readonly isKnown: (nodeId: string) => boolean;
  readonly read: (raw: RawPresence) => void;
}

/** Processing one broker's presence messages may take 100 ms at a stretch, and a twentieth of the thread's time overall. */
const THREAD_TIME_MS = { burst: 100, intervalMs: 20 };
/** The maximum number of queued messages about unknown nodes. */
const STRANGERS_MAX = 64;

/**
 * Rate-limits the presence messages from one broker. Each one needs an expensive signature check, and anyone who can publish on the
 * broker can send a flood of them. So each broker gets a fixed share of the thread's time, regardless of the machine's speed or load.
 *
 * The queue keeps only the newest message per node, and serves known nodes first. News of a node's death is therefore delayed by only
 * milliseconds, however many nodes an attacker invents.
 */
export class PresenceQueue {
  readonly #options: PresenceQueueOptions;
  readonly #known = new Map<string, RawPresence>();
  readonly #strangers = new Map<string, RawPresence>();
  readonly #threadTime: TokenBucket;
  /** The timer that resumes processing. It is set while the broker's messages have used up their share of the thread's time. */
  readonly #pause: Timeout;

  constructor(options: PresenceQueueOptions) {
    this.#options = options;
    this.#threadTime = new TokenBucket(options.scope.clock, THREAD_TIME_MS);
    this.#pause = options.scope.timeout();
  }

  /** Processes the message now, or queues it if the broker has used up its share of the thread's time. */
  add(raw: RawPresence): void {
    if (!this.#pause.isSet) {
      this.#process(raw);
      return;
    }
    const waiting = this.#options.isKnown(raw.nodeId) ? this.#known : this.#strangers;
    // Copy the bytes, because a view would keep the whole receive buffer alive.
    waiting.set(raw.nodeId, { ...raw, payload: Buffer.from(raw.payload) });
    const [oldest] = this.#strangers.keys();
    if (oldest !== undefined && this.#strangers.size > STRANGERS_MAX) this.#strangers.delete(oldest);
  }

  clear(): void {
    this.#pause.cancel();
    this.#known.clear();
    this.#strangers.clear();
  }

  #process(raw: RawPresence): void {
    const { scope, read } = this.#options;
    const sinceMs = scope.clock.nowMs();
    read(raw);
    const waitMs = this.#threadTime.take(scope.clock.nowMs() - sinceMs);
    if (waitMs > 0) this.#pause.setIfSooner(waitMs, () => this.#resume());
  }

  #resume(): void {
    while (!this.#pause.isSet) {
      const waiting = this.#known.size > 0 ? this.#known : this.#strangers;
      const [raw] = waiting.values();
      if (raw === undefined) return;
      waiting.delete(raw.nodeId);
      this.#process(raw);
    }
  }
}
