import { LRUCache } from "lru-cache";
import { isNewerEpoch, OWN_CONNECTION, type PresenceBody, type PresenceMessage } from "../presence.ts";

/**
 * The peer table combines the presence messages from all brokers.
 *
 * Each broker makes one statement about a node: that it is up or down in some epoch. Only the node's newest epoch counts. The node is up as
 * long as one broker says so, and is reachable through that broker. A disconnected broker's statements are discarded.
 *
 * Anyone who can publish on a broker can replay a node's messages. So a last will ends only the connection that it was made for, and
 * messages from an ended connection are ignored.
 *
 * After a power cut, a site broker (one that no agent runs) resends the retained messages from its disk, even for nodes that have not come
 * back. A retained message is therefore only a claim until the node republishes it or sends a datagram; see `PresenceProbes`.
 *
 * The table emits `down` when no broker reaches a peer. That can take long, because one broker may be slow to report the peer's death. So
 * the table first emits `suspect`, a hint that may be wrong, once both direct connections are gone: ours to the peer's broker, and the
 * peer's to ours. One lost connection is not enough: a broker or port may simply be down, and all nodes would then raise the hint at once.
 */
/** The name of this node's own broker. Other brokers are named by their URL. */
export const OWN_BROKER = "own";

export interface Peer {
  readonly nodeId: string;
  readonly epoch: number;
  /** The newest announced presence, which is kept while the node is down. Null if only its last will was seen. */
  readonly presence: PresenceBody | null;
  readonly up: boolean;
  /** True if the peer still counts as up but may be dead: its direct connections with this node have ended, and no presence came since. */
  readonly suspect: boolean;
}

export type PeerEvent =
  | { readonly kind: "up" | "changed" | "down"; readonly nodeId: string; readonly peer: Peer }
  | {
      readonly kind: "suspect";
      readonly nodeId: string;
      readonly peer: Peer;
      /** Which direct connection ended last: `link` is ours to the peer's broker, and `will` is the peer's to our broker. */
      readonly sign: "link" | "will";
    };

/** One broker's view of a node. */
interface Statement {
  /** Identifies the node's connection to the broker (see `PresenceMessage.connection`); null if the node is not connected. */
  readonly connection: number | null;
  /** True if this statement comes from a presence that may be stale or replayed, and the node has not confirmed it yet. */
  readonly isClaim: boolean;
}

/** A retained presence that its node has not confirmed yet. */
export interface Claim {
  readonly nodeId: string;
  readonly broker: string;
}

interface PeerRecord {
  readonly nodeId: string;
  epoch: number;
  revision: number;
  presence: PresenceBody | null;
  /** What each broker says about the node in this epoch, by broker name. */
  readonly statements: Map<string, Statement>;
  /** The node's connections in this epoch that are known to have ended. */
  readonly ended: LRUCache<number, true>;
  up: boolean;
  suspect: boolean;
  downSinceMs: number;
}

const ENDED_MAX = 64;
const GONE: Statement = { connection: null, isClaim: false };

export class PeerTable {
  readonly #peersMax: number;
  readonly #emit: (event: PeerEvent) => void;
  readonly #records = new Map<string, PeerRecord>();
  readonly #views = new Map<string, Peer>();

  constructor(limits: { readonly peersMax: number }, emit: (event: PeerEvent) => void) {
    this.#peersMax = limits.peersMax;
    this.#emit = emit;
  }

  /** A live view of all known nodes. */
  get peers(): ReadonlyMap<string, Peer> {
    return this.#views;
  }

  /** Returns the brokers on which the node is present. */
  brokersOf(nodeId: string): readonly string[] {
    const statements = this.#records.get(nodeId)?.statements ?? new Map<string, Statement>();
    return [...statements].filter(([, statement]) => isPresence(statement)).map(([broker]) => broker);
  }

  /** True if `broker` says that the node is up. */
  isPresent(nodeId: string, broker: string): boolean {
    const statement = this.#records.get(nodeId)?.statements.get(broker);
    return statement !== undefined && isPresence(statement);
  }

