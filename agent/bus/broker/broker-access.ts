import type { Socket } from "node:net";
import type { Clock, Timer } from "../../platform/clock.ts";
import { TrivetError } from "../../platform/trivet-error.ts";
import type { BusLimits } from "../bus-limits.ts";
import { BROKER_ID_TOPIC, isPresenceFilter, parseNodeTopic } from "../topics.ts";
import {
  isRequesterId,
  UNAUTHENTICATED_REQUEST,
  UNAUTHENTICATED_RESPONSE,
} from "../unauthenticated-request.ts";
import { addressOf } from "./client-limiter.ts";

/**
 * A PUBLISH as the access rules of the embedded broker see it. The broker serves only the bus, so it refuses anything that could
 * accumulate: persistent sessions, QoS 2, retained messages other than presence, and foreign topics. MQTT 3.1.1 cannot deny a PUBLISH, so
 * the connection is closed instead [MQTT-3.3.5-2].
 *
 * A client ID starts with the client's node ID. With TLS, the certificate proves that ID. Without TLS, the check only prevents accidents.
 */
export interface PublishAttempt {
  readonly topic: string;
  readonly qos: number;
  readonly retain: boolean;
  readonly payloadBytes: number;
}

interface Publisher {
  readonly clientId: string;
  /** The IP address; empty if the connection is closed. */
  readonly address: string;
}

const CLIENT_ID_LENGTH_MAX = 128;

/** Returns the reason to refuse this client, or null to accept it. */
export function refuseConnect(connect: {
  readonly clean: boolean;
  readonly clientId: string;
  /** The node ID in the client's certificate, if the broker requires certificates. */
  readonly member: string | undefined;
}): TrivetError | null {
  if (connect.clientId.length > CLIENT_ID_LENGTH_MAX)
    return denied(`The client id exceeds the limit of ${CLIENT_ID_LENGTH_MAX} characters.`);
  if (!connect.clean) {
    return denied(
      `Client "${connect.clientId}" requested a persistent session. Only clean sessions are supported.`,
    );
  }
  if (connect.member !== undefined && !connect.clientId.startsWith(connect.member)) {
    return denied(
      `Client id "${connect.clientId}" does not match its certificate, which is for node ${connect.member}.`,
    );
  }
  return null;
}

/** Returns the reason to refuse a message, or null to accept it. */
export function refusePublish(
  { clientId, address }: Publisher,
  attempt: PublishAttempt,
  retained: RetainedPresence,
  presenceBytesMax: number,
): TrivetError | null {
  const topic = parseNodeTopic(attempt.topic);
  if (topic === null) return denied(`Clients may not publish to topic "${attempt.topic}".`);
  if (topic.kind === "inbox") {
    if (attempt.qos > 0) return denied("Datagrams must use QoS 0.");
    return attempt.retain ? denied(`Datagrams to "${attempt.topic}" cannot be retained.`) : null;
  }
  if (attempt.qos > 1) return denied("QoS 2 is not supported. Use QoS 0 or 1.");
  if (!clientId.startsWith(topic.nodeId)) {
    return denied(`Client "${clientId}" may not publish presence messages for node ${topic.nodeId}.`);
  }
  if (attempt.payloadBytes > presenceBytesMax) {
    return denied(
      `A presence message of ${attempt.payloadBytes} bytes exceeds the limit of ${presenceBytesMax}.`,
    );
  }
  if (attempt.retain && !retained.hasCapacity(attempt.topic, address)) {
    return denied(
      `Rejected a presence message from ${address}: the broker is at its limit (${retained.size} nodes stored).`,
    );
  }
  return null;
}

/** A client may subscribe only to the broker's identity, to presence, and to its own inbox. */
export function maySubscribe(clientId: string, filter: string): boolean {
  if (filter === BROKER_ID_TOPIC || isPresenceFilter(filter)) return true;
  const topic = parseNodeTopic(filter);
  return topic !== null && (topic.kind === "presence" || clientId.startsWith(topic.nodeId));
}

export function denied(message: string): TrivetError {
  return new TrivetError("mqtt-denied", message);
}

