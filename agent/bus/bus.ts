import type { KeyObject } from "node:crypto";
import { writeToStream } from "mqtt-packet";
import type { Scope } from "../platform/async/scope.ts";
import type { Clock } from "../platform/clock.ts";
import { invariant } from "../platform/invariant.ts";
import type { Logger } from "../platform/logger.ts";
import type { Random } from "../platform/random.ts";
import type { NodeCertificate } from "../tls/node-certificate.ts";
import { TlsClient } from "../tls/tls-client.ts";
import { EmbeddedBroker } from "./broker/embedded-broker.ts";
import { type BusCounters, newBusCounters } from "./bus-counters.ts";
import { type BusLimits, DEFAULT_BUS_LIMITS } from "./bus-limits.ts";
import type { LinkStatus } from "./datagrams/choose-routes.ts";
import { type DatagramHandler, Datagrams, type SendOptions } from "./datagrams/datagrams.ts";
import { PathHealth } from "./datagrams/path-health.ts";
import { Announcer } from "./mesh/announcer.ts";
import { Hubs } from "./mesh/hubs.ts";
import { OwnSession, type Rival } from "./mesh/own-session.ts";
import { type Peer, type PeerEvent, PeerTable } from "./mesh/peer-table.ts";
import { PresenceProbes } from "./mesh/presence-probes.ts";
import type { UnheardNode } from "./mesh/unheard-nodes.ts";
import type { HubLogin } from "./open-hub-client.ts";
import { OPEN_QUESTION, type OpenQuestion, openAnswer } from "./open-question.ts";
import type { PresenceBody } from "./presence.ts";
import { MessageBatches, messagesIn } from "./requests/message-batches.ts";
import { REPLY_KIND, REQUEST_KIND, RequestClient, type RequestOptions } from "./requests/request-client.ts";
import { type RequestHandler, RequestServer } from "./requests/request-server.ts";
import { ClusterSeal } from "./seal/cluster-seal.ts";
import { KEYLESS_RING, type KeyRing, type SealFault, SealFaults, type TlsPeer } from "./seal/seal.ts";
import { isClusterName, isNodeId } from "./topics.ts";

/** So many numbers there are for the processes that ask. */
const ASKERS = 2 ** 32;

export interface BusOptions {
  /** Name of the cluster; see `isClusterName`. */
  readonly cluster: string;
  /** 32 lower-case hexadecimal digits. */
  readonly nodeId: string;
  /** Newer at each start of this node; see `Session`. */
  readonly session: number;
  /** Makes a newer session durable, which this node has to take because somebody else had this one, or a newer one. */
  readonly keepSession: (session: number) => Promise<void>;
  /** Where the embedded broker listens; port 0 takes a free one. Null runs none. */
  readonly listen: { readonly host: string; readonly port: number } | null;
  /** With it the embedded broker takes nodes of this cluster only, over TLS. Null: it takes plain MQTT, and anybody. */
  readonly certificate?: NodeCertificate | null;
  /** `mqtt://HOST:PORT` or `mqtts://HOST:PORT` of brokers to meet others on. */
  readonly seeds: readonly string[];
  /** Ids of the nodes that belong to the cluster, as far as known: what is said of them does not get lost in what others make up. */
  readonly members?: () => readonly string[];
  /** For the seeds, by URL, that take nobody without one. */
  readonly logins?: ReadonlyMap<string, HubLogin>;
  /** On close, the bus says goodbye on every broker and ends the links and its own broker. Waiting requests reject with `bus-closed`. */
  readonly scope: Scope;
  readonly clock: Clock;
  readonly random: Random;
  readonly logger: Logger;
  readonly limits?: Partial<BusLimits>;
  /** The Ed25519 key from which `nodeId` is derived. */
  readonly identity: KeyObject;
  /** The cluster keys. Without them, the bus uses `KEYLESS_RING` and must stay on one machine. */
  readonly ring?: KeyRing | undefined;
  /** For brokers that take TLS. */
  readonly tls?: TlsClient;
}

