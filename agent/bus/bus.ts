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
import { type DatagramHandler, Datagrams, type SendOptions } from "./datagrams/datagrams.ts";
import { type LinkStatus, PathHealth } from "./datagrams/paths.ts";
import { ClusterCipher, type DecryptFailure, SealFaults, type TlsPeer } from "./encryption/cluster-cipher.ts";
import { KEYLESS_RING, type KeyRing } from "./encryption/keys.ts";
import { Announcer } from "./mesh/announcer.ts";
import { BrokerMesh } from "./mesh/broker-mesh.ts";
import { type DuplicateIdentity, Epoch } from "./mesh/epoch.ts";
import type { KeyMismatch } from "./mesh/heard-presence.ts";
import { type Peer, type PeerEvent, PeerTable } from "./mesh/peer-table.ts";
import { PresenceProbes } from "./mesh/presence-probes.ts";
import type { BrokerLogin } from "./open-broker-client.ts";
import type { PresenceBody } from "./presence.ts";
import { MessageBatches, messagesIn } from "./requests/messages.ts";
import { REPLY_KIND, REQUEST_KIND, RequestClient, type RequestOptions } from "./requests/request-client.ts";
import { type RequestHandler, RequestServer } from "./requests/request-server.ts";
import { isClusterName, isNodeId } from "./topics.ts";
import {
  UNAUTHENTICATED_REQUEST,
  type UnauthenticatedRequest,
  unauthenticatedResponse,
} from "./unauthenticated-request.ts";

/** The number of possible `requester` IDs. */
const ASKERS = 2 ** 32;

export interface BusOptions {
  /** The cluster's name; see `isClusterName`. */
  readonly cluster: string;
  /** 32 lower-case hexadecimal digits. */
  readonly nodeId: string;
  /** Must be newer at each start of this node; see `Session`. */
  readonly session: number;
  /** Persists a newer session. The bus takes one when another process has used this node's session or a later one. */
  readonly keepSession: (session: number) => Promise<void>;
  /** The address of the embedded broker. Port 0 picks a free port, and null disables the broker. */
  readonly listen: { readonly host: string; readonly port: number } | null;
  /** With a certificate, the embedded broker uses TLS and accepts only this cluster's nodes. Otherwise it accepts any plain MQTT client. */
  readonly certificate?: NodeCertificate | null;
  /** The URLs of brokers on which to meet other nodes: `mqtt://HOST:PORT` or `mqtts://HOST:PORT`. */
  readonly seeds: readonly string[];
  /** Returns the known node IDs of the cluster. Their presence takes priority, so forged presence cannot crowd it out. */
  readonly members?: () => readonly string[];
  /** Credentials by URL, for the seeds that require them. */
  readonly logins?: ReadonlyMap<string, BrokerLogin>;
  /** On close, the bus announces that this node is down, and closes its links and broker. Pending requests reject with `bus-closed`. */
  readonly scope: Scope;
  readonly clock: Clock;
  readonly random: Random;
  readonly logger: Logger;
  readonly limits?: Partial<BusLimits>;
  /** The Ed25519 key from which `nodeId` is derived. */
  readonly identity: KeyObject;
  /** The cluster keys. Without them, the bus uses `KEYLESS_RING` and must stay on one machine. */
  readonly ring?: KeyRing | undefined;
  /** Connects to brokers that use TLS. */
  readonly tls?: TlsClient;
}

/**
 * The agent's MQTT network. Its parts are:
 * - `Announcer`, `PeerTable`: this node's presence and that of its peers
 * - `PresenceProbes`: checks whether a retained presence is still true
 * - `BrokerMesh`: the `EmbeddedBroker`, and a `BrokerLink` to each other broker
 * - `Datagrams`: best-effort, at-most-once delivery over working paths (`PathHealth`)
 * - `ClusterCipher`: encryption, so that brokers cannot read, forge or replay messages
 * - `RequestClient`, `RequestServer`: requests and responses, batched by `MessageBatches`
 */
