import type { KeyObject } from "node:crypto";
import { writeToStream } from "mqtt-packet";
import type { Context } from "../../platform/async/context.ts";
import type { KeyRing } from "../../platform/crypto/cluster-key.ts";
import { invariant } from "../../platform/invariant.ts";
import type { ListenAddress } from "../../platform/listen.ts";
import type { NodeCertificate } from "../tls/node-certificate.ts";
import type { TlsClient } from "../tls/tls-client.ts";
import { EmbeddedBroker } from "./broker/embedded-broker.ts";
import { type BusCounters, newBusCounters } from "./bus-counters.ts";
import { type BusLimits, DEFAULT_BUS_LIMITS } from "./bus-limits.ts";
import { type DatagramHandler, Datagrams, type SendOptions } from "./datagrams/datagrams.ts";
import { PathHealth } from "./datagrams/paths.ts";
import { ClusterCipher, type DecryptFailure, type TlsPeer } from "./encryption/cluster-cipher.ts";
import { Announcer } from "./mesh/announcer.ts";
import { BrokerMesh } from "./mesh/broker-mesh.ts";
import { type DuplicateIdentity, Epoch } from "./mesh/epoch.ts";
import { type Peer, type PeerEvent, PeerTable } from "./mesh/peer-table.ts";
import { PresenceProbes } from "./mesh/presence-probes.ts";
import type { BrokerLogin, LinkStatus } from "./open-broker-client.ts";
import type { PresenceBody } from "./presence.ts";
import { BATCH, MessageBatches, REPLY_KIND, REQUEST_KIND } from "./requests/messages.ts";
import { RequestClient, type RequestOptions } from "./requests/request-client.ts";
import { type RequestHandler, RequestServer } from "./requests/request-server.ts";
import { isClusterName, isNodeId } from "./topics.ts";
import {
  UNAUTHENTICATED_REQUEST,
  type UnauthenticatedRequest,
  unauthenticatedResponse,
} from "./unauthenticated-request.ts";

/** The number of possible `requester` IDs. Each process picks one at random to mark its requests. */
const REQUESTERS = 2 ** 32;
const WRONG_KEY_ADVICE =
  "Cannot decrypt a message: it is forged or uses another cluster key. To join, a node needs a join token or the current key (trivet key show, then --key).";
const ADVICE_INTERVAL_MS = 60_000;

const FAILURE_COUNTERS = {
  "wrong-key": "droppedWrongKey",
  misdirected: "droppedMisdirected",
  malformed: "droppedMalformed",
} as const satisfies Readonly<Record<DecryptFailure, keyof BusCounters>>;

/** When the scope closes, the bus announces that this node is down, and closes its links and broker. Requests reject with `bus-closed`. */
export interface BusOptions extends Context {
  /** The cluster's name; see `isClusterName`. */
  readonly cluster: string;
  /** 32 lower-case hexadecimal digits. */
  readonly nodeId: string;
  /** Must be newer at each start of this node; see `CurrentEpoch`. */
  readonly epoch: number;
  /** Persists a new epoch. The bus needs one when another process has announced a later epoch under this node's identity. */
  readonly keepEpoch: (epoch: number) => Promise<void>;
  /** The address of the embedded broker. Port 0 picks a free port, and null disables the broker. */
  readonly listen: ListenAddress | null;
  /** The embedded broker's TLS certificate. The broker gives full access only to nodes with a certificate from the same cluster key. */
  readonly certificate: NodeCertificate;
  /** The URLs of brokers on which to meet other nodes: `mqtt://HOST:PORT` or `mqtts://HOST:PORT`. */
  readonly seeds: readonly string[];
  /** Returns the known node IDs of the cluster. Their presence messages take priority, so that forged ones cannot crowd them out. */
  readonly members?: () => readonly string[];
  /** Credentials by URL, for the seeds that require them. */
  readonly logins?: ReadonlyMap<string, BrokerLogin>;
  readonly limits?: Partial<BusLimits>;
  /** The Ed25519 key from which `nodeId` is derived. */
  readonly identity: KeyObject;
  readonly ring: KeyRing;
  /** Connects to brokers that use TLS. */
  readonly tls: TlsClient;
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
  readonly #options: BusOptions;
  readonly #broker: EmbeddedBroker | null;
  readonly #cipher: ClusterCipher;
  readonly #epoch: Epoch;
  readonly #announcer: Announcer;
  readonly #peers: PeerTable;
  readonly #mesh: BrokerMesh;
  readonly #probes: PresenceProbes;
  readonly #health: PathHealth;
  readonly #datagrams: Datagrams;
  readonly #client: RequestClient;
  readonly #server: RequestServer;
  readonly #counters = newBusCounters();
  readonly #listeners = new Set<(event: PeerEvent) => void>();
  /** The number of the cluster key with which this node's presence was last encrypted. */
  #announcedKey: number;
  /** The time at which `WRONG_KEY_ADVICE` was last logged. */
  #advisedMs = Number.NEGATIVE_INFINITY;
  #onUnauthenticatedRequest: ((request: Buffer) => void) | null = null;