/** Tracks the retained presence messages by source address, so that one address cannot fill the broker. */
export class RetainedPresence {
  readonly #limits: {
    readonly brokerRetainedMax: number;
    readonly brokerRetainedPerAddressMax: number;
  };
  /** The address that first published on each topic. */
  readonly #addresses = new Map<string, string>();

  constructor(limits: {
    readonly brokerRetainedMax: number;
    readonly brokerRetainedPerAddressMax: number;
  }) {
    this.#limits = limits;
  }

  get size(): number {
    return this.#addresses.size;
  }

  hasCapacity(topic: string, address: string): boolean {
    if (this.#addresses.has(topic)) return true;
    const { brokerRetainedMax, brokerRetainedPerAddressMax } = this.#limits;
    if (this.#addresses.size >= brokerRetainedMax) return false;
    let own = 0;
    for (const other of this.#addresses.values()) if (other === address) own += 1;
    return own < brokerRetainedPerAddressMax;
  }

  /** Records an accepted retained message. An empty payload clears the topic [MQTT-3.3.1-10]. */
  note(topic: string, address: string, payloadBytes: number): void {
    if (payloadBytes === 0) this.#addresses.delete(topic);
    else if (!this.#addresses.has(topic)) this.#addresses.set(topic, address);
  }
}

interface Guest {
  readonly connection: Socket;
  readonly address: string;
  readonly timer: Timer;
  hasAsked: boolean;
}

/**
 * Guests are clients without a certificate from this cluster, such as a new node or one that missed a key rotation. A guest may only read
 * the broker's identity, send one request to the broker's node, and receive responses (see `requestUnauthenticated`).
 *
 * Guests are limited in number and in time. At the limit, the oldest guest of the address with the most guests is disconnected, so an
 * attacker cannot lock others out by staying connected or by reconnecting.
 */
export class BrokerGuests {
  readonly #nodeId: string;
  readonly #limits: Pick<BusLimits, "brokerGuestsMax" | "brokerGuestMs">;
  readonly #clock: Clock;
  /** The current guests by connection, oldest first. */
  readonly #guests = new Map<unknown, Guest>();
  /** Also includes former guests, because a guest's packets may be processed after its connection has closed. */
  readonly #connections = new WeakSet<object>();

  constructor(nodeId: string, limits: Pick<BusLimits, "brokerGuestsMax" | "brokerGuestMs">, clock: Clock) {
    this.#nodeId = nodeId;
    this.#limits = limits;
    this.#clock = clock;
  }

  add(connection: Socket): void {
    const timer = this.#clock.setTimer(this.#limits.brokerGuestMs, () => connection.destroy());
    this.#connections.add(connection);
    this.#guests.set(connection, { connection, address: addressOf(connection), timer, hasAsked: false });
    connection.on("close", () => {
      timer.cancel();
      this.#guests.delete(connection);
    });
    if (this.#guests.size > this.#limits.brokerGuestsMax) this.#mostNumerous()?.connection.destroy();
  }

  has(connection: unknown): boolean {
    return typeof connection === "object" && connection !== null && this.#connections.has(connection);
  }

  /**
   * Returns the reason to refuse a guest, or null. A last will would outlive the guest, and another client's ID would disconnect that
   * client.
   */
  refuseConnect(connect: { readonly clientId: string; readonly hasWill: boolean }): TrivetError | null {
    if (isRequesterId(connect.clientId) && !connect.hasWill) return null;
    return denied(`Client "${connect.clientId}" has no certificate from this cluster.`);
  }

  /** Returns the reason to refuse a guest's message, or null to accept it. */
  refusePublish(connection: unknown, attempt: PublishAttempt, payload: Uint8Array): TrivetError | null {
    const guest = this.#guests.get(connection);
    const topic = parseNodeTopic(attempt.topic);
    const isQuestion =
      topic?.kind === "inbox" && topic.nodeId === this.#nodeId && payload[0] === UNAUTHENTICATED_REQUEST;
    if (guest === undefined || guest.hasAsked || !isQuestion || attempt.qos > 0 || attempt.retain)
      return denied(
        "A client without a certificate may send only one request, and only to this broker's node.",
      );
    guest.hasAsked = true;
    return null;
  }

  maySubscribe(clientId: string, filter: string): boolean {
    const topic = parseNodeTopic(filter);
    return filter === BROKER_ID_TOPIC || (topic?.kind === "inbox" && clientId.startsWith(topic.nodeId));
  }

  /** True if guests may receive this message, regardless of their subscriptions. */
  mayHear(topic: string, payload: Uint8Array): boolean {
    return topic === BROKER_ID_TOPIC || payload[0] === UNAUTHENTICATED_RESPONSE;
  }

  /** Returns the oldest guest of the address with the most guests. */
  #mostNumerous(): Guest | undefined {
    const byAddress = new Map<string, Guest[]>();
    for (const guest of this.#guests.values())
      byAddress.set(guest.address, [...(byAddress.get(guest.address) ?? []), guest]);
    return [...byAddress.values()].reduce((one, other) => (other.length > one.length ? other : one))[0];
  }
}
