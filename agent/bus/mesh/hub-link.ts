import type { Socket } from "node:net";
import type { ISubscriptionMap, MqttClient } from "mqtt";
import { Backoff } from "../../platform/async/retry.ts";
import type { Scope, Timeout } from "../../platform/async/scope.ts";
import type { Clock } from "../../platform/clock.ts";
import { systemErrorCode } from "../../platform/files/directory.ts";
import type { Random } from "../../platform/random.ts";
import { ForeignNodeError, type TlsClient } from "../../tls/tls-client.ts";
import type { BusLimits } from "../bus-limits.ts";
import type { LinkStatus, Route } from "../datagrams/choose-routes.ts";
import { encodePublish } from "../mqtt-frames.ts";
import { endOf, type HubAddress, type HubLogin, openHubClient, parseHubUrl } from "../open-hub-client.ts";
import type { Session } from "../presence.ts";
import type { TlsPeer } from "../seal/seal.ts";
import { HUB_TOPIC, inboxTopic, isNodeId, presenceFilter, presenceTopic } from "../topics.ts";
import { LinkTimeouts } from "./link-timeouts.ts";
import { HubProbe, isEcho } from "./presence-probes.ts";

/** What a link asks of its owner and tells it. */
export interface HubLinkOwner {
  /** Our presence as this hub shall hold it, said over the connection of this number. */
  presence(state: "up" | "down", connection: number, localAddress: string | null): Buffer;
  /** The number of a connection that is about to be made. */
  nextConnection(): number;
  /** False until there is something to announce. */
  readonly announced: boolean;
  /** No hub is connected. */
  readonly isAlone: boolean;
  /** Connected and subscribed, and the hub delivers. */
  linkUp(link: HubLink): void;
  /** A connection ended, or (`wasUp` false) an attempt failed; called at once when the socket closes. */
  linkDown(link: HubLink, wasUp: boolean): void;
  /** It is known whose broker the hub is. */
  linkOwner(link: HubLink): void;
  /** `isLive`: published now; else the hub has kept it [MQTT-3.3.1-8]. */
  linkPresence(link: HubLink, topic: string, payload: Buffer, isLive: boolean): void;
  linkDatagram(payload: Buffer): void;
}

interface HubLinkOptions {
  readonly url: string;
  /** Null: it takes anybody. */
  readonly login: HubLogin | null;
  /** Its number among the paths of this node. */
  readonly path: number;
  readonly cluster: string;
  readonly nodeId: string;
  readonly session: Session;
  /** See `openHubClient`. */
  readonly clientSecret: string;
  readonly tls: TlsClient;
  readonly limits: BusLimits;
  readonly scope: Scope;
  readonly clock: Clock;
  readonly random: Random;
  readonly owner: HubLinkOwner;
}

/** After this long on one connection, raised timeouts are halved. */
const RELAX_MS = 10 * 60_000;

/** Why a link is down. */
type LinkFault = Pick<LinkStatus, "code" | "reason">;

const NO_FAULT: LinkFault = { code: null, reason: "" };
const NOT_TRIED = disconnected("not connected yet");

function disconnected(reason: string): LinkFault {
  return { code: "disconnected", reason };
}

function faultOf(error: Error): LinkFault {
  const reason = error.message || String(error);
  // The package `mqtt` gives its two timeouts no code.
  const isTimeout =
    reason === "connack timeout" || reason === "Keepalive timeout" || systemErrorCode(error) === "ETIMEDOUT";
  return { code: isTimeout ? "unresponsive" : "disconnected", reason };
}

/**
 * A connection to one hub, made again whenever it ends. Each attempt has its own `MqttClient`: nothing that one
 * connection queued is ever sent on the next.
 *
 *     waiting -> connecting -> up -> waiting -> ...      parked: a hub that another link serves, tried again late
 */