/**
 * The agent's MQTT network: an embedded broker, links to other hubs, presence, datagrams and requests.
 *
 *     Bus -- Announcer, PeerTable      who is there
 *         -- PresenceProbes                  whether those are that a hub only remembers
 *         -- Hubs -- EmbeddedBroker    where to meet them
 *                 -- HubLink ...
 *         -- Datagrams                 at most once, best effort, on ways that work (PathHealth)
 *         -- ClusterSeal               what brokers may not read, forge or repeat
 *             -- RequestClient, RequestServer    by MessageBatches
 */
export class Bus {
  readonly #scope: Scope;
  readonly #clock: Clock;
  readonly #broker: EmbeddedBroker | null;
  readonly #tls: TlsClient;
  readonly #seal: ClusterSeal;
  readonly #session: OwnSession;
  readonly #announcer: Announcer;
  readonly #peers: PeerTable;
  readonly #hubs: Hubs;
  readonly #probes: PresenceProbes;
  readonly #health: PathHealth;
  readonly #datagrams: Datagrams;
  readonly #batches: MessageBatches;
  readonly #client: RequestClient;
  readonly #server: RequestServer;
  readonly #counters = newBusCounters();
  readonly #listeners = new Set<(event: PeerEvent) => void>();
  /** Number of the cluster key that this node's presence was sealed with last. */
  #spokenWith: number;
  #onOpenQuestion: ((question: Buffer) => void) | null = null;

  /** Starts the broker and the links. Rejects with `port-in-use` or `listen-failed`. */
  static async open(options: BusOptions): Promise<Bus> {
    const { nodeId, listen, certificate = null, scope, clock, logger } = options;
    invariant(isNodeId(nodeId), `node id "${nodeId}" is not 32 hexadecimal digits`);
    invariant(isClusterName(options.cluster), `cluster name "${options.cluster}" cannot be a topic level`);
    keepNoNumbers();
    const limits = { ...DEFAULT_BUS_LIMITS, ...options.limits };
    const broker =
      listen === null
        ? null
        : await EmbeddedBroker.open({ nodeId, listen, certificate, limits, clock, logger });
    scope.defer(() => broker?.close());
    const bus = new Bus(options, limits, broker);
    bus.#hubs.start();
    return bus;
  }

