import type { Socket } from "node:net";
import type { Clock } from "../../../platform/clock.ts";
import { TrivetError } from "../../../platform/trivet-error.ts";
import type { MemberCertificate } from "../../tls/node-certificate.ts";
import type { BusLimits } from "../bus-limits.ts";
import { DIRECT_DATAGRAM } from "../encryption/cluster-cipher.ts";
import { BROKER_ID_TOPIC, isPresenceFilter, parseNodeTopic } from "../topics.ts";
import {
  isRequesterId,
  UNAUTHENTICATED_REQUEST,
  UNAUTHENTICATED_RESPONSE,
} from "../unauthenticated-request.ts";
import { addressOf } from "./client-limiter.ts";

/** A PUBLISH or a last will. */
export interface Message {
  readonly topic: string;
  readonly payload: Buffer | string;
  readonly qos?: number | undefined;
  readonly retain?: boolean | undefined;
}

interface BrokerAccessOptions {
  readonly nodeId: string;
  readonly limits: BusLimits;
  readonly clock: Clock;
}

const CLIENT_ID_LENGTH_MAX = 128;

/**
 * The access rules of the embedded broker. The broker serves only the bus, so it refuses anything that could accumulate: persistent
 * sessions, QoS 2, retained messages other than presence, and topics outside the bus. MQTT 3.1.1 cannot deny a PUBLISH, so the broker
 * closes the connection instead [MQTT-3.3.5-2]. Each `refuse` method returns the reason to refuse, or null to accept.
 *
 * A client ID must start with its node's ID, which the client's certificate proves.
 *
 * Guests are clients without a certificate from this cluster, such as a new node or one that missed a key rotation. A guest may only read
 * the broker's identity, send one request to the broker's node, and receive responses (see `requestUnauthenticated`).
 */
export class BrokerAccess {
  readonly #options: BrokerAccessOptions;
  /** Each connection's certificate, or null for a guest. Entries are kept after a connection closes, as packets may still be pending. */
  readonly #certificates = new WeakMap<object, MemberCertificate | null>();
  /** The connected guests, oldest first. */
  readonly #guests = new Map<
    object,
    { readonly socket: Socket; readonly address: string; hasSent: boolean }
  >();
  /** Maps each retained presence topic to the address that first published it. Used to stop one address from filling the broker. */
  readonly #retained = new Map<string, string>();
  /** Counts each connection's subscriptions. They are limited because each one makes the broker send all matching retained messages. */
  readonly #subscriptions = new WeakMap<object, number>();

  constructor(options: BrokerAccessOptions) {
    this.#options = options;
  }

  /** Records the result of a TLS handshake. Without a certificate from this cluster, the client is a guest. */
  identify(socket: Socket, shown: MemberCertificate | null): void {
    this.#certificates.set(socket, shown);
    if (shown === null) this.#addGuest(socket);
  }

  /** Returns the client's certificate, or null if the client is a guest. */
  member(connection: object): MemberCertificate | null {
    return this.#certificates.get(connection) ?? null;
  }

  isGuest(connection: object): boolean {
    return this.#certificates.get(connection) === null;
  }

  refuseConnect(
    connection: object,
    {
      clientId,
      clean,
      will,
    }: { readonly clientId: string; readonly clean?: boolean; readonly will?: Message },
  ): TrivetError | null {
    const member = this.member(connection)?.nodeId;
    if (clientId.length > CLIENT_ID_LENGTH_MAX)
      return denied(`The client id exceeds the limit of ${CLIENT_ID_LENGTH_MAX} characters.`);
    if (clean !== true)
      return denied(
        `Client "${clientId}" requested a persistent session. Only clean sessions are supported.`,
      );
    if (member !== undefined && !clientId.startsWith(member))
      return denied(`Client id "${clientId}" does not match its certificate, which is for node ${member}.`);
    // A guest may not set a last will, which would outlive the guest. Nor may it use a node's client ID, which would disconnect that node.
    if (this.isGuest(connection) && (will !== undefined || !isRequesterId(clientId)))
      return denied(`Client "${clientId}" has no certificate from this cluster.`);
    return will === undefined ? null : this.refusePublish(connection, clientId, will);
  }

