import type { Scope, Timeout } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import type { TlsClient } from "../../tls/tls-client.ts";
import type { BusLimits } from "../bus-limits.ts";
import type { PresenceMessage } from "../presence.ts";
import type { ClusterSeal } from "../seal/cluster-seal.ts";
import { type SealFault, SIGNED_WILL } from "../seal/seal.ts";
import { parseNodeTopic } from "../topics.ts";
import type { PeerTable } from "./peer-table.ts";
import { type UnheardNode, UnheardNodes } from "./unheard-nodes.ts";

export interface HeardPresenceOptions {
  readonly nodeId: string;
  /** See `BusOptions`. */
  readonly members: () => readonly string[];
  readonly tls: TlsClient;
  readonly limits: BusLimits;
  readonly scope: Scope;
  readonly clock: Clock;
  readonly peers: PeerTable;
  readonly seal: ClusterSeal;
  /** A hub may have told of nodes that it only remembers, or can be asked over now. */
  readonly onClaims: () => void;
  /** A presence message that is none, or that the peer table has no room for. */
  readonly presenceDropped: () => void;
  /** A node was heard: what it has sent can be opened. */
  readonly met: () => void;
  /** What is said of a node cannot be opened. */
  readonly notOpened: (fault: SealFault, nodeId: string) => void;
}

/** What is known of the hubs themselves. */
interface HubDirectory {
  /** The node whose broker the hub is; null if it belongs to no agent, undefined if there is no link to it. */
  ownerOf(hub: string): string | null | undefined;
  /** A hub says this of the node itself; null: nothing that anybody could read. */
  saidOfSelf(message: PresenceMessage | null, isLive: boolean): void;
}

/** What hubs say of nodes: read in turn, opened, and told to the peer table as far as it is worth anything. */
export class HeardPresence {
  readonly #options: HeardPresenceOptions;
  readonly #hubs: HubDirectory;
  /** By hub. */
  readonly #queues = new Map<string, PresenceQueue>();
  readonly #unheard = new UnheardNodes();

  constructor(options: HeardPresenceOptions, hubs: HubDirectory) {
    this.#options = options;
    this.#hubs = hubs;
  }

  hear(hub: string, topic: string, payload: Buffer, isLive: boolean): void {
    const { scope, limits, presenceDropped } = this.#options;
    const nodeId = parseNodeTopic(topic)?.nodeId;
    if (nodeId !== undefined) this.#unheard.forget(hub, nodeId);
    // The last word of a node that nobody has heard of says nothing, and anybody can make such nodes up.
    if (nodeId === undefined || (payload[0] === SIGNED_WILL && !this.#isKnown(nodeId))) {
      presenceDropped();
      return;
    }
    const queue =
      this.#queues.get(hub) ??
      new PresenceQueue({
        scope,
        isKnown: (id) => this.#isKnown(id) || this.#isMember(id),
        read: (word) => this.#read(hub, word),
      });
    this.#queues.set(hub, queue);
    // One byte too many is enough to refuse it.
    queue.add({ nodeId, payload: payload.subarray(0, limits.presenceBytesMax + 1), isLive });
  }

  /** The cluster keys are others: looks again at what could not be opened. Returns the hubs whose nodes did not let this one in. */
  readAgain(): readonly string[] {
    const { words } = this.#unheard;
    for (const { hub, nodeId, payload } of words)
      if (payload !== null) this.#read(hub, { nodeId, payload, isLive: false });
    return words.flatMap(({ hub, payload }) => (payload === null ? [hub] : []));
  }

  /** The node of a hub does not let this one in: over TLS, who has another cluster key does not even hear what the other says. */
  refusedBy(hub: string, nodeId: string): void {
    const fault = this.#options.tls.certificate !== null ? "unopened" : "sealed";
    this.#options.notOpened(fault, nodeId);
    this.#unheard.note({ hub, nodeId, fault, payload: null }, this.#isMember(nodeId));
  }

  forgetHub(hub: string): void {
    this.#queues.get(hub)?.clear();
    this.#queues.delete(hub);
    this.#unheard.forgetHub(hub);
    this.#options.peers.forgetHub(hub, this.#options.clock.nowMs());
  }

  /** Nodes that are there, as hubs say, and that cannot be heard for want of the same cluster key. */
  get unheard(): readonly UnheardNode[] {
    return this.#unheard.all.filter(({ nodeId }) => this.#options.peers.peers.get(nodeId)?.up !== true);
  }

  /** Nodes that were said something of with a cluster key that this node has not, whatever was heard of them before. */
  get unopened(): readonly string[] {
    return this.#unheard.all.flatMap(({ nodeId, fault }) => (fault === "unopened" ? [nodeId] : []));
  }

  /** Where such things are said. */
  get unopenedHubs(): ReadonlySet<string> {
    return new Set(this.#unheard.words.flatMap(({ hub, fault }) => (fault === "unopened" ? [hub] : [])));
  }

  #isMember(nodeId: string): boolean {
    return this.#options.members().includes(nodeId);
  }

  #isKnown(nodeId: string): boolean {
    return nodeId === this.#options.nodeId || this.#options.peers.peers.has(nodeId);
  }