export class HubLink implements Route {
  readonly url: string;
  readonly path: number;
  readonly #options: HubLinkOptions;
  readonly #address: HubAddress | null;
  readonly #inbox: string;
  readonly #backoff: Backoff;
  /** Ends the present state: the wait, the handshake, or the time with raised timeouts. */
  readonly #stateTimeout: Timeout;
  readonly #timeouts: LinkTimeouts;
  #state: "waiting" | "connecting" | "up" | "parked" | "closed" = "waiting";
  #client: MqttClient | null = null;
  #socket: Socket | null = null;
  #probe: HubProbe | null = null;
  #fault = NOT_TRIED;
  #nodeId: string | null = null;
  #foreignNode: string | null = null;
  #upSinceMs = 0;
  #unacked = 0;
  #connection = 0;

  constructor(options: HubLinkOptions) {
    const { url, path, cluster, nodeId, limits, random } = options;
    this.url = url;
    this.path = path;
    this.#options = options;
    this.#address = parseHubUrl(url);
    this.#inbox = inboxTopic(cluster, nodeId);
    const late = { afterMs: limits.reconnectLateAfterMs, maxMs: limits.reconnectLateMs };
    this.#backoff = new Backoff(limits.reconnectMinMs, limits.reconnectMaxMs, random, late);
    this.#stateTimeout = options.scope.timeout();
    this.#timeouts = new LinkTimeouts(limits);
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
   * Whose embedded broker this is, or was before it went down; null for a site broker. Where nodes have certificates, nothing else tells it:
   * who took a hub for another node's would give up the way to that one.
   */
  get nodeId(): string | null {
    return this.#nodeId;
  }

  get tlsPeer(): TlsPeer {
    return this.#socket && this.#options.tls.nodeBehind(this.#socket);
  }

  /** The node whose embedded broker this is, if that has another cluster key than we. */
  get foreignNode(): string | null {
    return this.#foreignNode;
  }

  /** Number of the connection made last; see `PresenceMessage`. */
  get connection(): number {
    return this.#connection;
  }

  /** Address and port at which the hub sees us; empty without a connection. */
  get localEnd(): string {
    return this.#socket === null ? "" : endOf(this.#socket.localAddress, this.#socket.localPort);
  }

  /** Bytes waiting in the socket. */
  backlogBytes(): number {
    return this.#socket?.writableLength ?? 0;
  }

  /** Connects now, unless it is connected or parked. */
  start(): void {
    if (this.#state !== "waiting" || this.#address === null) return;
    this.#backoff.reset();
    this.#connect(this.#address);
  }

  /** Sends a datagram. False if the link is not up or its socket is full; it is dropped then. */
  send(topic: string, payload: Buffer): boolean {
    if (this.#state !== "up" || this.#client?.disconnecting !== false || !this.#socket?.writable)
      return false;
    if (this.backlogBytes() > this.#options.limits.linkQueueBytesMax) return false;
    // Past `mqtt`, which writes each of its packets as a whole, too.
    this.#socket.write(encodePublish(topic, payload));
    return true;
  }

  /** Puts our presence on the hub, if the link is up. */
  publishPresence(state: "up" | "down"): void {
    const client = this.#client;
    if (client === null || this.#state !== "up") return;
    const { cluster, nodeId, owner, limits } = this.#options;
    if (this.#unacked >= limits.presenceUnackedMax) {
      this.#noteFault(client, { code: "unresponsive", reason: "the broker is not acknowledging messages" });
      void this.#end(false);
      return;
    }
    this.#unacked += 1;
    const payload = owner.presence(state, this.#connection, this.#socket?.localAddress ?? null);
    client.publish(presenceTopic(cluster, nodeId), payload, { qos: 1, retain: true }, () => {
      if (this.#client === client) this.#unacked -= 1;
    });
  }

  /** Ends the connection, without a will, and stays away for `retryAfterMs`. */
  park(reason: string, retryAfterMs: number): void {
    if (this.#state === "closed" || this.#state === "parked") return;
    const wasUp = this.up;
    this.#state = "parked";
    this.#fault = disconnected(reason);
    this.#schedule(retryAfterMs);
    void this.#end(true);
    this.#options.owner.linkDown(this, wasUp);
  }

  /** Makes the connection anew, if there is one: its will speaks with a session that is not ours any more. */
  renew(): void {
    if (this.#state !== "up" && this.#state !== "connecting") return;
    this.#state = "waiting";
    this.#fault = disconnected("reconnecting");
    void this.#end(true);
    this.#options.owner.linkDown(this, false);
    this.start();
  }

  /** Ends the connection as a broken cable does, so that its will speaks; then it is made again. */
  break(reason: string): void {
    if (this.#client === null) return;
    this.#noteFault(this.#client, disconnected(reason));
    void this.#end(false);
  }

  /** Ends a parked state early. */
  unpark(): void {
    if (this.#state !== "parked") return;
    this.#stateTimeout.cancel();
    this.#state = "waiting";
    this.start();
  }

  get parked(): boolean {
    return this.#state === "parked";
  }

  /** Says goodbye if `farewell`, and ends for good. Resolves when the socket is closed, within the time given. */
  async close(farewell: boolean): Promise<void> {
    if (farewell) this.publishPresence("down");
    this.#stateTimeout.cancel();
    this.#state = "closed";
    this.#fault = disconnected("closed");
    await this.#end(farewell);
  }

  /** Ends the connection: with DISCONNECT after what is unacknowledged, or at once, which lets the will speak. */
  async #end(orderly: boolean): Promise<void> {
    const client = this.#client;
    const socket = this.#socket;
    if (client === null || socket === null || socket.destroyed) return;
    const closed = new Promise<void>((resolve) => socket.once("close", () => resolve()));
    const { clock, limits } = this.#options;
    const deadline = clock.setTimer(limits.closeTimeoutMs, () => socket.destroy());
    client.end(!orderly || !client.connected);
    await closed;
    deadline.cancel();
  }

  #connect(address: HubAddress): void {
    this.#stateTimeout.cancel();
    this.#state = "connecting";
    this.#connection = this.#options.owner.nextConnection();
    const { cluster, nodeId, owner, clock } = this.#options;
    const attempt = { startMs: clock.nowMs(), wasAccepted: false };
    const { socket, client } = openHubClient({
      ...{ ...this.#options, address, limits: this.#timeouts.limits },
      will: {
        topic: presenceTopic(cluster, nodeId),
        payload: owner.presence("down", this.#connection, null),
        ...{ qos: 1, retain: true },
      },
    });
    this.#socket = socket;
    this.#client = client;
    this.#probe = null;
    this.#unacked = 0;
    this.#foreignNode = null;
    socket.once("connect", () => {
      attempt.wasAccepted = true;
    });
    client.on("connect", () => this.#begin(client));
    client.on("message", (topic, payload, { retain }) => this.#receive(client, topic, payload, !retain));
    client.on("packetreceive", ({ cmd }) => {
      if (cmd === "pingresp" && this.#client === client && this.#probe?.pinged() === false)
        this.#giveUp(client);
    });
    client.on("error", (error) => {
      if (error instanceof ForeignNodeError) this.#foreignNode = error.nodeId;
      this.#noteFault(client, faultOf(error));
    });
    client.on("close", () => this.#ended(client, attempt.wasAccepted, clock.nowMs() - attempt.startMs));
  }

  /**
   * Asks whose hub it is, and whether it delivers. What it says of others counts from then on, and nothing is said of us before: a link
   * that is given up, because another one leads to the same hub, leaves nothing behind.
   */
  #begin(client: MqttClient): void {
    if (this.#client !== client || this.#state !== "connecting") return;
    this.#nodeId = this.tlsPeer;
    this.#stateTimeout.set(this.#timeouts.limits.connectTimeoutMs, () => this.#giveUp(client));
    this.#subscribe(client, { [HUB_TOPIC]: { qos: 1 }, [this.#inbox]: { qos: 0 } }, () => {
      this.#probe = new HubProbe((payload) => client.publish(this.#inbox, payload));
    });
  }

  #becomeUp(client: MqttClient): void {
    const { clock, owner, cluster } = this.#options;
    this.#stateTimeout.cancel();
    this.#state = "up";
    this.#fault = NO_FAULT;
    this.#upSinceMs = clock.nowMs();
    // The keepalive is fixed for the life of a connection [MQTT-3.1.2-23], so it takes a new one to shorten it again.
    if (this.#timeouts.isRaised)
      this.#stateTimeout.set(RELAX_MS, () => {
        this.#timeouts.relax();
        this.renew();
      });
    owner.linkUp(this);
    // It may have been parked by that.
    if (!this.up) return;
    this.#subscribe(client, { [presenceFilter(cluster)]: { qos: 1 } });
    if (owner.announced) this.publishPresence("up");
  }

  /** Ends the connection if the hub refuses. */
  #subscribe(client: MqttClient, filters: ISubscriptionMap, granted?: () => void): void {
    client.subscribe(filters, (error, grants) => {
      // Why we end a connection is known: that it has ended is no reason.
      if (this.#client !== client || client.disconnecting) return;
      const refused = grants?.find(({ qos }) => qos > 2);
      if (error === null && refused === undefined) {
        granted?.();
        return;
      }
      this.#noteFault(
        client,
        disconnected(error?.message ?? `the broker rejected the subscription to ${refused?.topic}`),
      );
      void this.#end(false);
    });
  }

  /** Ends a connection on which nothing is delivered. */
  #giveUp(client: MqttClient): void {
    const { login, nodeId } = this.#options;
    const known = login === null ? "" : `, and whether its ACL allows the user ${login.user || nodeId}`;
    this.#noteFault(
      client,
      disconnected(`the broker accepts messages but delivers none: check whether it is overloaded${known}`),
    );
    void this.#end(false);
  }

  #receive(client: MqttClient, topic: string, payload: Buffer, isLive: boolean): void {
    if (this.#client !== client || this.#state === "closed" || this.#state === "parked") return;
    const { owner, tls } = this.#options;
    this.#probe?.delivered();
    if (topic === this.#inbox) {
      if (!isEcho(payload)) owner.linkDatagram(payload);
      else if (this.#state === "connecting") this.#becomeUp(client);
    } else if (topic === HUB_TOPIC) {
      if (tls.certificate !== null) return;
      const text = payload.toString("latin1");
      this.#nodeId = isNodeId(text) ? text : null;
      owner.linkOwner(this);
    } else {
      owner.linkPresence(this, topic, payload, isLive);
    }
  }

  #noteFault(client: MqttClient, fault: LinkFault): void {
    if (this.#client !== client) return;
    // Errors that `mqtt` reports after this node ended the connection explain nothing.
    if (this.#state === "connecting" || this.#state === "up") this.#fault = fault;
  }

  #ended(client: MqttClient, wasAccepted: boolean, lastedMs: number): void {
    if (this.#client !== client) return;
    const wasUp = this.up;
    this.#client = null;
    this.#socket = null;
    if (this.#state === "closed" || this.#state === "parked") return;
    this.#state = "waiting";
    this.#timeouts.failed({ wasAccepted, lastedMs });
    if (this.#fault === NO_FAULT) this.#fault = disconnected("the broker closed the connection");
    if (this.#fault === NOT_TRIED)
      this.#fault = disconnected(
        "the broker closed the connection without responding (use mqtts:// if it requires TLS)",
      );
    const { clock, limits, owner } = this.#options;
    // A hub that takes us and throws us out at once must not be asked ten times a second.
    if (wasUp && clock.nowMs() - this.#upSinceMs > limits.reconnectMaxMs) this.#backoff.reset();
    // A node with another cluster key has nothing for us, and each attempt costs both sides a handshake.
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
