import type { Socket } from "node:net";
import type { ISubscriptionMap } from "mqtt";
import type { Context } from "../../../platform/async/context.ts";
import { Backoff } from "../../../platform/async/retry.ts";
import type { Timeout } from "../../../platform/async/scope.ts";
import { ForeignNodeError } from "../../tls/tls-client.ts";
import type { BrokerClient } from "../broker-client.ts";
import { type BusLimits, limitsAfterFailure, withLinkTimeout } from "../bus-limits.ts";
import type { Route } from "../datagrams/paths.ts";
import type { TlsPeer } from "../encryption/cluster-cipher.ts";
import { encodePublish } from "../mqtt-frames.ts";
import {
  type BrokerAddress,
  type BrokerClientOptions,
  disconnected,
  type LinkFault,
  type LinkStatus,
  openBrokerClient,
  parseBrokerUrl,
  toLinkFault,
} from "../open-broker-client.ts";
import { inboxTopic, presenceFilter, presenceTopic } from "../topics.ts";

export interface BrokerLinkOwner {
  /** Returns this node's presence message for the given connection. */
  presence(state: "up" | "down", connection: number, localAddress: string | null): Buffer;
  nextConnection(): number;
  /** False until this node has a presence to publish. */
  readonly announced: boolean;
  /** True if no link is up. */
  readonly isAlone: boolean;
  /** Called once the link is connected and subscribed, and the broker has delivered a test message. */
  linkUp(link: BrokerLink): void;
  /** Called when a connection ends or an attempt to connect fails. `wasUp` is false for a failed attempt and after `renew`. */
  linkDown(link: BrokerLink, wasUp: boolean): void;
  /** `isLive` is true if the message was just published, and false if the broker had retained it [MQTT-3.3.1-8]. */
  linkPresence(link: BrokerLink, topic: string, payload: Buffer, isLive: boolean): void;
  linkDatagram(payload: Buffer): void;
}

interface BrokerLinkOptions extends Context, BrokerClientOptions {
  /** The number that identifies this link's broker in path confirmations; see `PathHealth`. */
  readonly path: number;
  readonly cluster: string;
  readonly owner: BrokerLinkOwner;
}

/** Failures raise a link's timeouts. Once a connection has lasted this long, the raised timeouts are halved. */
const RELAX_MS = 10 * 60_000;
/** The test message that a link sends to this node's inbox, to check that the broker delivers. No datagram begins with this byte. */
export const ECHO = Buffer.from([0]);
/** A link drops its connection if the broker delivers no message for this many ping intervals in a row. */
const SILENT_PINGS_MAX = 2;
const NO_FAULT: LinkFault = { code: null, reason: "" };
const NOT_TRIED = disconnected("not connected yet");

/**
 * A connection to one broker. The link reconnects whenever the connection ends. Each attempt has its own `BrokerClient`, so messages queued
 * on one connection are never sent on the next.
 *
 * The state cycles through `waiting`, `connecting` and `up`. A link that leads to this node's own broker, or to a broker that is already
 * linked, is `parked`: it disconnects and retries much later.
 */
export class BrokerLink implements Route {
  readonly url: string;
  readonly path: number;
  readonly #options: BrokerLinkOptions;
  readonly #address: BrokerAddress | null;
  readonly #inbox: string;
  readonly #backoff: Backoff;
  /** The timer of the current state: the reconnect delay, the handshake timeout, or the wait before raised timeouts are lowered again. */
  readonly #stateTimeout: Timeout;
  /** The configured limits, or a copy with raised timeouts. */
  #limits: BusLimits;
  #state: "waiting" | "connecting" | "up" | "parked" | "closed" = "waiting";
  #client: BrokerClient | null = null;
  #socket: Socket | null = null;
  /** The number of ping responses since the broker last delivered a message. */
  #pings = 0;
  #fault = NOT_TRIED;
  #nodeId: string | null = null;
  #foreignNode: string | null = null;
  #upSinceMs = 0;
  #connection = 0;

