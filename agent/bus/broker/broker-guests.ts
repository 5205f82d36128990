import type { Socket } from "node:net";
import type { Clock, Timer } from "../../platform/clock.ts";
import type { TrivetError } from "../../platform/trivet-error.ts";
import type { BusLimits } from "../bus-limits.ts";
import { BROKER_ID_TOPIC, parseNodeTopic } from "../topics.ts";
import { isAskerId, UNAUTHENTICATED_REQUEST, UNAUTHENTICATED_RESPONSE } from "../unauthenticated-request.ts";
import { denied, type PublishAttempt } from "./broker-access.ts";
import { addressOf } from "./client-limiter.ts";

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
    if (isAskerId(connect.clientId) && !connect.hasWill) return null;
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
