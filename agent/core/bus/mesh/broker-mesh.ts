import type { Context } from "../../../platform/async/context.ts";
import { randomHex } from "../../../platform/random.ts";
import type { TlsClient } from "../../tls/tls-client.ts";
import type { EmbeddedBroker } from "../broker/embedded-broker.ts";
import { OWN_BROKER_PATH, type PathHealth, type Route } from "../datagrams/paths.ts";
import type { TlsPeer } from "../encryption/cluster-cipher.ts";
import { type BrokerLogin, type LinkStatus, parseBrokerUrl } from "../open-broker-client.ts";
import { OWN_CONNECTION, type PresenceMessage } from "../presence.ts";
import { inboxTopic, presenceFilter, presenceTopic } from "../topics.ts";
import { requestUnauthenticated, type UnauthenticatedRequest } from "../unauthenticated-request.ts";
import type { Announcer } from "./announcer.ts";
import { BrokerLink, type BrokerLinkOwner, ECHO } from "./broker-link.ts";
import type { Epoch } from "./epoch.ts";
import { HeardPresence, type HeardPresenceOptions } from "./heard-presence.ts";
import { OWN_BROKER, type PeerTable } from "./peer-table.ts";

const HOUSEKEEPING_MS = 5_000;

const CLIENT_SECRET_BYTES = 32;

interface BrokerMeshOptions extends Context, Omit<HeardPresenceOptions, "brokerOwner" | "onOwnPresence"> {
  readonly tls: TlsClient;
  readonly cluster: string;
  readonly epoch: Epoch;
  readonly seeds: readonly string[];
  readonly logins?: ReadonlyMap<string, BrokerLogin>;
  readonly broker: EmbeddedBroker | null;
  readonly announcer: Announcer;
  readonly health: PathHealth;
  /** Handles a packet that arrived in this node's inbox on any broker. */
  readonly receive: (payload: Buffer, tlsPeer: TlsPeer) => boolean;
}

/**
 * Manages this node's own broker and its links to other brokers. It decides which links to keep, and finds the routes to a peer. A route
 * goes through the peer's broker (one hop), this node's broker (also one hop), or any other broker to which both nodes are connected.
 */
export class BrokerMesh implements BrokerLinkOwner {
  readonly heard: HeardPresence;
  readonly #options: BrokerMeshOptions;
  readonly #links = new Map<string, BrokerLink>();
  /** A random secret that makes the links' MQTT client IDs unguessable; see `linkClientId`. */
  readonly #clientSecret: string;
  #found: readonly string[] = [];
  #nextPath = OWN_BROKER_PATH + 1;
  #connections = OWN_CONNECTION;