  constructor(options: BrokerLinkOptions) {
    const { url, path, cluster, nodeId, limits, random } = options;
    this.url = url;
    this.path = path;
    this.#options = options;
    this.#address = parseBrokerUrl(url);
    this.#inbox = inboxTopic(cluster, nodeId);
    const late = { afterMs: limits.reconnectLateAfterMs, maxMs: limits.reconnectLateMs };
    this.#backoff = new Backoff(limits.reconnectMinMs, limits.reconnectMaxMs, random, late);
    this.#stateTimeout = options.scope.timeout();
    this.#limits = limits;
    if (this.#address === null) this.#fault = disconnected("not a valid mqtt:// or mqtts:// URL");
  }

  get up(): boolean {
    return this.#state === "up";
  }

  get status(): LinkStatus {
    const { url, nodeId, up } = this;
    return { url, nodeId, up, ...(up ? NO_FAULT : this.#fault) };
  }

  /**
   * The ID of the node that runs this broker; null for a site broker. It is kept while the link is down, and taken only
   * from the broker's certificate. Otherwise a broker could claim another node's ID, and this node would drop its real link to that node.
   */
  get nodeId(): string | null {
    return this.#nodeId;
  }

  get tlsPeer(): TlsPeer {
    return this.#socket && this.#options.tls.peerNodeId(this.#socket);
  }

  /** The node that runs this broker, if the last attempt to connect failed because that node uses a different cluster key. */
  get foreignNode(): string | null {
    return this.#foreignNode;
  }

  /** The number of the latest connection; see `PresenceMessage`. */
  get connection(): number {
    return this.#connection;
  }

  /** Returns the number of bytes queued for the broker. */
  backlogBytes(): number {
    return (this.#socket?.writableLength ?? 0) + (this.#client?.stream.writableLength ?? 0);
  }

  /** Connects immediately if the link is waiting to reconnect. */
  start(): void {
    if (this.#state !== "waiting" || this.#address === null) return;
    this.#backoff.reset();
    this.#connect(this.#address);
  }

  /** Sends a datagram. Returns false, and drops it, if the link is down or congested. */
  send(topic: string, payload: Buffer): boolean {
    if (this.#state !== "up" || this.#client?.disconnecting !== false || !this.#socket?.writable)
      return false;
    if (this.backlogBytes() > this.#options.limits.linkQueueBytesMax) return false;
    // Bypassing `mqtt` is safe, because it also writes only whole packets. But do not overtake the packets that it is still collecting.
    const { stream } = this.#client;
    (stream.writableCorked > 0 ? stream : this.#socket).write(encodePublish(topic, payload));
    return true;
  }

  /** Publishes this node's presence if the link is up. */
  publishPresence(state: "up" | "down"): void {
    const client = this.#client;
    if (client === null || this.#state !== "up") return;
    const { cluster, nodeId, owner } = this.#options;
    const payload = owner.presence(state, this.#connection, this.#socket?.localAddress ?? null);
    client.publish(presenceTopic(cluster, nodeId), payload, { qos: 1, retain: true }, () => undefined);
  }

  /** Disconnects without triggering the last will, and does not reconnect for `retryAfterMs`. */
  park(reason: string, retryAfterMs: number): void {
    if (this.#state === "closed" || this.#state === "parked") return;
    const wasUp = this.up;
    this.#state = "parked";
    this.#fault = disconnected(reason);
    this.#schedule(retryAfterMs);
    void this.#client?.close(true);
    this.#options.owner.linkDown(this, wasUp);
  }

  /** Reconnects, for example because the connection's last will carries an outdated epoch. */
  renew(): void {
    if (this.#state !== "up" && this.#state !== "connecting") return;
    this.#state = "waiting";
    this.#fault = disconnected("reconnecting");
    void this.#client?.close(true);
    this.#options.owner.linkDown(this, false);
    this.start();
  }

  /** Drops the connection abruptly, so that the broker publishes the last will. The link then reconnects. */
  break(reason: string): void {
    if (this.#client !== null) this.#abort(this.#client, disconnected(reason));
  }

  /** Reconnects a parked link now, without waiting for its retry delay. */
  unpark(): void {
    if (this.#state !== "parked") return;
    this.#stateTimeout.cancel();
    this.#state = "waiting";
    this.start();
  }

  get parked(): boolean {
    return this.#state === "parked";
  }

  /** Closes the link permanently. With `announceDown`, it first announces that this node is down. Resolves within a second. */
  async close(announceDown: boolean): Promise<void> {
    if (announceDown) this.publishPresence("down");
    this.#stateTimeout.cancel();
    this.#state = "closed";
    this.#fault = disconnected("closed");
    await this.#client?.close(announceDown);
  }

  #connect(address: BrokerAddress): void {
    this.#stateTimeout.cancel();
    this.#state = "connecting";
    this.#connection = this.#options.owner.nextConnection();
    const { cluster, nodeId, owner, clock } = this.#options;
    const startMs = clock.nowMs();
    let wasAccepted = false;
    const payload = owner.presence("down", this.#connection, null);
    const will = { topic: presenceTopic(cluster, nodeId), payload, qos: 1, retain: true } as const;
    const { socket, client } = openBrokerClient({ ...this.#options, limits: this.#limits }, address, will);
    this.#socket = socket;
    this.#client = client;
    this.#foreignNode = null;
    socket.once("connect", () => {
      wasAccepted = true;
    });
    client.on("connect", () => this.#handshake(client));
    client.on("message", (topic, payload, { retain }) => this.#receive(client, topic, payload, !retain));
    client.on("packetreceive", ({ cmd }) => {
      if (cmd === "pingresp" && this.#client === client && this.#state === "up") this.#checkDelivery(client);
    });
    client.on("error", (error) => {
      if (error instanceof ForeignNodeError) this.#foreignNode = error.nodeId;
      this.#noteFault(client, toLinkFault(error));
    });
    client.on("close", () => this.#ended(client, wasAccepted, clock.nowMs() - startMs));
  }

  /**
   * Finds out which node runs the broker, and sends a test message. The link reads and publishes presence only after this handshake, so
   * that a link that turns out to be redundant leaves no presence on the broker.
   */
  #handshake(client: BrokerClient): void {
    if (this.#client !== client || this.#state !== "connecting") return;
    this.#nodeId = this.tlsPeer;
    this.#stateTimeout.set(this.#limits.connectTimeoutMs, () => this.#giveUp(client));
    this.#subscribe(client, { [this.#inbox]: { qos: 0 } }, () => client.publish(this.#inbox, ECHO));
  }

  #becomeUp(client: BrokerClient): void {
    const { clock, owner, cluster, limits } = this.#options;
    this.#stateTimeout.cancel();
    this.#state = "up";
    this.#fault = NO_FAULT;
    this.#upSinceMs = clock.nowMs();
    // If failures raised the timeouts, halve them later. That needs a reconnect, because the keep-alive is set at connect [MQTT-3.1.2-23].
    if (this.#limits !== limits)
      this.#stateTimeout.set(RELAX_MS, () => {
        this.#limits = withLinkTimeout(limits, this.#limits.connectTimeoutMs / 2);
        this.renew();
      });
    owner.linkUp(this);
    // `linkUp` may have parked this link.
    if (!this.up) return;
    this.#subscribe(client, { [presenceFilter(cluster)]: { qos: 1 } });
    if (owner.announced) this.publishPresence("up");
  }

  /** Subscribes to `filters` and then calls `granted`. Ends the connection if the broker refuses the subscription. */
  #subscribe(client: BrokerClient, filters: ISubscriptionMap, granted?: () => void): void {
    client.subscribe(filters, (error, grants) => {
      // If this node is closing the connection, the real reason is already recorded.
      if (this.#client !== client || client.disconnecting) return;
      const refused = grants?.find(({ qos }) => qos > 2);
      const reason = error?.message ?? `the broker rejected the subscription to ${refused?.topic}`;
      if (error === null && refused === undefined) granted?.();
      else this.#abort(client, disconnected(reason));
    });
  }

  /**
   * Checks that the broker still delivers messages. Call this for each ping response. A broker can answer every ping and still forward
   * nothing, because of its ACL, a full queue or a partial hang. So if nothing arrived between two pings, the link sends a test message.
   */
  #checkDelivery(client: BrokerClient): void {
    const silentPings = this.#pings++;
    if (silentPings >= SILENT_PINGS_MAX) this.#giveUp(client);
    else if (silentPings > 0) client.publish(this.#inbox, ECHO);
  }

  /** Ends a connection on which the broker delivers nothing. */
  #giveUp(client: BrokerClient): void {
    const { login, nodeId } = this.#options;
    const acl = login === null ? "" : `, and whether its ACL allows the user ${login.user || nodeId}`;
    const reason = `the broker accepts messages but delivers none: check whether it is overloaded${acl}`;
    this.#abort(client, disconnected(reason));
  }

  #abort(client: BrokerClient, fault: LinkFault): void {
    this.#noteFault(client, fault);
    void client.close(false);
  }

  #receive(client: BrokerClient, topic: string, payload: Buffer, isLive: boolean): void {
    if (this.#client !== client || this.#state === "closed" || this.#state === "parked") return;
    const { owner } = this.#options;
    this.#pings = 0;
    if (topic === this.#inbox) {
      if (!payload.equals(ECHO)) owner.linkDatagram(payload);
      else if (this.#state === "connecting") this.#becomeUp(client);
    } else {
      owner.linkPresence(this, topic, payload, isLive);
    }
  }

  #noteFault(client: BrokerClient, fault: LinkFault): void {
    if (this.#client !== client) return;
    // Once this node has ended the connection, further errors from `mqtt` are side effects and must not replace the real reason.
    if (this.#state === "connecting" || this.#state === "up") this.#fault = fault;
  }

  #ended(client: BrokerClient, wasAccepted: boolean, lastedMs: number): void {
    if (this.#client !== client) return;
    const wasUp = this.up;
    this.#client = null;
    this.#socket = null;
    if (this.#state === "closed" || this.#state === "parked") return;
    this.#state = "waiting";
    const { clock, limits, owner } = this.#options;
    this.#limits = limitsAfterFailure(limits, this.#limits, { wasAccepted, lastedMs });
    if (this.#fault === NO_FAULT) this.#fault = disconnected("the broker closed the connection");
    if (this.#fault === NOT_TRIED)
      this.#fault = disconnected(
        "the broker closed the connection without responding (use mqtts:// if it requires TLS)",
      );
    // Reset the backoff only after a lasting connection. Otherwise a broker that drops each connection would get ten attempts a second.
    if (wasUp && clock.nowMs() - this.#upSinceMs > limits.reconnectMaxMs) this.#backoff.reset();
    // Retry sooner if no link is up, except to a node with another cluster key: it cannot help, and each try costs both sides a handshake.
    const isUrgent = owner.isAlone && this.#foreignNode === null;
    this.#schedule(this.#backoff.nextMs(isUrgent ? limits.reconnectAloneMaxMs : undefined));
    owner.linkDown(this, wasUp);
  }

  #schedule(delayMs: number): void {
    this.#stateTimeout.set(delayMs, () => {
      if (this.#state === "parked") this.#state = "waiting";
      if (this.#state === "waiting" && this.#address !== null) this.#connect(this.#address);
    });
  }
}
