import type { Scope, Timeout } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import type { TlsClient } from "../../tls/tls-client.ts";
import type { BusLimits } from "../bus-limits.ts";
import { type ClusterCipher, type DecryptFailure, SIGNED_WILL } from "../encryption/cluster-cipher.ts";
import type { PresenceMessage } from "../presence.ts";
import { parseNodeTopic } from "../topics.ts";
import type { PeerTable } from "./peer-table.ts";

export interface HeardPresenceOptions {
  readonly nodeId: string;
  /** See `BusOptions`. */
  readonly members: () => readonly string[];
  readonly tls: TlsClient;
  readonly limits: BusLimits;
  readonly scope: Scope;
  readonly clock: Clock;
  readonly peers: PeerTable;
  readonly cipher: ClusterCipher;
  /** Called when there may be new claims to probe, or a new route for probing them. */
  readonly onClaims: () => void;
  /** Called when a presence message is invalid or does not fit in the peer table. */
  readonly presenceDropped: () => void;
  /** Called when a node's presence has arrived, so its datagrams can now be decrypted. */
  readonly met: () => void;
  /** Called when a node's presence cannot be decrypted. */
  readonly onDecryptFailed: (fault: DecryptFailure, nodeId: string) => void;
}

interface BrokerDirectory {
  /** Returns the node that runs the broker, null for a site broker, or undefined if there is no link to it. */
  ownerOf(broker: string): string | null | undefined;
  /** Called when a broker delivers a presence for this node itself. `message` is null if it was cleared or unreadable. */
  saidOfSelf(message: PresenceMessage | null, isLive: boolean): void;
}

/** Queues and decrypts the presence messages from all brokers, and passes the valid ones to the peer table. */
export class HeardPresence {
  readonly #options: HeardPresenceOptions;
  readonly #mesh: BrokerDirectory;
  /** One queue per broker. */
  readonly #queues = new Map<string, PresenceQueue>();
  readonly #unheard = new UnheardNodes();

  constructor(options: HeardPresenceOptions, hubs: BrokerDirectory) {
    this.#options = options;
    this.#mesh = hubs;
  }

  hear(broker: string, topic: string, payload: Buffer, isLive: boolean): void {
    const { scope, limits, presenceDropped } = this.#options;
    const nodeId = parseNodeTopic(topic)?.nodeId;
    if (nodeId !== undefined) this.#unheard.forget(broker, nodeId);
    // The last will of an unknown node carries no information, and anyone can invent nodes.
    if (nodeId === undefined || (payload[0] === SIGNED_WILL && !this.#isKnown(nodeId))) {
      presenceDropped();
      return;
    }
    const queue =
      this.#queues.get(broker) ??
      new PresenceQueue({
        scope,
        isKnown: (id) => this.#isKnown(id) || this.#isMember(id),
        read: (word) => this.#read(broker, word),
      });
    this.#queues.set(broker, queue);
    // One byte over the limit is enough for the message to be rejected later.
    queue.add({ nodeId, payload: payload.subarray(0, limits.presenceBytesMax + 1), isLive });
  }

  /** Retries undecryptable messages after the cluster keys have changed. Returns the brokers that refused this node. */
  readAgain(): readonly string[] {
    const { words } = this.#unheard;
    for (const { broker, nodeId, payload } of words)
      if (payload !== null) this.#read(broker, { nodeId, payload, isLive: false });
    return words.flatMap(({ broker, payload }) => (payload === null ? [broker] : []));
  }

  /** Records that a node's broker refused the connection. With TLS, a key mismatch shows up this way, before any presence is received. */
  refusedBy(broker: string, nodeId: string): void {
    const fault = this.#options.tls.certificate !== null ? "wrong-key" : "receiver-keyless";
    this.#options.onDecryptFailed(fault, nodeId);
    this.#unheard.note({ broker, nodeId, fault, payload: null }, this.#isMember(nodeId));
  }

  forgetBroker(broker: string): void {
    this.#queues.get(broker)?.clear();
    this.#queues.delete(broker);
    this.#unheard.forgetBroker(broker);
    this.#options.peers.forgetBroker(broker, this.#options.clock.nowMs());
  }

  /** The nodes that seem to be online, but use a different cluster key or none. */
  get unheard(): readonly KeyMismatch[] {
    return this.#unheard.all.filter(({ nodeId }) => this.#options.peers.peers.get(nodeId)?.up !== true);
  }

  /** The nodes with a presence that no key of this node decrypts, even if they are also up in the peer table. */
  get unopened(): readonly string[] {
    return this.#unheard.all.flatMap(({ nodeId, fault }) => (fault === "wrong-key" ? [nodeId] : []));
  }

  /** The brokers that hold such a presence. */
  get unopenedBrokers(): ReadonlySet<string> {
    return new Set(
      this.#unheard.words.flatMap(({ broker, fault }) => (fault === "wrong-key" ? [broker] : [])),
    );
  }

  #isMember(nodeId: string): boolean {
    return this.#options.members().includes(nodeId);
  }