  constructor(options: BrokerMeshOptions) {
    this.#options = options;
    this.heard = new HeardPresence({
      ...options,
      brokerOwner: (name) => this.#links.get(name)?.nodeId,
      onOwnPresence: (message, isLive) => this.#checkOwnPresence(message, isLive),
    });
    this.#clientSecret = randomHex(options.random, CLIENT_SECRET_BYTES);
    options.scope.defer(() => {
      this.#publishOwn("down");
      return Promise.all([...this.#links.values()].map((link) => link.close(true)));
    });
  }

  start(): void {
    const { broker, cluster, nodeId, scope, receive } = this.#options;
    // Ignore `ECHO`, a link's test message. It arrives here if one of this node's links leads back to this node's own broker.
    broker?.subscribe(
      inboxTopic(cluster, nodeId),
      (_topic, payload, tlsPeer) => payload.equals(ECHO) || receive(payload, tlsPeer),
    );
    broker?.subscribe(presenceFilter(cluster), (topic, payload) => {
      this.heard.hear(OWN_BROKER, topic, payload, true);
      return true;
    });
    scope.every(HOUSEKEEPING_MS, () => this.#housekeep(), "now");
  }

  get announced(): boolean {
    return this.#options.announcer.announced && !this.#options.epoch.isOvertaken;
  }

  get isAlone(): boolean {
    return this.#findUp(() => true) === undefined;
  }

  /** Yields the connected routes to a node, shortest first. */
  *routesTo(nodeId: string): Generator<Route> {
    const { broker, cluster, peers } = this.#options;
    const direct = this.#findUp((link) => link.nodeId === nodeId || peers.isHome(nodeId, link.url));
    if (direct !== undefined) yield direct;
    if (broker?.serves(inboxTopic(cluster, nodeId)) === true) yield broker;
    for (const link of this.#links.values()) {
      if (link !== direct && link.up && peers.isPresent(nodeId, link.url)) yield link;
    }
  }

  /** Returns the route through this broker, or null if its link is down. */
  routeOver(name: string): Route | null {
    const link = this.#links.get(name);
    return link?.up === true ? link : null;
  }

  status(): readonly LinkStatus[] {
    return [...this.#links.values()].map((link) => link.status);
  }

  /** Publishes this node's current presence on every broker. */
  publishPresence(): void {
    if (!this.announced) return;
    for (const link of this.#links.values()) link.publishPresence("up");
    this.#publishOwn("up");
  }

  /** Call this after an epoch change. Reconnects all links, so that their presence and last wills carry the new epoch. */
  renewLinks(): void {
    for (const link of this.#links.values()) link.renew();
    this.#publishOwn("up");
  }

  setFoundSeeds(urls: readonly string[]): void {
    this.#found = urls;
    this.refresh();
  }

  /** Opens the links that are needed now, and closes the others. Call this when peers change. */
  refresh(): void {
    if (this.#options.scope.isClosed) return;
    const { seeds, limits, clock, broker, peers } = this.#options;
    const triedSinceMs = clock.nowMs() - limits.deadBrokerRetryMs;
    const wanted = wantedBrokers({
      seeds,
      ownUrl: broker?.url ?? null,
      peers,
      triedSinceMs,
      // List the connected URLs first, so that a working link is not replaced by a link to another URL of the same broker.
      found: [...this.#serving(), ...this.#found],
      max: limits.linksMax,
    });
    for (const [url, link] of this.#links) {
      if (wanted.has(url)) continue;
      this.#links.delete(url);
      void link.close(false);
      this.linkDown(link, false);
    }
    for (const url of wanted) {
      if (this.#links.has(url)) continue;
      const login = this.#options.logins?.get(url) ?? null;
      const path = this.#nextPath++;
      const clientSecret = this.#clientSecret;
      const link = new BrokerLink({ ...this.#options, url, login, path, clientSecret, owner: this });
      this.#links.set(url, link);
      link.start();
    }
  }

  /** Reconnects to this broker immediately, because its node has just come up. */
  reconnectNow(brokerUrl: string | null): void {
    if (brokerUrl !== null) this.#links.get(brokerUrl)?.start();
  }

  /** Sends to a node through every connected broker. Use this if the node's presence cannot be decrypted, so that no route is known. */
  sendEverywhere(nodeId: string, payload: Buffer): void {
    const inbox = inboxTopic(this.#options.cluster, nodeId);
    this.#options.broker?.publish(inbox, payload);
    for (const link of this.#links.values()) link.send(inbox, payload);
  }

  /** Sends `request` through each broker that has nodes with another cluster key, in turn. Resolves with the first response, or null. */
  async requestUnauthenticated<Result>(request: UnauthenticatedRequest<Result>): Promise<Result | null> {
    const { logins, broker } = this.#options;
    for (const name of this.heard.brokersWithOtherKey) {
      const url = name === OWN_BROKER ? (broker?.localUrl ?? "") : name;
      const login = logins?.get(name) ?? null;
      const response = await requestUnauthenticated(url, { ...this.#options, login }, request);
      if (response !== null) return response;
    }
    return null;
  }

  /** Call this after the cluster keys have changed. `members` are the node IDs of the cluster. */
  keysChanged(members: readonly string[], revoked: readonly string[]): void {
    const { broker, peers, clock } = this.#options;
    broker?.disconnectOutdated(members);
    // A non-member's key may now be invalid. Force a new TLS handshake with its broker, or that broker would keep getting our presence.
    for (const link of this.#links.values())
      if (link.nodeId !== null && !members.includes(link.nodeId))
        link.break("the node is not in the cluster");
    for (const nodeId of revoked)
      for (const name of peers.brokersOf(nodeId)) peers.forgetStatement(name, nodeId, clock.nowMs());
    // With the new keys, retry the presence messages that could not be decrypted and the brokers that refused this node.
    for (const name of this.heard.readAgain()) this.#links.get(name)?.start();
  }

  presence(state: "up" | "down", connection: number, localAddress: string | null): Buffer {
    const { announcer, cipher } = this.#options;
    return cipher.encryptPresence(announcer.message(state, connection, localAddress));
  }

  nextConnection(): number {
    return ++this.#connections;
  }

  linkUp(link: BrokerLink): void {
    this.#options.logger.log("info", "Connected to a broker.", { url: link.url });
    this.#parkIfRedundant(link);
    this.#options.onClaims();
  }

  #parkIfRedundant(link: BrokerLink): void {
    const { nodeId, limits } = this.#options;
    // Parking triggers no last will, so republish to replace any presence that the link left on the broker.
    const first = this.#findUp((other) => other !== link && other.nodeId === link.nodeId);
    if (link.nodeId === nodeId) {
      link.park("this is the node's own broker", limits.redundantRetryMs);
      this.#publishOwn("up");
    } else if (link.nodeId !== null && first !== undefined) {
      link.park(`same broker as ${first.url}`, limits.redundantRetryMs);
      if (this.announced) first.publishPresence("up");
    }
  }

  linkDown(link: BrokerLink, wasUp: boolean): void {
    const { logger, health } = this.#options;
    if (wasUp && !link.parked) {
      logger.log("info", "Lost the connection to a broker.", { url: link.url, reason: link.status.reason });
    }
    health.forgetPath(link.path);
    this.heard.forgetBroker(link.url);
    if (link.foreignNode !== null) this.heard.refusedBy(link.url, link.foreignNode);
    // If that was the last working link, reconnect the others now instead of waiting for their backoff.
    if (wasUp && this.isAlone) for (const other of this.#links.values()) if (other !== link) other.start();
    if (link.nodeId === null || link.parked || this.#findUp(({ nodeId }) => nodeId === link.nodeId)) return;
    for (const other of this.#links.values()) if (other.nodeId === link.nodeId) other.unpark();
  }

  linkPresence(link: BrokerLink, topic: string, payload: Buffer, isLive: boolean): void {
    this.heard.hear(link.url, topic, payload, isLive);
  }

  linkDatagram(payload: Buffer): void {
    // Pass no TLS peer, because the broker forwards messages from anyone.
    this.#options.receive(payload, null);
  }

  #findUp(isWanted: (link: BrokerLink) => boolean): BrokerLink | undefined {
    for (const link of this.#links.values()) if (link.up && isWanted(link)) return link;
    return undefined;
  }

  /** Yields the URLs of the connected links to brokers whose node is up. */
  *#serving(): Generator<string> {
    const { peers } = this.#options.peers;
    for (const { up, nodeId, url } of this.#links.values())
      if (up && nodeId !== null && peers.get(nodeId)?.up === true) yield url;
  }

  /** Republishes this node's presence if a broker's copy is wrong, for example a replayed message or the last will of an old connection. */
  #checkOwnPresence(message: PresenceMessage | null, isLive: boolean): void {
    const { epoch, announcer } = this.#options;
    if (this.#options.scope.isClosed) return;
    if (message === null) {
      // The broker holds no valid presence for this node. Republish it for the nodes that subscribe later.
      announcer.repeatSlowly();
      return;
    }
    epoch.hear(message, isLive);
    if (epoch.isOvertaken) return;
    const isTrue = message.up && message.epoch === epoch.current && this.#isOpen(message.connection);
    if (!isTrue) announcer.repeat();
  }

  #isOpen(connection: number): boolean {
    // Accept any open link: if two URLs lead to the same broker, the retained message may have come through either one.
    return (
      connection === OWN_CONNECTION || this.#findUp((link) => link.connection === connection) !== undefined
    );
  }

  #publishOwn(state: "up" | "down"): void {
    const { broker, cluster, nodeId, logger } = this.#options;
    if (broker === null || !this.announced) return;
    broker
      .publishRetained(presenceTopic(cluster, nodeId), this.presence(state, OWN_CONNECTION, null))
      .catch((error: unknown) => {
        logger.log("warn", "Failed to publish this node's presence to its own broker.", { error });
      });
  }

  #housekeep(): void {
    const { clock, peers, limits } = this.#options;
    peers.forgetPeers(clock.nowMs() - limits.forgetPeerMs);
    this.refresh();
  }
}

/** The share of links reserved for discovered brokers. Even if many peers are known, other nodes may be only on a discovered broker. */
const FOUND_SHARE = 1 / 4;

/**
 * Returns at most `max` broker URLs to link to, in this order: the seeds, the brokers of nodes that are up, the brokers of nodes that went
 * down after `triedSinceMs`, and discovered brokers. Within each group of nodes, spares come last.
 */
export function wantedBrokers(from: {
  readonly seeds: readonly string[];
  /** The URL of this node's own broker, which is never linked to; null if there is none. */
  readonly ownUrl: string | null;
  readonly peers: PeerTable;
  readonly triedSinceMs: number;
  readonly found: readonly string[];
  readonly max: number;
}): ReadonlySet<string> {
  const ranked: { readonly url: string; readonly rank: number }[] = [];
  for (const peer of from.peers.peers.values()) {
    const url = peer.presence?.broker ?? null;
    if (url === null || parseBrokerUrl(url) === null) continue;
    const downSinceMs = from.peers.downSinceMs(peer.nodeId);
    if (downSinceMs !== null && downSinceMs < from.triedSinceMs) continue;
    ranked.push({ url, rank: (peer.up ? 0 : 2) + (peer.presence?.role === "spare" ? 1 : 0) });
  }
  ranked.sort((a, b) => a.rank - b.rank);
  const isOther = (url: string): boolean => url !== from.ownUrl;
  const known = new Set([...from.seeds, ...ranked.map(({ url }) => url)].filter(isOther));
  const found = from.found.filter((url) => isOther(url) && !known.has(url));
  const kept = Math.min(found.length, Math.floor(from.max * FOUND_SHARE));
  return new Set([...[...known].slice(0, from.max - kept), ...found].slice(0, from.max));
}