  /** True if `broker` is the embedded broker of the node `nodeId`. Only there does the node's presence carry `OWN_CONNECTION`. */
  isHome(nodeId: string, broker: string): boolean {
    return this.#records.get(nodeId)?.statements.get(broker)?.connection === OWN_CONNECTION;
  }

  /** Yields the claims that need to be probed. */
  *claims(): Generator<Claim> {
    for (const { nodeId, statements } of this.#records.values())
      for (const [broker, { isClaim }] of statements) if (isClaim) yield { nodeId, broker };
  }

  /** Call this when a fresh datagram arrives from a node. That proves that the node is running in `epoch`, and so confirms its claims. */
  heardFrom(nodeId: string, epoch: number, nowMs: number): void {
    const record = this.#records.get(nodeId);
    if (record?.epoch !== epoch) return;
    let hadClaims = false;
    for (const [broker, statement] of record.statements) {
      if (!statement.isClaim) continue;
      record.statements.set(broker, { ...statement, isClaim: false });
      hadClaims = true;
    }
    if (hadClaims) this.#settle(record, nowMs, false);
  }

  /**
   * Records a presence message from a broker. `isClaim` marks the message as possibly stale. Returns false if the node is new and there is
   * no room for it, because the table is full and all its nodes are up.
   */
  observe(broker: string, message: PresenceMessage, nowMs: number, isClaim = false): boolean {
    let record = this.#records.get(message.nodeId);
    if (record === undefined) {
      if (this.#records.size >= this.#peersMax && !this.#evict()) return false;
      record = newRecord(message, nowMs);
      this.#records.set(message.nodeId, record);
    }
    // Ignore a late will or a stale retained message from an earlier epoch: it says nothing about the current process.
    if (isNewerEpoch(record.epoch, message.epoch)) return true;
    if (message.epoch !== record.epoch) this.#beginEpoch(record, message.epoch, nowMs);
    if (message.up && record.ended.has(message.connection)) return true;
    const changed = takeBody(record, message);
    const wasDirect = isDirect(record);
    if (message.up) takePresence(record, broker, message.connection, isClaim);
    else endConnection(record, broker, message.connection);
    if (wasDirect && !isDirect(record)) this.#suspect(record, "will");
    this.#settle(record, nowMs, changed);
    return true;
  }

  /** True if `observe` would change nothing: the message's connection is already confirmed on `broker`, and its revision is not new. */
  isRedundant(broker: string, { nodeId, epoch, revision, up, connection }: PresenceMessage): boolean {
    const record = this.#records.get(nodeId);
    if (!up || record?.epoch !== epoch || revision > record.revision || record.suspect) return false;
    const statement = record.statements.get(broker);
    return statement?.connection === connection && !statement.isClaim;
  }

  /** Discards the statements of a broker that has become unreachable. */
  forgetBroker(broker: string, nowMs: number): void {
    for (const record of this.#records.values()) {
      const wasDirect = isDirect(record);
      if (!record.statements.delete(broker)) continue;
      if (wasDirect && !isDirect(record)) this.#suspect(record, "link");
      this.#settle(record, nowMs, false);
    }
  }

  /** Discards a broker's statement about one node, for example because its retained presence was cleared. */
  forgetStatement(broker: string, nodeId: string, nowMs: number): void {
    const record = this.#records.get(nodeId);
    if (record?.statements.delete(broker) === true) this.#settle(record, nowMs, false);
  }

  /** Forgets the nodes that went down before `downBeforeMs`. */
  forgetPeers(downBeforeMs: number): void {
    for (const record of this.#records.values()) {
      if (!record.up && record.downSinceMs < downBeforeMs) this.#remove(record);
    }
  }

  /** Returns the time at which the node went down, or null if it is up or unknown. */
  downSinceMs(nodeId: string): number | null {
    const record = this.#records.get(nodeId);
    return record === undefined || record.up ? null : record.downSinceMs;
  }

  #beginEpoch(record: PeerRecord, epoch: number, nowMs: number): void {
    record.statements.clear();
    record.ended.clear();
    this.#settle(record, nowMs, false);
    record.epoch = epoch;
    record.revision = -1;
  }

  /** Recomputes `up` from the statements, and emits the resulting event. */
  #settle(record: PeerRecord, nowMs: number, changed: boolean): void {
    const wasUp = record.up;
    record.up = record.statements.values().some(isPresence);
    if (wasUp !== record.up) record.suspect = false;
    if (wasUp && !record.up) record.downSinceMs = nowMs;
    const { nodeId } = record;
    const peer = this.#publish(record);
    if (wasUp !== record.up) this.#emit({ kind: record.up ? "up" : "down", nodeId, peer });
    else if (changed && record.up) this.#emit({ kind: "changed", nodeId, peer });
  }