  #isKnown(nodeId: string): boolean {
    return nodeId === this.#options.nodeId || this.#options.peers.peers.has(nodeId);
  }

  #read(broker: string, { nodeId: subject, payload, isLive }: RawPresence): void {
    const { peers, clock, nodeId, presenceDropped, limits, onClaims } = this.#options;
    const isSelf = subject === nodeId;
    const owner = this.#mesh.ownerOf(broker);
    const isOfSite = owner === null;
    if (payload.length === 0) {
      if (isSelf) this.#mesh.saidOfSelf(null, isLive);
      // Anyone can clear a retained message on a site broker, so that says nothing about the node.
      else if (!isOfSite) peers.forgetStatement(broker, subject, clock.nowMs());
      return;
    }
    const message = payload.length > limits.presenceBytesMax ? null : this.#open(broker, subject, payload);
    if (message === null || message.nodeId !== subject) {
      presenceDropped();
      if (isSelf) this.#mesh.saidOfSelf(null, isLive);
    } else if (isSelf) this.#mesh.saidOfSelf(message, isLive);
    else {
      // A retained presence is only reliable on an agent's broker, where it does not outlive its connection.
      const isRemembered = !isLive && (owner ?? null) === null;
      // On a site broker, a new presence may be a replay from a node that is gone, so the node must confirm it.
      const isClaim = isRemembered || (isOfSite && !peers.isPresent(subject, broker));
      if (!peers.observe(broker, message, clock.nowMs(), isClaim)) presenceDropped();
      else if (message.up) this.#options.met();
      if (isClaim) onClaims();
    }
  }

  #open(broker: string, subject: string, payload: Buffer): PresenceMessage | null {
    const { cipher, onDecryptFailed, nodeId } = this.#options;
    const opened = cipher.decryptPresence(subject, payload);
    if (typeof opened !== "string") return opened;
    // A node that has gone needs no advice about keys.
    if (payload[0] === SIGNED_WILL) return null;
    onDecryptFailed(opened, subject);
    const isOther = opened !== "malformed" && opened !== "misdirected" && subject !== nodeId;
    if (isOther)
      this.#unheard.note({ broker, nodeId: subject, fault: opened, payload }, this.#isMember(subject));
    return null;
  }
}

/** A raw presence message from a broker. */
interface RawPresence {
  readonly nodeId: string;
  readonly payload: Buffer;
  /** True if the message was just published, false if the broker had retained it. */
  readonly isLive: boolean;
}

/** Each broker may use 1/`SHARE` of the time for its presence messages. A quiet broker can save up its share of `BURST_MS`. */
const SHARE = 20;
const BURST_MS = 2_000;
/** The maximum number of queued messages about unknown nodes. */
const STRANGERS_MAX = 64;

/**
 * Rate-limits the presence messages from one broker. Checking a signature costs as much as many datagrams, and anyone who can publish on
 * the broker can flood it. So each broker gets a fixed share of the time, regardless of the machine's speed or load.
 *
 * The queue keeps only the newest message per node, and serves known nodes first. News of a node's death is therefore delayed by only
 * milliseconds, however many nodes an attacker invents.
 */