  refusePublish(connection: object, clientId: string, message: Message): TrivetError | null {
    if (this.isGuest(connection)) return this.#refuseGuestPublish(connection, message);
    const { topic, qos = 0, retain = false, payload } = message;
    const { presenceBytesMax } = this.#options.limits;
    const target = parseNodeTopic(topic);
    if (target === null) return denied(`Clients may not publish to topic "${topic}".`);
    if (target.kind === "inbox") {
      if (qos > 0) return denied("Datagrams must use QoS 0.");
      return retain ? denied(`Datagrams to "${topic}" cannot be retained.`) : null;
    }
    if (qos > 1) return denied("QoS 2 is not supported. Use QoS 0 or 1.");
    if (!clientId.startsWith(target.nodeId))
      return denied(`Client "${clientId}" may not publish presence messages for node ${target.nodeId}.`);
    if (payload.length > presenceBytesMax)
      return denied(
        `A presence message of ${payload.length} bytes exceeds the limit of ${presenceBytesMax}.`,
      );
    const address = addressOf(connection);
    if (!retain || this.mayRetain(topic, address)) return null;
    return denied(
      `Rejected a presence message from ${address}: the broker is at its limit (${this.#retained.size} nodes stored).`,
    );
  }

  mayRetain(topic: string, address: string): boolean {
    if (this.#retained.has(topic)) return true;
    const { brokerRetainedMax, brokerRetainedPerAddressMax } = this.#options.limits;
    const own = [...this.#retained.values()].filter((other) => other === address);
    return this.#retained.size < brokerRetainedMax && own.length < brokerRetainedPerAddressMax;
  }

  /** Records an accepted retained message. An empty payload clears the topic [MQTT-3.3.1-10]. */
  noteRetained(topic: string, address: string, payloadBytes: number): void {
    if (payloadBytes === 0) this.#retained.delete(topic);
    else if (!this.#retained.has(topic)) this.#retained.set(topic, address);
  }

  /** Allows subscriptions to the broker's ID, the client's own inbox and (except for guests) presence. Each try counts toward the limit. */
  maySubscribe(connection: object, clientId: string, filter: string): boolean {
    const count = (this.#subscriptions.get(connection) ?? 0) + 1;
    this.#subscriptions.set(connection, count);
    if (count > this.#options.limits.brokerSubscriptionsMax) return false;
    const topic = parseNodeTopic(filter);
    if (topic?.kind === "inbox") return clientId.startsWith(topic.nodeId);
    const isPresence = topic?.kind === "presence" || isPresenceFilter(filter);
    return filter === BROKER_ID_TOPIC || (isPresence && !this.isGuest(connection));
  }

  /** True if the client may receive this message, regardless of its subscriptions. */
  mayReceive(connection: object, { topic, payload }: Message): boolean {
    // Never forward a direct datagram: it relies on TLS instead of its own encryption, and is meant only for the broker's node.
    if (payload[0] === DIRECT_DATAGRAM) return false;
    return !this.isGuest(connection) || topic === BROKER_ID_TOPIC || payload[0] === UNAUTHENTICATED_RESPONSE;
  }

  /**
   * Registers a guest, and disconnects it after a time limit. If there are too many guests, disconnects the oldest guest of the address
   * that has the most. An attacker therefore cannot lock others out by staying connected or by reconnecting.
   */
  #addGuest(socket: Socket): void {
    const { clock, limits } = this.#options;
    const timer = clock.setTimer(limits.brokerGuestMs, () => socket.destroy());
    this.#guests.set(socket, { socket, address: addressOf(socket), hasSent: false });
    socket.on("close", () => {
      timer.cancel();
      this.#guests.delete(socket);
    });
    if (this.#guests.size <= limits.brokerGuestsMax) return;
    const guests = [...this.#guests.values()];
    const counts = guests.map(({ address }) => guests.filter((other) => other.address === address).length);
    guests[counts.indexOf(Math.max(...counts))]?.socket.destroy();
  }

  #refuseGuestPublish(connection: object, { topic, payload, qos = 0, retain }: Message): TrivetError | null {
    const guest = this.#guests.get(connection);
    const target = parseNodeTopic(topic);
    const isForUs = target?.kind === "inbox" && target.nodeId === this.#options.nodeId;
    const isRequest = isForUs && payload[0] === UNAUTHENTICATED_REQUEST && qos === 0 && !retain;
    if (guest === undefined || guest.hasSent || !isRequest)
      return denied(
        "A client without a certificate may send only one request, and only to this broker's node.",
      );
    guest.hasSent = true;
    return null;
  }
}

function denied(message: string): TrivetError {
  return new TrivetError("failed", message);
}