  #suspect(record: PeerRecord, sign: "link" | "will"): void {
    if (!record.up || record.suspect) return;
    record.suspect = true;
    this.#emit({ kind: "suspect", nodeId: record.nodeId, peer: this.#publish(record), sign });
  }

  /** Replaces the node's entry in `peers` with a new immutable copy of its record. */
  #publish({ nodeId, epoch, presence, up, suspect }: PeerRecord): Peer {
    const peer = { nodeId, epoch, presence, up, suspect };
    this.#views.set(nodeId, peer);
    return peer;
  }

  /** Evicts the node that has been down longest. Returns false if none is down. */
  #evict(): boolean {
    let longest: PeerRecord | null = null;
    for (const record of this.#records.values()) {
      if (!record.up && (longest === null || record.downSinceMs < longest.downSinceMs)) longest = record;
    }
    if (longest !== null) this.#remove(longest);
    return longest !== null;
  }

  #remove(record: PeerRecord): void {
    this.#records.delete(record.nodeId);
    this.#views.delete(record.nodeId);
  }
}

function newRecord({ nodeId, epoch }: PresenceMessage, nowMs: number): PeerRecord {
  return {
    nodeId,
    epoch,
    revision: -1,
    presence: null,
    statements: new Map(),
    ended: new LRUCache({ max: ENDED_MAX }),
    up: false,
    suspect: false,
    downSinceMs: nowMs,
  };
}

/** True if there is a direct connection: the peer is connected to this node's broker, or this node is connected to the peer's. */
function isDirect({ statements }: PeerRecord): boolean {
  return [...statements].some(
    ([broker, statement]) =>
      isPresence(statement) && (broker === OWN_BROKER || statement.connection === OWN_CONNECTION),
  );
}

/** True if the node is confirmed to be connected to the broker. */
function isPresence({ connection, isClaim }: Statement): boolean {
  return connection !== null && !isClaim;
}

/** Records an `up` message, and clears `suspect` unless the message is a claim. A claim may be older than the loss of the connections. */
function takePresence(record: PeerRecord, broker: string, connection: number, isClaim: boolean): void {
  const known = record.statements.get(broker);
  // A broker may deliver a message live and then again as retained. That must not turn a confirmed presence back into a claim.
  const isKnown = known?.connection === connection && !known.isClaim;
  record.statements.set(broker, { connection, isClaim: isClaim && !isKnown });
  if (!isClaim) record.suspect = false;
}

function endConnection({ statements, ended }: PeerRecord, broker: string, connection: number): void {
  ended.set(connection, true);
  for (const [name, present] of statements) if (present.connection === connection) statements.set(name, GONE);
  if (!statements.has(broker)) statements.set(broker, GONE);
}

/** Stores the message's body if its revision is newer than the stored one. Returns true if it did. */
function takeBody(record: PeerRecord, message: PresenceMessage): boolean {
  if (message.body === null || message.revision <= record.revision) return false;
  record.revision = message.revision;
  record.presence = message.body;
  return true;
}