  private constructor(options: BusOptions, limits: BusLimits, broker: EmbeddedBroker | null) {
    const { scope, clock, logger } = options;
    const counters = this.#counters;
    this.#scope = scope;
    this.#clock = clock;
    this.#broker = broker;
    const session = new OwnSession({
      ...options,
      limits,
      isMember: () => this.#announcer.isMember,
      onTaken: () => this.#hubs.speakAnew(),
    });
    this.#session = session;
    const identity = { nodeId: options.nodeId, session };
    this.#announcer = new Announcer(identity, limits, scope, () => this.#hubs.publishPresence());
    this.#peers = new PeerTable(limits, (event) => this.#tell(event));
    this.#health = new PathHealth(limits);
    const { cluster, ring = KEYLESS_RING } = options;
    const { tls = new TlsClient({ certificate: null, siteAuthorities: null }) } = options;
    this.#tls = tls;
    const seal = new ClusterSeal({ cluster, identity: options.identity, ring, peersMax: limits.sendersMax });
    this.#seal = seal;
    this.#spokenWith = seal.inUse;
    const faults = new SealFaults({ counters, clock, logger });
    const notOpened = (fault: SealFault, from: string | null = null): void => faults.note(fault, from);
    this.#hubs = new Hubs({
      ...options,
      logins: options.logins ?? new Map(),
      members: options.members ?? (() => []),
      session,
      tls,
      limits,
      broker,
      announcer: this.#announcer,
      peers: this.#peers,
      pathLost: (path) => this.#health.forgetPath(path),
      onClaims: () => this.#probes.begin(),
      receive: (payload, tlsPeer) => this.#receive(payload, tlsPeer),
      seal,
      met: () => this.#met(),
      notOpened,
      presenceDropped: () => {
        counters.droppedPresence += 1;
      },
    });
    const routesTo = (to: string) => this.#hubs.routesTo(to);
    this.#datagrams = new Datagrams({
      ...options,
      ...{ session, limits, counters, routesTo, health: this.#health, seal, notOpened },
      onConfirmed: (from, session, paths) => {
        this.#peers.heardFrom(from, session, clock.nowMs());
        this.#probes.confirmed(from, session, paths);
      },
    });
    this.#probes = new PresenceProbes({
      scope,
      random: options.random,
      claims: () => this.#peers.claims(),
      ask: ({ nodeId, hub }) => {
        const route = this.#hubs.routeOver(hub);
        return route !== null && this.#datagrams.ask(nodeId, route) ? route.path : null;
      },
      onAnswer: (claim, session) => this.#peers.answered(claim, session, clock.nowMs()),
    });
    this.#batches = new MessageBatches({
      ...{ limits, clock },
      send: (to, kind, body) => this.#datagrams.send(to, kind, body),
    });
    scope.defer(() => this.#batches.flush());
    const send = (to: string, kind: string, message: Uint8Array) => this.#batches.send(to, kind, message);
    this.#client = new RequestClient({
      ...{ asker: Math.floor(options.random.float() * ASKERS), limits, scope, clock, send },
      sessionOf: (nodeId) => this.#peers.peers.get(nodeId)?.session ?? null,
    });
    this.#server = new RequestServer({ limits, scope, clock, logger, send });
    this.#datagrams.handle(REQUEST_KIND, (from, body) =>
      this.#takeEach(body, (message) => this.#server.receive(from, message)),
    );
    this.#datagrams.handle(REPLY_KIND, (from, body, session) =>
      this.#takeEach(body, (message) => this.#client.receive(from, message, session)),
    );
    scope.defer(() => this.#listeners.clear());
  }

  /** URL of the embedded broker with the port it really has; null if there is none. */
  get brokerUrl(): string | null {
    return this.#broker?.url ?? null;
  }

  /** Another agent that has this node's identity, and lives; null if there is none, as far as can be seen. */
  get rival(): Rival | null {
    return this.#session.rival;
  }

  /** Tells the others what this node is. Call it as often as you like: changes are sent, at a bounded rate. */
  announce(presence: PresenceBody): void {
    if (this.#scope.isClosed) return;
    const isFirst = !this.#announcer.announced;
    this.#announcer.announce(presence);
    // Before, nobody could answer this node.
    if (isFirst) this.#probes.begin();
  }

  /**
   * URLs, as in `seeds`, of brokers where others may be, the best first, in the place of those told before: tried for as long as they are
   * told, and while there is room, of which a part is theirs.
   */
  setFoundSeeds(urls: readonly string[]): void {
    if (!this.#scope.isClosed) this.#hubs.setFoundSeeds(urls);
  }

  /** Every other node that was heard of and not forgotten, by node id; a live view. */
  peers(): ReadonlyMap<string, Peer> {
    return this.#peers.peers;
  }

  /** For how long a node has been gone, milliseconds; null if it is here, or was never heard of. */
  awayMs(nodeId: string): number | null {
    const sinceMs = this.#peers.downSinceMs(nodeId);
    return sinceMs === null ? null : this.#clock.nowMs() - sinceMs;
  }

  /** Calls `listener` when a node appears, changes, seems to have died, is gone. Returns what ends that. */
  onPeer(listener: (event: PeerEvent) => void): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }

  /**
   * Sends a datagram: delivered once or not at all, in any order. True says only that there was a way and room.
   * `body` must not be changed any more. Throws `too-large`. A node does not send to itself: false.
   */
  send(to: string, kind: string, body: Uint8Array, options?: SendOptions): boolean {
    return !this.#scope.isClosed && this.#datagrams.send(to, kind, body, options) === "sent";
  }

  /** `handler` gets the datagrams of `kind`, synchronously. Returns what ends that. */
  onDatagram(kind: string, handler: DatagramHandler): () => void {
    return this.#datagrams.handle(kind, handler);
  }

  /**
   * Asks another node. Rejects with a `RemoteError` if its handler did, and with a `TrivetError`: `no-route`,
   * `too-large`, `too-many-requests` (certainly not sent), `request-timeout`, `request-aborted`, `peer-down`
   * (unknown whether it was done), `bus-closed`.
   */
  request(to: string, method: string, body: Uint8Array, options: RequestOptions): Promise<Uint8Array> {
    return this.#client.request(to, method, body, options);
  }

  /** `handler` answers the requests of `method`. Returns what ends that. */
  handle(method: string, handler: RequestHandler): () => void {
    return this.#server.handle(method, handler);
  }

  /** The links to hubs, up or not. The embedded broker is not among them. */
  links(): readonly LinkStatus[] {
    return this.#hubs.status();
  }

  /** Nodes of this cluster's name that are there, and that cannot be heard for want of the same cluster key. */
  unheard(): readonly UnheardNode[] {
    return this.#hubs.unheard;
  }

  /** Nodes that hubs say things of which no cluster key of this node opens: new ones, or old ones, or anybody's. */
  unopened(): readonly string[] {
    return this.#hubs.unopened;
  }

  /** The public key that a node has proved its identity with; null until its presence has arrived. */
  publicKeyOf(nodeId: string): Uint8Array | null {
    return this.#seal.publicKeyOf(nodeId);
  }

  /** From now on these cluster keys are good. Whoever is shut out is gone at once. `members`: ids of the nodes that belong to the cluster. */
  setRing(ring: KeyRing, members: readonly string[]): void {
    this.#seal.setRing(ring);
    this.#tls.certificate?.useRing(ring);
    this.#broker?.endConnectionsOfOthers(members);
    this.#hubs.breakLinksToOthers(members);
    this.#hubs.forgetNodes(ring.shutOut);
    this.#hubs.listenAgain();
    this.#speak();
  }

  /** Asks nodes that speak with cluster keys which this node has not: see `OpenQuestion`. Resolves with null if none answers. */
  askOpenly<Answer>(question: OpenQuestion<Answer>): Promise<Answer | null> {
    return this.#hubs.askOpenly(question);
  }

  /** `listener` gets what is asked openly, by whomever. Returns what ends that. */
  onOpenQuestion(listener: (question: Buffer) => void): () => void {
    this.#onOpenQuestion = listener;
    return () => {
      this.#onOpenQuestion = null;
    };
  }

  /** To a node that has asked openly. */
  answerOpenly(nodeId: string, answer: Uint8Array): void {
    this.#hubs.sendEverywhere(nodeId, openAnswer(answer));
  }

  counters(): Readonly<BusCounters> {
    return { ...this.#counters, droppedFragments: this.#datagrams.droppedFragments };
  }

  #met(): void {
    this.#datagrams.met();
    if (this.#seal.inUse !== this.#spokenWith) this.#speak();
  }

  /** What was said of this node is sealed with a key that others may not have any more. */
  #speak(): void {
    this.#spokenWith = this.#seal.inUse;
    this.#hubs.publishPresence();
  }

  /** As `Datagrams.receive`. What a stranger asks costs as much as what cannot be opened, and is worth as little to the others. */
  #receive(payload: Buffer, tlsPeer: TlsPeer): boolean {
    if (payload[0] !== OPEN_QUESTION) return this.#datagrams.receive(payload, tlsPeer);
    this.#onOpenQuestion?.(payload.subarray(1));
    return false;
  }

  #tell(event: PeerEvent): void {
    if (event.kind === "down") {
      this.#health.forgetNode(event.nodeId);
      this.#client.peerDown(event.nodeId);
    }
    if (event.kind !== "suspect") this.#hubs.refresh();
    if (event.kind === "up") this.#hubs.hurryTo(event.peer.presence?.broker ?? null);
    for (const listener of this.#listeners) listener(event);
  }

  /** Counts what `take` has no use for. */
  #takeEach(body: Uint8Array, take: (message: Uint8Array) => boolean): void {
    const messages = messagesIn(body);
    const unused = messages.filter((message) => !take(message)).length;
    this.#counters.droppedUnhandled += messages.length === 0 ? 1 : unused;
  }
}

/**
 * The codec below `mqtt` and `aedes` keeps a buffer for each of the 65,536 numbers of two bytes from its first packet on. They take
 * 7 MB of a small box, and making one of two bytes is no work worth mentioning. For the whole process, so once is enough.
 */
function keepNoNumbers(): void {
  writeToStream.cacheNumbers = false;
}