export class Bus {
  readonly #scope: Scope;
  readonly #clock: Clock;
  readonly #broker: EmbeddedBroker | null;
  readonly #tls: TlsClient;
  readonly #cipher: ClusterCipher;
  readonly #session: Epoch;
  readonly #announcer: Announcer;
  readonly #peers: PeerTable;
  readonly #mesh: BrokerMesh;
  readonly #probes: PresenceProbes;
  readonly #health: PathHealth;
  readonly #datagrams: Datagrams;
  readonly #batches: MessageBatches;
  readonly #client: RequestClient;
  readonly #server: RequestServer;
  readonly #counters = newBusCounters();
  readonly #listeners = new Set<(event: PeerEvent) => void>();
  /** The number of the cluster key that last encrypted this node's presence. */
  #spokenWith: number;
  #onUnauthenticatedRequest: ((request: Buffer) => void) | null = null;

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
    bus.#mesh.start();
    return bus;
  }

  private constructor(options: BusOptions, limits: BusLimits, broker: EmbeddedBroker | null) {
    const { scope, clock, logger } = options;
    const counters = this.#counters;
    this.#scope = scope;
    this.#clock = clock;
    this.#broker = broker;
    const session = new Epoch({
      ...options,
      limits,
      isMember: () => this.#announcer.isMember,
      onTaken: () => this.#mesh.speakAnew(),
    });
    this.#session = session;
    const identity = { nodeId: options.nodeId, session };
    this.#announcer = new Announcer(identity, limits, scope, () => this.#mesh.publishPresence());
    this.#peers = new PeerTable(limits, (event) => this.#emitEvent(event));
    this.#health = new PathHealth(limits);
    const { cluster, ring = KEYLESS_RING } = options;
    const { tls = new TlsClient({ certificate: null, siteAuthorities: null }) } = options;
    this.#tls = tls;
    const cipher = new ClusterCipher({
      cluster,
      identity: options.identity,
      ring,
      peersMax: limits.sendersMax,
    });
    this.#cipher = cipher;
    this.#spokenWith = cipher.inUse;
    const faults = new SealFaults({ counters, clock, logger });
    const onDecryptFailed = (fault: DecryptFailure, from: string | null = null): void =>
      faults.note(fault, from);
    this.#mesh = new BrokerMesh({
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
      cipher,
      met: () => this.#met(),
      onDecryptFailed,
      presenceDropped: () => {
        counters.droppedPresence += 1;
      },
    });
    const routesTo = (to: string) => this.#mesh.routesTo(to);
    this.#datagrams = new Datagrams({
      ...options,
      ...{ session, limits, counters, routesTo, health: this.#health, cipher, onDecryptFailed },
      onConfirmed: (from, session, paths) => {
        this.#peers.heardFrom(from, session, clock.nowMs());
        this.#probes.confirmed(from, session, paths);
      },
    });
    this.#probes = new PresenceProbes({
      scope,
      random: options.random,
      claims: () => this.#peers.claims(),
      ask: ({ nodeId, broker }) => {
        const route = this.#mesh.routeOver(broker);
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
      ...{ requester: Math.floor(options.random.float() * ASKERS), limits, scope, clock, send },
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

  /** The URL of the embedded broker with its actual port; null if there is none. */
  get brokerUrl(): string | null {
    return this.#broker?.url ?? null;
  }

  /** Another running agent with this node's identity; null if none has been detected. */
  get duplicate(): DuplicateIdentity | null {
    return this.#session.duplicate;
  }

  /** Sets this node's presence. It is safe to call often, because only changes are sent, at a limited rate. */
  announce(presence: PresenceBody): void {
    if (this.#scope.isClosed) return;
    const isFirst = !this.#announcer.announced;
    this.#announcer.announce(presence);
    // Peers could not respond to probes before this node's first presence.
    if (isFirst) this.#probes.begin();
  }

  /**
   * Replaces the list of discovered broker URLs, best first. They are retried as long as they are listed and there are free links. A share
   * of the links is reserved for them.
   */
  setFoundSeeds(urls: readonly string[]): void {
    if (!this.#scope.isClosed) this.#mesh.setFoundSeeds(urls);
  }

  /** Returns a live view of all other known nodes, by node ID. */
  peers(): ReadonlyMap<string, Peer> {
    return this.#peers.peers;
  }

  /** Returns how long a node has been down, or null if it is up or unknown. */
  awayMs(nodeId: string): number | null {
    const sinceMs = this.#peers.downSinceMs(nodeId);
    return sinceMs === null ? null : this.#clock.nowMs() - sinceMs;
  }

  /** Calls `listener` when a node comes up, changes, is suspected dead, or goes down. Returns a function that unsubscribes. */
  onPeer(listener: (event: PeerEvent) => void): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }

  /**
   * Sends a datagram, which is delivered at most once and in any order. True only means that it was queued on a route. Returns false if
   * `to` is this node. `body` must not be modified afterwards. Throws `too-large`.
   */
  send(to: string, kind: string, body: Uint8Array, options?: SendOptions): boolean {
    return !this.#scope.isClosed && this.#datagrams.send(to, kind, body, options) === "sent";
  }

  /** Calls `handler` synchronously for each datagram of `kind`. Returns a function that removes the handler. */
  onDatagram(kind: string, handler: DatagramHandler): () => void {
    return this.#datagrams.handle(kind, handler);
  }

  /**
   * Sends a request to another node. Rejects with a `RemoteError` if the handler fails, or with one of these codes:
   * - not sent: `no-route`, `too-large`, `too-many-requests`
   * - outcome unknown: `request-timeout`, `request-aborted`, `peer-down`, `bus-closed`
   */
  request(to: string, method: string, body: Uint8Array, options: RequestOptions): Promise<Uint8Array> {
    return this.#client.request(to, method, body, options);
  }

  /** Registers the handler for requests of `method`. Returns a function that removes it. */
  handle(method: string, handler: RequestHandler): () => void {
    return this.#server.handle(method, handler);
  }

  /** Returns the status of all links to other brokers, including those that are down. */
  links(): readonly LinkStatus[] {
    return this.#mesh.status();
  }

  /** Returns the nodes with this cluster's name that seem to be online, but use a different cluster key or none. */
  keyMismatches(): readonly KeyMismatch[] {
    return this.#mesh.unheard;
  }

  /** Returns the nodes whose presence no key of this node decrypts. The messages may use a newer key or an older one, or be forged. */
  nodesWithOtherKey(): readonly string[] {
    return this.#mesh.unopened;
  }

  /** The public key that a node has proved its identity with; null until its presence has arrived. */
  publicKeyOf(nodeId: string): Uint8Array | null {
    return this.#cipher.publicKeyOf(nodeId);
  }

  /** Replaces the valid cluster keys. Revoked nodes go down immediately. `members` are the node IDs of the cluster. */
  setRing(ring: KeyRing, members: readonly string[]): void {
    this.#cipher.setRing(ring);
    this.#tls.certificate?.useRing(ring);
    this.#broker?.endConnectionsOfOthers(members);
    this.#mesh.breakLinksToOthers(members);
    this.#mesh.forgetNodes(ring.revoked);
    this.#mesh.listenAgain();
    this.#speak();
  }

  /** Sends an unauthenticated request to the nodes that use an unknown cluster key. Resolves with null if none responds. */
  requestUnauthenticated<Result>(request: UnauthenticatedRequest<Result>): Promise<Result | null> {
    return this.#mesh.requestUnauthenticated(request);
  }

  /** Calls `listener` for each unauthenticated request, which anyone may have sent. Returns a function that unsubscribes. */
  onUnauthenticatedRequest(listener: (request: Buffer) => void): () => void {
    this.#onUnauthenticatedRequest = listener;
    return () => {
      this.#onUnauthenticatedRequest = null;
    };
  }

  /** Responds to an unauthenticated request. */
  respondUnauthenticated(nodeId: string, response: Uint8Array): void {
    this.#mesh.sendEverywhere(nodeId, unauthenticatedResponse(response));
  }

  counters(): Readonly<BusCounters> {
    return { ...this.#counters, droppedFragments: this.#datagrams.droppedFragments };
  }

  #met(): void {
    this.#datagrams.met();
    if (this.#cipher.inUse !== this.#spokenWith) this.#speak();
  }

  /** Republishes this node's presence, because the retained one may use a key that the others no longer have. */
  #speak(): void {
    this.#spokenWith = this.#cipher.inUse;
    this.#mesh.publishPresence();
  }

  /** Like `Datagrams.receive`. An unauthenticated request is charged to its sender like a datagram that fails to decrypt. */
  #receive(payload: Buffer, tlsPeer: TlsPeer): boolean {
    if (payload[0] !== UNAUTHENTICATED_REQUEST) return this.#datagrams.receive(payload, tlsPeer);
    this.#onUnauthenticatedRequest?.(payload.subarray(1));
    return false;
  }

  #emitEvent(event: PeerEvent): void {
    if (event.kind === "down") {
      this.#health.forgetNode(event.nodeId);
      this.#client.peerDown(event.nodeId);
    }
    if (event.kind !== "suspect") this.#mesh.refresh();
    if (event.kind === "up") this.#mesh.hurryTo(event.peer.presence?.broker ?? null);
    for (const listener of this.#listeners) listener(event);
  }

  /** Passes each message of a batch to `take`, and counts the rejected ones. */
  #takeEach(body: Uint8Array, take: (message: Uint8Array) => boolean): void {
    const messages = messagesIn(body);
    const unused = messages.filter((message) => !take(message)).length;
    this.#counters.droppedUnhandled += messages.length === 0 ? 1 : unused;
  }
}

/**
 * The codec used by `mqtt` and `aedes` caches a buffer for each of the 65,536 two-byte numbers. That takes 7 MB and saves almost no work,
 * so this turns the cache off for the whole process.
 */
function keepNoNumbers(): void {
  writeToStream.cacheNumbers = false;
}