  #read(hub: string, { nodeId: subject, payload, isLive }: PresenceWord): void {
    const { peers, clock, nodeId, presenceDropped, limits, onClaims } = this.#options;
    const isSelf = subject === nodeId;
    const owner = this.#hubs.ownerOf(hub);
    const isOfSite = owner === null;
    if (payload.length === 0) {
      if (isSelf) this.#hubs.saidOfSelf(null, isLive);
      // Anybody can clear what a broker of the site holds, which says nothing of the node.
      else if (!isOfSite) peers.forgetStatement(hub, subject, clock.nowMs());
      return;
    }
    const message = payload.length > limits.presenceBytesMax ? null : this.#open(hub, subject, payload);
    if (message === null || message.nodeId !== subject) {
      presenceDropped();
      if (isSelf) this.#hubs.saidOfSelf(null, isLive);
    } else if (isSelf) this.#hubs.saidOfSelf(message, isLive);
    else {
      // An agent's broker keeps what it holds no longer than the connection that said it.
      const isRemembered = !isLive && (owner ?? null) === null;
      // Who is new there may be a recording of somebody who is gone: the node has to speak itself.
      const isClaim = isRemembered || (isOfSite && !peers.isPresent(subject, hub));
      if (!peers.observe(hub, message, clock.nowMs(), isClaim)) presenceDropped();
      else if (message.up) this.#options.met();
      if (isClaim) onClaims();
    }
  }

  #open(hub: string, subject: string, payload: Buffer): PresenceMessage | null {
    const { seal, notOpened, nodeId } = this.#options;
    const opened = seal.openPresence(subject, payload);
    if (typeof opened !== "string") return opened;
    // A node that has gone needs no advice about keys.
    if (payload[0] === SIGNED_WILL) return null;
    notOpened(opened, subject);
    const isOther = opened !== "malformed" && opened !== "misdirected" && subject !== nodeId;
    if (isOther)
      this.#unheard.note({ hub, nodeId: subject, fault: opened, payload }, this.#isMember(subject));
    return null;
  }
}

/** What a hub says of a node, as it came. */
interface PresenceWord {
  readonly nodeId: string;
  readonly payload: Buffer;
  /** Published now; else the hub has kept it. */
  readonly isLive: boolean;
}

/** One part in so many of the time is for reading what a hub says. One that was quiet may use what it left of the last while at once. */
const SHARE = 20;
const BURST_MS = 2_000;
/** Of nodes that nobody has heard of. */
const STRANGERS_MAX = 64;

/**
 * What one hub says of nodes, on its way to be read. That takes the time of many datagrams, since it is signed, and whoever may publish on
 * the hub can say as much there as he likes: so each hub has a share of the time, however fast the machine is, or busy.
 *
 * What comes faster waits: the newest word of each node, which says all that counts, and known nodes first. So what is said of a node that
 * has died waits for some milliseconds, however many others somebody makes up.
 */
export class PresenceQueue {
  readonly #clock: Clock;
  readonly #isKnown: (nodeId: string) => boolean;
  readonly #read: (word: PresenceWord) => void;
  readonly #known = new Map<string, PresenceWord>();
  readonly #strangers = new Map<string, PresenceWord>();
  #usedUntilMs = Number.NEGATIVE_INFINITY;
  /** Set while the broker has used up its time. */
  readonly #pause: Timeout;

  constructor(options: {
    readonly scope: Scope;
    readonly isKnown: (nodeId: string) => boolean;
    readonly read: (word: PresenceWord) => void;
  }) {
    this.#clock = options.scope.clock;
    this.#pause = options.scope.timeout();
    this.#isKnown = options.isKnown;
    this.#read = options.read;
  }

  /** Has it read: now, if nothing waits. */
  add(word: PresenceWord): void {
    if (!this.#pause.isSet) {
      this.#take(word);
      return;
    }
    const waiting = this.#isKnown(word.nodeId) ? this.#known : this.#strangers;
    // What arrived is a view of all that came with it.
    waiting.set(word.nodeId, { ...word, payload: Buffer.from(word.payload) });
    const [oldest] = this.#strangers.keys();
    if (this.#strangers.size > STRANGERS_MAX && oldest !== undefined) this.#strangers.delete(oldest);
  }

  /** Forgets what waits. */
  clear(): void {
    this.#pause.cancel();
    this.#known.clear();
    this.#strangers.clear();
  }

  #take(word: PresenceWord): void {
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