export class PresenceQueue {
  readonly #clock: Clock;
  readonly #isKnown: (nodeId: string) => boolean;
  readonly #read: (word: RawPresence) => void;
  readonly #known = new Map<string, RawPresence>();
  readonly #strangers = new Map<string, RawPresence>();
  #usedUntilMs = Number.NEGATIVE_INFINITY;
  /** Set while the broker has used up its time. */
  readonly #pause: Timeout;

  constructor(options: {
    readonly scope: Scope;
    readonly isKnown: (nodeId: string) => boolean;
    readonly read: (word: RawPresence) => void;
  }) {
    this.#clock = options.scope.clock;
    this.#pause = options.scope.timeout();
    this.#isKnown = options.isKnown;
    this.#read = options.read;
  }

  /** Processes the message now if the broker is within its share, and queues it otherwise. */
  add(word: RawPresence): void {
    if (!this.#pause.isSet) {
      this.#take(word);
      return;
    }
    const waiting = this.#isKnown(word.nodeId) ? this.#known : this.#strangers;
    // Copy the bytes, because a view would keep the whole receive buffer alive.
    waiting.set(word.nodeId, { ...word, payload: Buffer.from(word.payload) });
    const [oldest] = this.#strangers.keys();
    if (this.#strangers.size > STRANGERS_MAX && oldest !== undefined) this.#strangers.delete(oldest);
  }

  /** Drops all queued messages. */
  clear(): void {
    this.#pause.cancel();
    this.#known.clear();
    this.#strangers.clear();
  }

  #take(word: RawPresence): void {
    const sinceMs = this.#clock.nowMs();
    this.#read(word);
    const nowMs = this.#clock.nowMs();
    this.#usedUntilMs = Math.max(this.#usedUntilMs, sinceMs - BURST_MS) + SHARE * (nowMs - sinceMs);
    if (this.#usedUntilMs > nowMs) this.#pause.setIfSooner(this.#usedUntilMs - nowMs, () => this.#goOn());
  }

  #goOn(): void {
    while (!this.#pause.isSet) {
      const waiting = this.#known.size > 0 ? this.#known : this.#strangers;
      const [word] = waiting.values();
      if (word === undefined) return;
      waiting.delete(word.nodeId);
      this.#take(word);
    }
  }
}

/** A node that uses this cluster's name with a different cluster key. Either side may also have no key. */
export interface KeyMismatch {
  readonly nodeId: string;
  readonly fault: Exclude<DecryptFailure, "misdirected" | "malformed">;
}

/** The limit is per broker, so that forged nodes on one broker cannot hide the nodes on another. */
const UNHEARD_MAX = 32;

/** A raw presence message that could not be decrypted. */
interface UnheardPresence extends KeyMismatch {
  readonly broker: string;
  /** Null if the node runs the broker itself, and refused the connection. */
  readonly payload: Buffer | null;
}

/** Tracks the nodes whose presence this node cannot decrypt. This is only a hint for operators, because anyone can forge such messages. */
export class UnheardNodes {
  readonly #words = new Map<string, UnheardPresence>();

  get all(): readonly KeyMismatch[] {
    const faults = new Map([...this.#words.values()].map(({ nodeId, fault }) => [nodeId, fault] as const));
    return [...faults].map(([nodeId, fault]) => ({ nodeId, fault }));
  }

  /** The messages are kept so that a new key can decrypt them, because brokers do not send them again. */
  get words(): readonly UnheardPresence[] {
    return [...this.#words.values()];
  }

  /** Records a message. Members of the cluster (`isMember`) are exempt from the limit. */
  note(word: UnheardPresence, isMember: boolean): void {
    const { nodeId, broker, payload } = word;
    const ofBroker = [...this.#words.values()].filter((known) => known.broker === broker);
    if (!isMember && ofBroker.length >= UNHEARD_MAX) return;
    // Copy the bytes, because a view would keep the whole receive buffer alive.
    this.#words.set(`${nodeId} ${broker}`, { ...word, payload: payload && Buffer.from(payload) });
  }

  /** Call this when the broker delivers a newer message about the node. */
  forget(broker: string, nodeId: string): void {
    this.#words.delete(`${nodeId} ${broker}`);
  }

  forgetBroker(broker: string): void {
    for (const [key, word] of this.#words) if (word.broker === broker) this.#words.delete(key);
  }
}