  /** Starts the broker and the links. Rejects with `cannot-start` or `failed`. */
  static async open(options: BusOptions): Promise<Bus> {
    const { nodeId, listen, scope } = options;
    invariant(isNodeId(nodeId), `node id "${nodeId}" is not 32 hexadecimal digits`);
    invariant(isClusterName(options.cluster), `cluster name "${options.cluster}" cannot be a topic level`);
    // By default, the packet encoder of `mqtt` and `aedes` caches a buffer for every 16-bit number. That takes 7 MB and saves little.
    writeToStream.cacheNumbers = false;
    const limits = { ...DEFAULT_BUS_LIMITS, ...options.limits };
    const broker = listen && (await EmbeddedBroker.open({ ...options, listen, limits }));
    scope.defer(() => broker?.close());
    const bus = new Bus(options, limits, broker);
    bus.#mesh.start();
    return bus;
  }

  private constructor(options: BusOptions, limits: BusLimits, broker: EmbeddedBroker | null) {
    const { scope, clock, random } = options;
    this.#options = options;
    this.#broker = broker;
    this.#epoch = new Epoch({
      ...options,
      limits,
      isMember: () => this.#announcer.isMember,
      onTaken: () => this.#mesh.renewLinks(),
    });
    this.#cipher = new ClusterCipher({ ...options, peersMax: limits.sendersMax });
    this.#announcedKey = this.#cipher.inUse;
    this.#peers = new PeerTable(limits, (event) => this.#emitEvent(event));
    this.#health = new PathHealth(limits);
    const shared = {
      ...options,
      limits,
      epoch: this.#epoch,
      cipher: this.#cipher,
      peers: this.#peers,
      health: this.#health,
      counters: this.#counters,
      onDecryptFailed: (fault: DecryptFailure, from?: string) => this.#decryptFailed(fault, from),
    };
    this.#announcer = new Announcer({ ...shared, publish: () => this.#mesh.publishPresence() });
    this.#mesh = new BrokerMesh({
      ...shared,
      members: options.members ?? (() => []),
      broker,
      announcer: this.#announcer,
      onClaims: () => this.#probes.begin(),
      receive: (payload, tlsPeer) => this.#receive(payload, tlsPeer),
      onPresence: () => {
        this.#datagrams.retryEarly();
        if (this.#cipher.inUse !== this.#announcedKey) this.#republish();
      },
    });
    this.#datagrams = new Datagrams({
      ...shared,
      routesTo: (to) => this.#mesh.routesTo(to),
      onHeard: (from, epoch) => this.#peers.heardFrom(from, epoch, clock.nowMs()),
    });
    this.#probes = new PresenceProbes({
      ...shared,
      claims: () => this.#peers.claims(),
      probe: ({ nodeId, broker }) => {
        const route = this.#mesh.routeOver(broker);
        if (route !== null) this.#datagrams.probe(nodeId, route);
      },
    });
    const batches = new MessageBatches({ ...shared, send: this.#datagrams.send.bind(this.#datagrams) });
    scope.defer(() => batches.flush());
    const send = batches.send.bind(batches);
    this.#client = new RequestClient({
      ...shared,
      send,
      requester: Math.floor(random.float() * REQUESTERS),
      newestEpoch: (nodeId) => this.#peers.peers.get(nodeId)?.epoch ?? null,
    });
    this.#server = new RequestServer({ ...shared, send });
    this.#datagrams.handle(REQUEST_KIND, (from, body) =>
      this.#takeEach(body, (message) => this.#server.receive(from, message)),
    );
    this.#datagrams.handle(REPLY_KIND, (from, body, epoch) =>
      this.#takeEach(body, (message) => this.#client.receive(from, message, epoch)),
    );
    scope.defer(() => this.#listeners.clear());
  }

  /** The URL of the embedded broker with its actual port; null if there is none. */
  get brokerUrl(): string | null {
    return this.#broker?.url ?? null;
  }

  /** Another running agent with this node's identity; null if none has been detected. */
  get duplicate(): DuplicateIdentity | null {
    return this.#epoch.duplicate;
  }

  /** Sets this node's presence. It is safe to call often, because only changes are sent, at a limited rate. */
  announce(presence: PresenceBody): void {
    if (this.#options.scope.isClosed) return;
    const isFirst = !this.#announcer.announced;
    this.#announcer.announce(presence);
    // Start probing again now, because peers cannot respond to probes until they have this node's presence.
    if (isFirst) this.#probes.begin();
  }

  /**
   * Replaces the list of discovered broker URLs, best first. The bus keeps trying to connect to as many of them as `linksMax` allows. Part
   * of that limit is reserved for discovered brokers.
   */
  setFoundSeeds(urls: readonly string[]): void {
    if (!this.#options.scope.isClosed) this.#mesh.setFoundSeeds(urls);
  }

  /** Returns a live view of all other known nodes, by node ID. */
  peers(): ReadonlyMap<string, Peer> {
    return this.#peers.peers;
  }

  /** Returns how long a node has been down, or null if it is up or unknown. */
  awayMs(nodeId: string): number | null {
    const sinceMs = this.#peers.downSinceMs(nodeId);
    return sinceMs === null ? null : this.#options.clock.nowMs() - sinceMs;
  }

  /** Calls `listener` when a node comes up, changes, is suspected dead, or goes down. Returns a function that unsubscribes. */
  onPeer(listener: (event: PeerEvent) => void): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }

  /**
   * Sends a datagram. Datagrams are delivered at most once, and in any order. Returns true if this one was queued, which does not guarantee
   * delivery. Always returns false if `to` is this node. `body` must not be modified afterwards. Throws `too-large`.
   */
  send(to: string, kind: string, body: Uint8Array, options?: SendOptions): boolean {
    return !this.#options.scope.isClosed && this.#datagrams.send(to, kind, body, options) === "sent";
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

  handle(method: string, handler: RequestHandler): () => void {
    return this.#server.handle(method, handler);
  }

  /** Returns the status of all links to other brokers, including those that are down. */
  links(): readonly LinkStatus[] {
    return this.#mesh.status();
  }

  /** Returns the nodes with this cluster's name that seem to be online, but use a different cluster key. */
  keyMismatches(): readonly string[] {
    return this.nodesWithOtherKey().filter((nodeId) => this.peers().get(nodeId)?.up !== true);
  }

  /** Returns the nodes whose presence none of this node's keys can decrypt. They use a newer or older key, or the presence is forged. */
  nodesWithOtherKey(): readonly string[] {
    return this.#mesh.heard.mismatches;
  }

  /** Returns a node's verified public identity key, or null until the node's presence has arrived. */
  publicKeyOf(nodeId: string): Uint8Array | null {
    return this.#cipher.publicKeyOf(nodeId);
  }

  /** Replaces the valid cluster keys, and marks revoked nodes as down at once. `members` are the node IDs of the cluster. */
  setRing(ring: KeyRing, members: readonly string[]): void {
    this.#cipher.setRing(ring);
    this.#options.tls.certificate?.useRing(ring);
    this.#mesh.keysChanged(members, ring.revoked);
    this.#republish();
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

  respondUnauthenticated(nodeId: string, response: Uint8Array): void {
    this.#mesh.sendEverywhere(nodeId, unauthenticatedResponse(response));
  }

  counters(): Readonly<BusCounters> {
    return { ...this.#counters, droppedFragments: this.#datagrams.droppedFragments };
  }

  /** Counts the failure, and logs advice at most once a minute for each kind. `from` is the claimed sender. */
  #decryptFailed(fault: DecryptFailure, from?: string): void {
    const { clock, logger } = this.#options;
    this.#counters[FAILURE_COUNTERS[fault]] += 1;
    // The other failures need no action. Misdirected packets are normal after a restart, until the peers have the new presence.
    if (fault !== "wrong-key" || clock.nowMs() - this.#advisedMs < ADVICE_INTERVAL_MS) return;
    this.#advisedMs = clock.nowMs();
    logger.log("warn", WRONG_KEY_ADVICE, from === undefined ? {} : { from });
  }

  /** Republishes this node's presence, because the retained copy may be encrypted with a key that peers no longer have. */
  #republish(): void {
    this.#announcedKey = this.#cipher.inUse;
    this.#mesh.publishPresence();
  }

  /** Handles an inbox packet. Returns false for a wrong key or an unauthenticated request, so that the broker rate-limits the sender. */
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
    if (event.kind === "up") this.#mesh.reconnectNow(event.peer.presence?.broker ?? null);
    for (const listener of this.#listeners) listener(event);
  }

  /** Passes each message of a batch to `take`, and counts the rejected ones. */
  #takeEach(body: Uint8Array, take: (message: Uint8Array) => boolean): void {
    const messages = BATCH.tryDecode(body) ?? [];
    const unused = messages.filter((message) => !take(message)).length;
    this.#counters.droppedUnhandled += messages.length === 0 ? 1 : unused;
  }
}
